//! The network between the stores, and between them and their callers. Every raft message and every call goes through here, and can be
//! blocked.

use std::collections::{HashMap, HashSet};
use std::sync::Arc;

use braid_host::Transport;
use braid_host::transport::GrpcTransport;
use braid_proto::pb::{
    LockToken, NotLeader, RaftFrame, Refusal, RegionRequest, RegionResponse, TooLarge, TxnId, Unknown, refusal,
    region_request, region_response,
};
use braid_proto::service::{BoxFuture, RegionService};
use braid_store_client::operation::rule;
use braid_store_client::retry::RetryClass;
use parking_lot::Mutex;
use tokio::sync::watch;

/// The test itself as a caller. It is not a store.
pub const CLIENT: u64 = 0;
/// A raft message of this size has a chunk of a wipe. Everything else that scenarios write at that time is a few hundred bytes.
const CHUNK_BYTES_MIN: usize = 4 << 10;

/// What happens to the shares that primaries deliver.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub enum Delivery {
    /// They arrive.
    #[default]
    Works,
    /// They do not.
    Fails,
    /// Only this transaction's do.
    OnlyOf(TxnId),
    /// They arrive, but the first answer for each is lost.
    AnswersOnce,
}

/// A call that is held back on its way, once.
#[derive(Clone, Copy)]
pub struct CallBreakpoint {
    /// Which call. Those of the test itself are not held back.
    pub which: fn(&region_request::Op) -> bool,
    /// How many such calls pass first.
    pub after: u32,
    /// The store carries out the call, and the answer is held back. Otherwise the call itself is.
    pub answer: bool,
    /// Once it may continue, it arrives twice.
    pub twice: bool,
}

/// The state of a call that is to be held back.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
enum BreakpointState {
    /// There is none, or it may continue.
    #[default]
    No,
    /// It has not come yet.
    Waits,
    /// It is held back, between this caller and this store.
    Stopped(u64, u64),
}

pub struct Faults {
    state: Mutex<State>,
    changed: watch::Sender<()>,
}

#[derive(Default)]
struct State {
    services: HashMap<u64, Arc<dyn RegionService>>,
    dead: HashSet<u64>,
    isolated: HashSet<u64>,
    /// This store is isolated after it has sent this many chunks of a wipe.
    isolate_after: Option<(u64, u32)>,
    delivery: Delivery,
    unanswered: HashSet<LockToken>,
    no_questions: bool,
    /// How many questions for reads were rejected at once; `None`: they are not.
    refused: Option<u32>,
    stop: Option<CallBreakpoint>,
    stopping: BreakpointState,
    /// Shares that have reached a store.
    arrived: u64,
    /// Requests for locks that have reached a store.
    locks: u64,
    /// Copies of the calls that may be sent twice, each with its store; `None`: none are kept.
    copies: Option<Vec<(u64, RegionRequest)>>,
}

impl Faults {
    /// Everything works.
    pub fn none() -> Arc<Self> {
        Arc::new(Self { state: Mutex::default(), changed: watch::Sender::new(()) })
    }

    /// From now on `store` can be called.
    pub fn serve(&self, store: u64, service: Arc<dyn RegionService>) {
        self.change(|state| {
            state.dead.remove(&store);
            state.services.insert(store, service);
        });
    }

    /// From now on nothing reaches `store`, and nothing comes from it.
    pub fn kill(&self, store: u64) {
        self.change(|state| {
            state.dead.insert(store);
            state.services.remove(&store);
        });
    }

    /// From now on no raft message reaches `store` or comes from it. It can still be called.
    pub fn isolate(&self, store: u64) {
        self.change(|state| _ = state.isolated.insert(store));
    }

    /// Isolates `store` once it has sent `chunks` messages with chunks of a wipe.
    pub fn isolate_after_chunks(&self, store: u64, chunks: u32) {
        self.change(|state| state.isolate_after = Some((store, chunks)));
    }

    /// No store is isolated any more.
    pub fn reconnect(&self) {
        self.change(|state| {
            state.isolated.clear();
            state.isolate_after = None;
        });
    }

    /// Sets what happens to shares on their way.
    pub fn set_delivery(&self, delivery: Delivery) {
        self.change(|state| state.delivery = delivery);
    }

    /// Sets whether participants can ask primaries.
    pub fn questions(&self, pass: bool) {
        self.change(|state| state.no_questions = !pass);
    }

    /// Has `count` of the questions that participants ask for reads fail at once, as if the primary's region were known to be lost.
    pub async fn refuse_questions(&self, count: u32) {
        self.change(|state| state.refused = Some(0));
        self.until(|state| state.refused >= Some(count)).await;
        self.change(|state| state.refused = None);
    }

