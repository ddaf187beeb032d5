//! Clients of watches: some stay for the whole run, some come and go, and some open a watch only for a moment.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

use braid_judges::Random;
use braid_proto::etcd::etcdserverpb::WatchCreateRequest;
use bytes::Bytes;
use tokio::time::{Instant, sleep, sleep_until};

use super::checked_stream::{CheckedStream, ChurnStreamEvent};
use super::context::{ChurnContext, ChurnStage};
use crate::client::AuthChannel;

/// Pause before the next server is tried.
const PAUSE: Duration = Duration::from_millis(20);
/// How long the streams of the crowd live, minimum and maximum. Every order of magnitude is equally likely.
const LIFE: [f64; 2] = [0.001, 10.0];
/// Maximum pause between two streams of a client.
const REST_MICROS: u64 = 10_000;
/// How long a short-term visitor waits, at most, after it has asked for its watch's progress.
const GLANCE_MICROS: u64 = 2_000;
/// How long a client waits for the responses to its cancel requests.
const FAREWELL: Duration = Duration::from_secs(2);
/// Approximate interval between a long-lived client's progress requests.
const ASK: Duration = Duration::from_secs(1);

/// The connections of a client.
struct ChurnConnections {
    churn_context: Arc<ChurnContext>,
    random: Random,
    /// By server, with the server's turns when the connection was made.
    open: HashMap<usize, (u64, AuthChannel)>,
}

impl ChurnConnections {
    fn new(churn_context: &Arc<ChurnContext>, client: u64) -> Self {
        Self {
            churn_context: Arc::clone(churn_context),
            random: Random::new(churn_context.seed, client),
            open: HashMap::new(),
        }
    }

    /// Opens a stream at a server; none if it cannot be reached. If the connection may have been broken, it makes a new one.
    async fn open_stream(&mut self, server: usize, require_leader: bool) -> Option<CheckedStream> {
        let turns = self.churn_context.fault_tracker.transitions(server);
        if self.open.get(&server).is_none_or(|(before, _)| *before != turns) {
            self.open.remove(&server);
            let Ok(channel) = self.churn_context.endpoints[server].channel().await else {
                sleep(PAUSE).await;
                return None;
            };
            self.open.insert(server, (turns, channel));
        }
        let channel = self.open.get(&server)?.1.clone();
        Some(CheckedStream::open(&self.churn_context, server, turns, channel, require_leader))
    }

    /// One of the current homes.
    fn home(&mut self) -> usize {
        let phase = self.churn_context.phase.borrow();
        let homes: Vec<usize> = (0..phase.homes.len()).filter(|&server| phase.homes[server]).collect();
        homes[self.random.below(homes.len() as u64) as usize]
    }

    fn is_home(&self, server: usize) -> bool {
        self.churn_context.phase.borrow().homes[server]
    }

    async fn rest(&mut self) {
        sleep(Duration::from_micros(self.random.below(REST_MICROS))).await;
    }
}

/// Follows one range for the whole run, at one home after the other, each time from where it stopped.
pub async fn run_long_lived(churn_context: Arc<ChurnContext>, number: u64, target: WatchCreateRequest) {
    let mut ways = ChurnConnections::new(&churn_context, 100_000 + number);
    let (mut stage, mut phase) = (churn_context.stage.clone(), churn_context.phase.clone());
    let mut start = churn_context.checker().truth().newest() + 1;
    let mut server = ways.home();
    while *stage.borrow_and_update() != ChurnStage::Over {
        if !ways.is_home(server) {
            server = ways.home();
        }
        let Some(mut line) = ways.open_stream(server, number.is_multiple_of(2)).await else {
            server = (server + 1) % churn_context.endpoints.len();
            continue;
        };
        line.create(WatchCreateRequest { start_revision: start, ..target.clone() });
        let mut ask = Instant::now() + ASK;
        let resumes = loop {
            tokio::select! {
                heard = line.next() => match heard {
                    ChurnStreamEvent::Ended(resume) => break Some(resume),
                    ChurnStreamEvent::Over => {
                        server = (server + 1) % churn_context.endpoints.len();
                        break None;
                    }
                    _ => {}
                },
                () = sleep_until(ask) => {
                    if churn_context.modern && number % 4 < 2 {
                        line.request_progress();
                    }
                    ask = Instant::now() + ASK.mul_f64(0.5 + ways.random.unit());
                }
                changed = stage.changed() => if changed.is_err() || *stage.borrow() == ChurnStage::Over {
                    break None;
                },
                changed = phase.changed() => if changed.is_err() || !ways.is_home(server) {
                    break None;
                },
            }
        };
        start = resumes.or_else(|| line.leave().into_values().next()).unwrap_or(start);
    }
}

