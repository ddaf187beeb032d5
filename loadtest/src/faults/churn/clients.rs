//! Clients of watches: some stay for the whole run, some come and go, and some open a watch only for a moment.

use std::collections::HashMap;
use std::sync::Arc;
use std::time::Duration;

use braid_judges::Random;
use braid_proto::etcd::etcdserverpb::WatchCreateRequest;
use bytes::Bytes;
use tokio::time::{Instant, sleep, sleep_until};

use super::line::{Heard, Line};
use super::scene::{Scene, Stage};
use crate::client::Channel;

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
struct Ways {
    scene: Arc<Scene>,
    random: Random,
    /// By server, with the server's turns when the connection was made.
    open: HashMap<usize, (u64, Channel)>,
}

impl Ways {
    fn new(scene: &Arc<Scene>, client: u64) -> Self {
        Self { scene: Arc::clone(scene), random: Random::new(scene.seed, client), open: HashMap::new() }
    }

    /// Opens a stream at a server; none if it cannot be reached. If the connection may have been broken, it makes a new one.
    async fn line(&mut self, server: usize, require_leader: bool) -> Option<Line> {
        let turns = self.scene.weather.turns(server);
        if self.open.get(&server).is_none_or(|(before, _)| *before != turns) {
            self.open.remove(&server);
            let Ok(channel) = self.scene.endpoints[server].channel().await else {
                sleep(PAUSE).await;
                return None;
            };
            self.open.insert(server, (turns, channel));
        }
        let channel = self.open.get(&server)?.1.clone();
        Some(Line::open(&self.scene, server, turns, channel, require_leader))
    }

    /// One of the current homes.
    fn home(&mut self) -> usize {
        let phase = self.scene.phase.borrow();
        let homes: Vec<usize> = (0..phase.homes.len()).filter(|&server| phase.homes[server]).collect();
        homes[self.random.below(homes.len() as u64) as usize]
    }

    fn is_home(&self, server: usize) -> bool {
        self.scene.phase.borrow().homes[server]
    }

    async fn rest(&mut self) {
        sleep(Duration::from_micros(self.random.below(REST_MICROS))).await;
    }
}

/// Follows one range for the whole run, at one home after the other, each time from where it stopped.
pub async fn stand(scene: Arc<Scene>, number: u64, target: WatchCreateRequest) {
    let mut ways = Ways::new(&scene, 100_000 + number);
    let (mut stage, mut phase) = (scene.stage.clone(), scene.phase.clone());
    let mut start = scene.court().truth().newest() + 1;
    let mut server = ways.home();
    while *stage.borrow_and_update() != Stage::Over {
        if !ways.is_home(server) {
            server = ways.home();
        }
        let Some(mut line) = ways.line(server, number.is_multiple_of(2)).await else {
            server = (server + 1) % scene.endpoints.len();
            continue;
        };
        line.create(WatchCreateRequest { start_revision: start, ..target.clone() });
        let mut ask = Instant::now() + ASK;
        let resumes = loop {
            tokio::select! {
                heard = line.next() => match heard {
                    Heard::Ended(resume) => break Some(resume),
                    Heard::Over => {
                        server = (server + 1) % scene.endpoints.len();
                        break None;
                    }
                    _ => {}
                },
                () = sleep_until(ask) => {
                    if scene.modern && number % 4 < 2 {
                        line.ask();
                    }
                    ask = Instant::now() + ASK.mul_f64(0.5 + ways.random.unit());
                }
                changed = stage.changed() => if changed.is_err() || *stage.borrow() == Stage::Over {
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
pub async fn come(scene: Arc<Scene>, number: u64) {
    let mut ways = Ways::new(&scene, 200_000 + number);
    let (mut stage, mut phase, mut sky) = (scene.stage.clone(), scene.phase.clone(), scene.weather.listen());
    while scene.runs() {
        let server = ways.home();
        let require_leader = ways.random.below(2) == 0;
        let Some(mut line) = ways.line(server, require_leader).await else { continue };
        for _ in 0..=ways.random.below(3) {
            line.create(scene.wish(&mut ways.random));
        }
        sky.mark_unchanged();
        let life = Duration::from_secs_f64(LIFE[0] * (LIFE[1] / LIFE[0]).powf(ways.random.unit()));
        let end = Instant::now() + life;
        let mut next = Instant::now() + life.mul_f64(ways.random.unit());
        let over = loop {
            tokio::select! {
                heard = line.next() => if heard == Heard::Over { break true },
                () = sleep_until(end) => break false,
                () = sleep_until(next) => {
                    act(&mut line, &mut ways.random, &scene);
                    next = Instant::now() + life.mul_f64(0.1 + ways.random.unit());
                }
                changed = sky.changed() => if changed.is_err() || ways.random.below(2) == 0 { break false },
                changed = phase.changed() => if changed.is_err() || !ways.is_home(server) { break false },
                _ = stage.changed() => break false,
            }
        };
        if !over {
            match ways.random.below(4) {
                0 => say_farewell(&mut line).await,
                1 => take_all(&mut line, &scene).await,
                _ => {}
            }
        }
        drop(line);
        ways.rest().await;
    }
}

/// Opens a watch at one server, again and again, and ends it almost as soon as it is created. If no other client uses the server, it has no
/// watch at all in between.
pub async fn visit(scene: Arc<Scene>, server: usize) {
    let mut ways = Ways::new(&scene, 300_000 + server as u64);
    let mut stage = scene.stage.clone();
    let everything = Bytes::from_static(b"\0");
    while scene.runs() {
        let Some(mut line) = ways.line(server, false).await else { continue };
        line.create(WatchCreateRequest {
            key: everything.clone(),
            range_end: everything.clone(),
            ..Default::default()
        });
        let is_created = loop {
            tokio::select! {
                heard = line.next() => match heard {
                    Heard::Created => break true,
                    Heard::Over => break false,
                    _ => {}
                },
                _ = stage.changed() => break false,
            }
        };
        if is_created && scene.modern {
            line.ask();
            match ways.random.below(4) {
                0 => say_farewell(&mut line).await,
                // The request is sent before the stream ends, but its answer usually does not arrive in time.
                _ => sleep(Duration::from_micros(ways.random.below(GLANCE_MICROS))).await,
            }
        }
        drop(line);
        ways.rest().await;
    }
}

/// Does something random in the middle of a stream.
fn act(line: &mut Line, random: &mut Random, scene: &Scene) {
    let watches = line.watches();
    match random.below(3) {
        0 if scene.modern => line.ask(),
        1 if watches.len() > 1 => line.cancel(watches[random.below(watches.len() as u64) as usize]),
        _ if watches.len() < 8 => _ = line.create(scene.wish(random)),
        _ => {}
    }
}

/// Cancels all watches, and waits for the responses.
async fn say_farewell(line: &mut Line) {
    line.watches().into_iter().for_each(|id| line.cancel(id));
    let end = Instant::now() + FAREWELL;
    while !line.watches().is_empty() {
        tokio::select! {
            heard = line.next() => if heard == Heard::Over { return },
            () = sleep_until(end) => return,
        }
    }
}

/// Waits for everything that had happened when this was called. If it never arrives, the judge stops waiting.
async fn take_all(line: &mut Line, scene: &Scene) {
    let settled = scene.court().truth().settled();
    while line.lacks(settled) {
        tokio::select! {
            heard = line.next() => if heard == Heard::Over { return },
            () = sleep(PAUSE) => {}
        }
    }
}