    /// Waits until `store` is isolated.
    pub async fn isolated(&self, store: u64) {
        self.until(|state| state.isolated.contains(&store)).await;
    }

    /// Holds back a call.
    pub fn stop(&self, stop: CallBreakpoint) {
        self.change(|state| (state.stop, state.stopping) = (Some(stop), BreakpointState::Waits));
    }

    /// Waits until that call is held back. Returns the caller and the store.
    pub async fn stopped(&self) -> (u64, u64) {
        self.until(|state| matches!(state.stopping, BreakpointState::Stopped(..))).await;
        match self.state.lock().stopping {
            BreakpointState::Stopped(from, to) => (from, to),
            other => unreachable!("only the test lets it go on: {other:?}"),
        }
    }

    /// Lets it continue.
    pub fn go_on(&self) {
        self.change(|state| (state.stop, state.stopping) = (None, BreakpointState::No));
    }

    /// Returns the order to hold this call back, if there is one for it.
    fn stops(&self, from: u64, to: u64, op: Option<&region_request::Op>) -> Option<CallBreakpoint> {
        let mut state = self.state.lock();
        if from == CLIENT || state.stopping != BreakpointState::Waits {
            return None;
        }
        let stop = state.stop.as_mut().filter(|stop| op.is_some_and(stop.which))?;
        if stop.after > 0 {
            stop.after -= 1;
            return None;
        }
        let stop = *stop;
        if !stop.answer {
            state.stopping = BreakpointState::Stopped(from, to);
            drop(state);
            self.changed.send_replace(());
        }
        Some(stop)
    }

    /// A call that is held back, and then goes to whatever serves that store by then.
    async fn deliver(
        self: Arc<Self>,
        from: u64,
        to: u64,
        request: RegionRequest,
        stop: CallBreakpoint,
    ) -> RegionResponse {
        if stop.answer {
            let answer = self.pass(to, request).await;
            self.stand_still(from, to).await;
            return answer;
        }
        self.stand_still(from, to).await;
        let answer = self.pass(to, request.clone()).await;
        if stop.twice {
            // Nobody gets the answer to the second one.
            self.pass(to, request).await;
        }
        answer
    }

    async fn pass(&self, to: u64, request: RegionRequest) -> RegionResponse {
        let service = self.state.lock().services.get(&to).map(Arc::clone);
        match service.map(|service| service.call(request)) {
            Some(answer) => tokio::select! {
                answer = answer => answer,
                () = self.until(|state| state.dead.contains(&to)) => Failed::Lost.answer(),
            },
            None => Failed::Lost.answer(),
        }
    }

    /// Waits until the call may continue.
    async fn stand_still(&self, from: u64, to: u64) {
        self.change(|state| {
            if state.stopping == BreakpointState::Waits {
                state.stopping = BreakpointState::Stopped(from, to);
            }
        });
        self.until(|state| !matches!(state.stopping, BreakpointState::Stopped(..))).await;
    }

    /// From now on, a copy is kept of every call that its sender might send twice.
    pub fn keep_copies(&self) {
        self.change(|state| state.copies = Some(Vec::new()));
    }

    /// Lets those copies arrive, and waits until they are served. Returns their operations.
    pub async fn deliver_copies(&self) -> Vec<region_request::Op> {
        let copies = self.state.lock().copies.take().expect("copies are kept");
        for (to, request) in copies.clone() {
            self.pass(to, request).await;
        }
        copies.into_iter().filter_map(|(_, request)| request.op).collect()
    }

    fn copy(&self, to: u64, request: &RegionRequest) {
        if let Some(copies) = &mut self.state.lock().copies
            && request.op.as_ref().is_some_and(|op| rule(op).kind == RetryClass::Read)
        {
            copies.push((to, request.clone()));
        }
    }

    /// How many shares have reached a store.
    pub fn arrived(&self) -> u64 {
        self.state.lock().arrived
    }

    /// Waits until more than `count` shares have reached a store.
    pub async fn arrived_since(&self, count: u64) {
        self.until(|state| state.arrived > count).await;
    }

    /// How many requests for locks have reached a store.
    pub fn locks(&self) -> u64 {
        self.state.lock().locks
    }

    fn change(&self, change: impl FnOnce(&mut State)) {
        change(&mut self.state.lock());
        self.changed.send_replace(());
    }

    async fn until(&self, condition: impl Fn(&State) -> bool) {
        let mut changed = self.changed.subscribe();
        while !condition(&self.state.lock()) {
            changed.changed().await.expect("the sender lives as long as this");
        }
    }