/// Opens some watches of all types, stays for a moment or longer, and starts again. Half of these clients reconnect at each fault, so that
/// there are always watches that were created during a failover.
pub async fn run_reconnecting(churn_context: Arc<ChurnContext>, number: u64) {
    let mut ways = ChurnConnections::new(&churn_context, 200_000 + number);
    let (mut stage, mut phase, mut fault_state) =
        (churn_context.stage.clone(), churn_context.phase.clone(), churn_context.fault_tracker.listen());
    while churn_context.runs() {
        let server = ways.home();
        let require_leader = ways.random.below(2) == 0;
        let Some(mut line) = ways.open_stream(server, require_leader).await else { continue };
        for _ in 0..=ways.random.below(3) {
            line.create(churn_context.next_watch_request(&mut ways.random));
        }
        fault_state.mark_unchanged();
        let life = Duration::from_secs_f64(LIFE[0] * (LIFE[1] / LIFE[0]).powf(ways.random.unit()));
        let end = Instant::now() + life;
        let mut next = Instant::now() + life.mul_f64(ways.random.unit());
        let over = loop {
            tokio::select! {
                heard = line.next() => if heard == ChurnStreamEvent::Over { break true },
                () = sleep_until(end) => break false,
                () = sleep_until(next) => {
                    random_action(&mut line, &mut ways.random, &churn_context);
                    next = Instant::now() + life.mul_f64(0.1 + ways.random.unit());
                }
                changed = fault_state.changed() => if changed.is_err() || ways.random.below(2) == 0 { break false },
                changed = phase.changed() => if changed.is_err() || !ways.is_home(server) { break false },
                _ = stage.changed() => break false,
            }
        };
        if !over {
            match ways.random.below(4) {
                0 => cancel_all(&mut line).await,
                1 => take_all(&mut line, &churn_context).await,
                _ => {}
            }
        }
        drop(line);
        ways.rest().await;
    }
}

/// Opens a watch at one server, again and again, and ends it almost as soon as it is created. If no other client uses the server, it has no
/// watch at all in between.
pub async fn run_short_lived(churn_context: Arc<ChurnContext>, server: usize) {
    let mut ways = ChurnConnections::new(&churn_context, 300_000 + server as u64);
    let mut stage = churn_context.stage.clone();
    let everything = Bytes::from_static(b"\0");
    while churn_context.runs() {
        let Some(mut line) = ways.open_stream(server, false).await else { continue };
        line.create(WatchCreateRequest {
            key: everything.clone(),
            range_end: everything.clone(),
            ..Default::default()
        });
        let is_created = loop {
            tokio::select! {
                heard = line.next() => match heard {
                    ChurnStreamEvent::Created => break true,
                    ChurnStreamEvent::Over => break false,
                    _ => {}
                },
                _ = stage.changed() => break false,
            }
        };
        if is_created && churn_context.modern {
            line.request_progress();
            match ways.random.below(4) {
                0 => cancel_all(&mut line).await,
                // The request is sent before the stream ends, but its answer usually does not arrive in time.
                _ => sleep(Duration::from_micros(ways.random.below(GLANCE_MICROS))).await,
            }
        }
        drop(line);
        ways.rest().await;
    }
}

/// Does something random in the middle of a stream.
fn random_action(line: &mut CheckedStream, random: &mut Random, churn_context: &ChurnContext) {
    let watches = line.watches();
    match random.below(3) {
        0 if churn_context.modern => line.request_progress(),
        1 if watches.len() > 1 => line.cancel(watches[random.below(watches.len() as u64) as usize]),
        _ if watches.len() < 8 => _ = line.create(churn_context.next_watch_request(random)),
        _ => {}
    }
}

/// Cancels all watches, and waits for the responses.
async fn cancel_all(line: &mut CheckedStream) {
    line.watches().into_iter().for_each(|id| line.cancel(id));
    let end = Instant::now() + FAREWELL;
    while !line.watches().is_empty() {
        tokio::select! {
            heard = line.next() => if heard == ChurnStreamEvent::Over { return },
            () = sleep_until(end) => return,
        }
    }
}

/// Waits for everything that had happened when this was called. If it never arrives, the judge stops waiting.
async fn take_all(line: &mut CheckedStream, churn_context: &ChurnContext) {
    let settled = churn_context.checker().truth().settled();
    while line.is_behind(settled) {
        tokio::select! {
            heard = line.next() => if heard == ChurnStreamEvent::Over { return },
            () = sleep(PAUSE) => {}
        }
    }
}