    fn passes(&self, frame: &RaftFrame) -> bool {
        let mut state = self.state.lock();
        let stopped = |host| state.dead.contains(&host) || state.isolated.contains(&host);
        if stopped(frame.from_host) || stopped(frame.to_host) {
            return false;
        }
        let chunks = frame.messages.iter().filter(|message| message.message.len() >= CHUNK_BYTES_MIN).count() as u32;
        if let Some((store, left)) = state.isolate_after.as_mut().filter(|(store, _)| *store == frame.from_host) {
            *left = left.saturating_sub(chunks);
            if *left == 0 {
                let store = *store;
                state.isolate_after = None;
                state.isolated.insert(store);
                drop(state);
                self.changed.send_replace(());
            }
        }
        true
    }

    /// The service to call, and whether its answer is lost.
    fn begin(
        &self,
        from: u64,
        to: u64,
        op: Option<&region_request::Op>,
    ) -> Result<(Arc<dyn RegionService>, bool), Failed> {
        let mut state = self.state.lock();
        let Some(service) = state.services.get(&to).map(Arc::clone).filter(|_| !state.dead.contains(&from)) else {
            return Err(Failed::NotSent);
        };
        state.locks += u64::from(matches!(op, Some(region_request::Op::Lock(_))));
        match op {
            Some(region_request::Op::Outcome(_)) if from != CLIENT && state.no_questions => Err(Failed::Lost),
            Some(region_request::Op::Outcome(question)) if question.read_at > 0 && state.refused.is_some() => {
                state.refused = state.refused.map(|count| count + 1);
                drop(state);
                self.changed.send_replace(());
                Err(Failed::Refused)
            }
            Some(region_request::Op::Commit(commit)) if from != CLIENT => {
                let token = commit.share.as_ref().and_then(|share| share.token).unwrap_or_default();
                let lose = match state.delivery {
                    Delivery::Works => false,
                    Delivery::Fails => return Err(Failed::Lost),
                    Delivery::OnlyOf(txn) if commit.txn != Some(txn) => return Err(Failed::Lost),
                    Delivery::OnlyOf(_) => false,
                    Delivery::AnswersOnce => state.unanswered.insert(token),
                };
                state.arrived += 1;
                drop(state);
                self.changed.send_replace(());
                Ok((service, lose))
            }
            _ => Ok((service, false)),
        }
    }
}

/// The connection from a process to a store.
pub struct Link {
    /// The caller.
    pub from: u64,
    /// The store.
    pub to: u64,
    /// What may go wrong.
    pub faults: Arc<Faults>,
}

impl RegionService for Link {
    fn call(&self, request: RegionRequest) -> BoxFuture<RegionResponse> {
        let (from, to, faults) = (self.from, self.to, Arc::clone(&self.faults));
        Box::pin(async move {
            let (service, lose) = match faults.begin(from, to, request.op.as_ref()) {
                Ok(begun) => begun,
                Err(failed) => return failed.answer(),
            };
            faults.copy(to, &request);
            let stop = faults.stops(from, to, request.op.as_ref());
            let late = Arc::clone(&faults);
            let answer = async move {
                match stop {
                    None => service.call(request).await,
                    // It arrives even if its caller no longer waits.
                    Some(stop) => {
                        drop(service);
                        tokio::spawn(late.deliver(from, to, request, stop)).await.expect("it does not panic")
                    }
                }
            };
            tokio::select! {
                answer = answer => if lose { Failed::Lost.answer() } else { answer },
                () = faults.until(|state| state.dead.contains(&from) || state.dead.contains(&to)) => Failed::Lost.answer(),
            }
        })
    }
}

/// Why a call has no answer.
enum Failed {
    /// The request was never sent, so it had no effect.
    NotSent,
    /// It may have happened.
    Lost,
    /// It is rejected in a way that its sender does not retry.
    Refused,
}

impl Failed {
    fn answer(self) -> RegionResponse {
        let reason = Some(match self {
            Self::NotSent => refusal::Reason::NotLeader(NotLeader { leader: None }),
            Self::Lost => refusal::Reason::Unknown(Unknown::connection_lost()),
            Self::Refused => refusal::Reason::TooLarge(TooLarge {}),
        });
        RegionResponse { result: Some(region_response::Result::Refusal(Refusal { reason })), phases: None }
    }
}

/// The connections for raft messages.
pub struct FaultyRaftTransport {
    /// Sends what passes.
    pub inner: GrpcTransport,
    /// Decides what passes.
    pub faults: Arc<Faults>,
}

impl Transport for FaultyRaftTransport {
    fn send(&self, frame: RaftFrame) -> bool {
        self.faults.passes(&frame) && self.inner.send(frame)
    }

    fn send_snapshot(
        &self,
        frame: RaftFrame,
        data: braid_host::SnapshotStream,
        done: Box<dyn FnOnce(Result<(), String>) + Send>,
    ) {
        match self.faults.passes(&frame) {
            true => self.inner.send_snapshot(frame, data, done),
            false => done(Err("the store is cut off".to_owned())),
        }
    }
}
