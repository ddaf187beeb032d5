//! The shell around [`crate::revision_batcher`]: local calls, one stream to the leader, deadlines.
//!
//! ```text
//!  caller ── request ──► RevisionBatcher ──┬── no driver, and the local sequencer answers at once: the caller drives, on its own thread
//!                                          ├── no driver otherwise: the task drives, with the local sequencer or the stream to the leader
//!                                          └── there is a driver: it will find the request in the queue
//! ```
//!
//! There is one driver at a time. It sends the requests and runs their callbacks. So callbacks run in the order of the numbers, whichever
//! threads made the requests, and a callback that makes another request neither recurses nor blocks. A caller drives for at most [`ROUNDS`]
//! rounds, then the task takes over.
//!
//! A frozen sequencer does not answer, but its stream stays open. So while an answer is late, the client looks for a new leader,
//! and for another way to the old one.

use std::panic::{AssertUnwindSafe, catch_unwind};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicI64, AtomicU64, Ordering};
use std::time::Duration;

use braid_common::pool::{PeerChannel, explain};
use braid_proto::election_timing;
use braid_proto::pb::sequencer_client::SequencerClient;
use braid_proto::pb::{NumberRequest, NumberResponse, number_response, number_response::Refusal};
use braid_proto::service::InProcessSequencer;
use braid_world::backoff::Backoff;
use futures::FutureExt as _;
use parking_lot::Mutex;
use tokio::sync::{Notify, mpsc, watch};
use tokio::time::Instant;
use tokio_stream::wrappers::ReceiverStream;
use tonic::{Code, Streaming};

use crate::client::{PlacementClient, no_member};
use crate::revision_batcher::{BatcherAction, ResponseOutcome, RevisionBatcher, RevisionBlock, RevisionRequestError};
use crate::revision_holes;

/// Receives the result of a request. Runs on the thread that got the answer, so it must not block.
pub type RevisionCallback = Box<dyn FnOnce(Result<RevisionBlock, RevisionRequestError>) + Send + 'static>;

/// How many requests a caller sends to the sequencer, for itself and others, before the task takes over.
const ROUNDS: usize = 16;
/// Pause before a request is repeated.
const BACKOFF: Backoff = Backoff::from_millis(2, 100);
/// The longest pause while a transfer or an election may be under way, and for how long that is assumed. A process repeats only one
/// request, and all its callers wait for it.
const FAILOVER_PAUSE_MAX: Duration = Duration::from_millis(10);
const FAILOVER: Duration = Duration::from_secs(2);

/// Settings of a client of the sequencer.
#[derive(Clone, Debug)]
pub struct RevisionClientConfig {
    /// Identifies this process until it ends. Drawn at random when it starts.
    pub client_id: u64,
    /// The cluster of the sequencer.
    pub cluster_id: u64,
    /// How long a request is repeated before its callers get an error.
    pub request_timeout: Duration,
    /// Time limit for one sequencer's answer, before another one is tried.
    pub response_timeout: Duration,
}

impl RevisionClientConfig {
    /// The usual time limits: five seconds in total, and two for each attempt. An election takes one or two, or longer if it is set so.
    pub fn new(client_id: u64, cluster_id: u64) -> Self {
        let request_timeout = election_timing::plus_elections(Duration::from_secs(5));
        let answer_timeout = election_timing::plus_round_trips(Duration::from_secs(2));
        Self { client_id, cluster_id, request_timeout, response_timeout: answer_timeout }
    }
}

/// The sequencer's client. Each process has one.
pub struct RevisionClient {
    state: Mutex<RevisionClientState>,
    local: Option<Arc<dyn InProcessSequencer>>,
    /// Whether the local sequencer led when it was last asked, and had no other member to ask.
    is_local_prompt: AtomicBool,
    /// See [`Self::term`].
    term: AtomicU64,
    /// Raised only by [`Self::raise_max_seen`], the epoch first.
    seen_epoch: AtomicU64,
    seen_revision: AtomicI64,
    /// Newest compacted revision in any answer.
    compacted: AtomicI64,
    /// See [`Self::auth_version`].
    auth_version: AtomicU64,
    /// The version in the sequencer's last refusal of outdated permissions.
    refused_below_auth_version: AtomicU64,
    /// Wakes the task when it has to drive.
    work: Notify,
    stop: watch::Sender<bool>,
    config: RevisionClientConfig,
    placement: Arc<PlacementClient>,
}

struct RevisionClientState {
    core: RevisionBatcher<RevisionCallback>,
    driver: RequestDriver,
    stopped: bool,
    /// How many requests a sequencer has answered.
    response_count: u64,
    /// [`RevisionClient::auth_version`] when the outstanding request was made. `None`: its answer will not be confirmed.
    auth_version_before: Option<u64>,
    /// The leader that the local member has named last.
    hint: String,
}

/// Who sends requests, takes their answers and runs the callbacks.
#[derive(Clone, Copy, PartialEq, Eq)]
enum RequestDriver {
    Nobody,
    Caller,
    Task,
}

/// How one attempt at a request has ended. A text continues the error message for its callers.
enum SequencerAttempt {
    /// No caller waits any more.
    Ended,
    /// Another attempt would not help.
    Rejected(String),
    /// Another attempt may help.
    Failed(String),
    /// The member has named another one as the leader.
    Redirected(String),
    /// Placement's data is stale, which is unlikely to end soon.
    Behind(String),
}

impl RevisionClient {
    /// Starts the client. `local` is the sequencer of this process's placement member, if it has one.
    /// Must be called inside a tokio runtime.
    pub fn start(
        config: RevisionClientConfig,
        placement: Arc<PlacementClient>,
        local: Option<Arc<dyn InProcessSequencer>>,
    ) -> Arc<Self> {
        let core = RevisionBatcher::new(config.client_id, config.cluster_id, config.request_timeout);
        let revision_client = Arc::new(Self {
            state: Mutex::new(RevisionClientState {
                core,
                driver: RequestDriver::Nobody,
                stopped: false,
                response_count: 0,
                auth_version_before: None,
                hint: String::new(),
            }),
            is_local_prompt: AtomicBool::new(local.is_some()),
            local,
            term: AtomicU64::new(0),
            seen_epoch: AtomicU64::new(0),
            seen_revision: AtomicI64::new(0),
            compacted: AtomicI64::new(0),
            auth_version: AtomicU64::new(0),
            refused_below_auth_version: AtomicU64::new(0),
            work: Notify::new(),
            stop: watch::Sender::new(false),
            config,
            placement,
        });
        revision_client.follow_generations(revision_client.placement.generations().clone());
        tokio::spawn(Arc::clone(&revision_client).run());
        revision_client
    }

    /// Requests `count` consecutive revisions. With a `count` of 0 it requests a bound, which covers everything acknowledged before this
    /// call. `done` is called exactly once, in the order of the requests, possibly before this returns. It may make further requests.
    pub fn request(&self, count: u32, done: RevisionCallback) {
        self.request_above(0, count, done);
    }

    /// The same, for revisions greater than `above`, which may not have been assigned yet. The revisions that this skips are never used.
    pub fn request_above(&self, above: i64, count: u32, done: RevisionCallback) {
        self.request_each(above, [(count, None, done)]);
    }

    /// [`Self::request`] for several callers, which share one request to the sequencer. A caller may name the oldest version of users and
    /// roles that has authorised one of its writes. If that is outdated, it gets no number (rule A1).
    pub fn request_all(&self, callers: Vec<(u32, Option<u64>, RevisionCallback)>) {
        self.request_each(0, callers);
    }

    /// Asks whether a sequencer responds, and for a revision that it has reached. That is no bound: the sequencer sends no round for it, so
    /// that periodic checks cost an idle cluster nothing more.
    pub fn probe(&self, done: RevisionCallback) {
        let mut state = self.state.lock();
        let refused = match state.stopped {
            true => Some((done, RevisionRequestError::Stopped)),
            false => state.core.probe(done, Instant::now()).err().map(|done| (done, RevisionRequestError::Overloaded)),
        };
        match refused {
            Some((done, why)) => {
                drop(state);
                run_callback(done, Err(why));
            }
            None if state.driver == RequestDriver::Nobody => {
                state.driver = RequestDriver::Task;
                self.work.notify_one();
            }
            None => {}
        }
    }

    fn request_each(&self, above: i64, callers: impl IntoIterator<Item = (u32, Option<u64>, RevisionCallback)>) {
        let mut state = self.state.lock();
        let (now, mut refused, mut any_waits) = (Instant::now(), Vec::new(), false);
        for (count, auth_version, done) in callers {
            if state.stopped {
                refused.push((done, RevisionRequestError::Stopped));
            } else if let Err(done) = state.core.request(above, count, auth_version, done, now) {
                refused.push((done, RevisionRequestError::Overloaded));
            } else {
                any_waits = true;
            }
        }
        let next =
            if self.is_local_prompt.load(Ordering::Relaxed) { RequestDriver::Caller } else { RequestDriver::Task };
        let next = (any_waits && state.driver == RequestDriver::Nobody).then_some(next);
        state.driver = next.unwrap_or(state.driver);
        drop(state);
        refused.into_iter().for_each(|(done, why)| run_callback(done, Err(why)));
        match next {
            Some(RequestDriver::Caller) => self.drive_locally(),
            Some(_) => self.work.notify_one(),
            None => {}
        }
    }

    /// Newest epoch and revision in any answer of a sequencer (rule N7). They never go back. When the epoch has just changed, the revision
    /// may still be the newest one of the epoch before; each epoch starts above that.
    pub fn max_seen_revision(&self) -> (u64, i64) {
        loop {
            let epoch = self.seen_epoch.load(Ordering::Acquire);
            let revision = self.seen_revision.load(Ordering::Acquire);
            if self.seen_epoch.load(Ordering::Acquire) == epoch {
                return (epoch, revision);
            }
        }
    }

    /// Takes in the [`Self::max_seen_revision`] of another process (rule N7). Numbers that are
    /// requested from now on are greater; those requested before may be lower. Epoch 0 stands for nothing.
    pub fn observe_revision(&self, epoch: u64, revision: i64) {
        if epoch > 0 {
            self.raise_max_seen(epoch, revision);
        }
    }

    /// Placement's raft term by the sequencer's last answer, or a newer one that was heard of since; 0 if unknown. A recovery may lower it.
    pub fn term(&self) -> u64 {
        self.term.load(Ordering::Acquire)
    }

    /// Records the term that another process has heard.
    pub fn observe_term(&self, term: u64) {
        if term > self.term() {
            self.term.fetch_max(term, Ordering::AcqRel);
        }
    }

    fn raise_max_seen(&self, epoch: u64, revision: i64) {
        self.seen_epoch.fetch_max(epoch, Ordering::AcqRel);
        self.seen_revision.fetch_max(revision, Ordering::AcqRel);
    }

    /// Newest compacted revision in any answer of a sequencer; 0: none. Never goes back.
    pub fn compacted(&self) -> i64 {
        self.compacted.load(Ordering::Acquire)
    }

    /// The version of users and roles by the sequencer's last answer, or a newer one that was heard of since. A recovery may lower it.
    pub fn auth_version(&self) -> u64 {
        self.auth_version.load(Ordering::Acquire)
    }

    /// Writes that an older version of users and roles has authorised are known to get no number. Changes that take no right away do not
    /// raise this version.
    pub fn writable_auth_version(&self) -> u64 {
        self.refused_below_auth_version.load(Ordering::Acquire).min(self.auth_version())
    }

    /// Records a version of users and roles that another process knows.
    pub fn observe_auth_version(&self, version: u64) {
        if version > self.auth_version() {
            self.auth_version.fetch_max(version, Ordering::AcqRel);
        }
    }

    /// Makes sure that an answer of the sequencer will soon correct [`Self::auth_version`], if a recovery has lost that version.
    pub fn refresh_auth_version(&self) {
        if !self.progress().1 {
            self.request(0, Box::new(drop));
        }
    }

    /// How many requests a sequencer has answered, and whether one is waiting now.
    pub fn progress(&self) -> (u64, bool) {
        let state = self.state.lock();
        (state.response_count, state.driver != RequestDriver::Nobody)
    }

    /// Stops the client. Waiting callers get an error.
    pub fn stop(&self) {
        self.stop.send_replace(true);
    }

    /// Serves the queue on the caller's thread while the local sequencer answers at once. Otherwise the task repeats the request
    /// (rule N5).
    fn drive_locally(&self) {
        // When dropped, it hands the queue over to the task, even if the local sequencer panics.
        let driver_guard = DriverGuard(self);
        for _ in 0..ROUNDS {
            let Some(next) = self.next() else { return driver_guard.disarm() };
            time_out(next.expired, "");
            let Some(request) = next.request else { continue };
            let Some(answer) = self.send_local(&request).now_or_never().flatten() else { return };
            match self.on_response(&answer) {
                ResponseOutcome::Assigned(blocks) => deliver_blocks(blocks),
                ResponseOutcome::OutdatedAuth(callers) => reject_outdated(callers),
                _ => return,
            }
        }
    }

    /// What to do now. `None`: nothing, and there is no driver any more.
    fn next(&self) -> Option<BatcherAction<RevisionCallback>> {
        let mut state = self.state.lock();
        let (epoch, revision) = self.max_seen_revision();
        state.core.observe_revision(epoch, revision);
        let next = match state.core.repeat() {
            Some(outstanding) => BatcherAction { expired: Vec::new(), request: Some(outstanding) },
            None => {
                let next = state.core.next(Instant::now());
                state.auth_version_before =
                    next.request.filter(|request| !request.is_probe).map(|_| self.auth_version());
                next
            }
        };
        if next.is_nothing() {
            state.driver = RequestDriver::Nobody;
            return None;
        }
        Some(next)
    }

    /// The local sequencer's answer, or `None` if it does not lead. Any other refusal is an answer.
    async fn send_local(&self, request: &NumberRequest) -> Option<NumberResponse> {
        let mut response = self.local.as_ref()?.assign_revisions(request);
        let (answer, is_prompt) = match (&mut response).now_or_never() {
            Some(answer) => (answer, true),
            None => {
                self.is_local_prompt.store(false, Ordering::Relaxed);
                (response.await, false)
            }
        };
        let leads = match &answer.refusal {
            Some(Refusal::NotLeader(leader)) => {
                // A member that is cut off, or whose disk hangs, keeps naming an old leader. That must not undo what others have said.
                let before = std::mem::replace(&mut self.state.lock().hint, leader.clone());
                if !leader.is_empty() && before != *leader {
                    self.placement.learn_leader(leader);
                }
                if answer.withheld {
                    self.on_response(&answer);
                }
                false
            }
            _ => true,
        };
        if !request.is_probe {
            self.is_local_prompt.store(leads && is_prompt, Ordering::Relaxed);
        }
        leads.then_some(answer)
    }

    /// Passes an answer to the core, and publishes the newest epoch and revision before any callback runs.
    fn on_response(&self, answer: &NumberResponse) -> ResponseOutcome<RevisionCallback> {
        self.counting_holes(|state| {
            let answered = state.core.on_response(answer);
            if matches!(answered, ResponseOutcome::Assigned(_) | ResponseOutcome::OutdatedAuth(_)) {
                self.take_auth_version(state.auth_version_before, answer.auth_version);
            }
            if let (ResponseOutcome::OutdatedAuth(_), Some(number_response::Refusal::OutdatedAuth(version))) =
                (&answered, &answer.refusal)
            {
                self.refused_below_auth_version.store(*version, Ordering::Release);
            }
            if matches!(answered, ResponseOutcome::Assigned(_)) {
                state.response_count += 1;
                self.term.store(answer.term, Ordering::Release);
                let (epoch, revision) = state.core.max_seen_revision();
                self.raise_max_seen(epoch, revision);
                if self.compacted.fetch_max(answer.compacted, Ordering::AcqRel) < answer.compacted {
                    metrics::gauge!("braid_compacted_revision").set(answer.compacted as f64);
                }
            }
            answered
        })
    }

    /// A version that was heard `before` the sequencer was asked, and that it does not know, was lost in a recovery. One that was heard
    /// since is only newer than the answer.
    fn take_auth_version(&self, before: Option<u64>, answered: u64) {
        if let Some(lost) = before.filter(|before| *before > answered) {
            _ = self.auth_version.compare_exchange(lost, answered, Ordering::AcqRel, Ordering::Acquire);
        }
        self.observe_auth_version(answered);
    }

    /// Does something that may end the outstanding request, and counts the holes that this leaves.
    fn counting_holes<T>(&self, work: impl FnOnce(&mut RevisionClientState) -> T) -> T {
        let mut state = self.state.lock();
        let (result, lost) = (work(&mut state), state.core.take_lost());
        drop(state);
        revision_holes::count("sequencer_timeout", lost);
        result
    }

    /// Drives when callers do not, until the client is stopped.
    async fn run(self: Arc<Self>) {
        let mut stop = self.stop.subscribe();
        let mut stream = None;
        tokio::select! {
            biased;
            () = self.drive(&mut stream) => {}
            // The sender lives as long as this task.
            _ = stop.wait_for(|stopped| *stopped) => {}
        }
        let waiting = self.counting_holes(|state| {
            state.stopped = true;
            state.core.drain()
        });
        for done in waiting {
            run_callback(done, Err(RevisionRequestError::Stopped));
        }
    }

    async fn drive(&self, stream: &mut Option<SequencerStream>) {
        loop {
            while self.state.lock().driver != RequestDriver::Task {
                self.work.notified().await;
            }
            while let Some(next) = self.next() {
                time_out(next.expired, ": the previous request took too long");
                if let Some(request) = next.request {
                    self.serve(request, stream).await;
                }
                // Local answers may never wait, so without this the thread's other tasks would not run.
                tokio::task::consume_budget().await;
            }
        }
    }

    /// Repeats one request until it is answered or given up.
    async fn serve(&self, request: NumberRequest, stream: &mut Option<SequencerStream>) {
        let (mut backoff, mut pause, begun) = (BACKOFF, BACKOFF.pause(), Instant::now());
        let why = loop {
            let why;
            (why, pause) = match self.attempt(&request, stream).await {
                SequencerAttempt::Ended => return,
                SequencerAttempt::Rejected(why) => break why,
                // Only once in a row, because members may name each other.
                SequencerAttempt::Redirected(why) if !pause.is_zero() => (why, Duration::ZERO),
                SequencerAttempt::Redirected(why) | SequencerAttempt::Failed(why) if begun.elapsed() < FAILOVER => {
                    (why, backoff.advance().min(FAILOVER_PAUSE_MAX))
                }
                SequencerAttempt::Redirected(why) | SequencerAttempt::Failed(why) | SequencerAttempt::Behind(why) => {
                    (why, backoff.advance())
                }
            };
            let deadline = self.state.lock().core.deadline();
            if deadline.is_none_or(|deadline| Instant::now() + pause >= deadline) {
                break why;
            }
            if !pause.is_zero() {
                tokio::time::sleep(pause).await;
            }
        };
        let callers = self.counting_holes(|state| state.core.give_up());
        time_out(callers, &why);
    }

    /// Sends a request once.
    async fn attempt(&self, request: &NumberRequest, stream: &mut Option<SequencerStream>) -> SequencerAttempt {
        let mut asked = false;
        let why = match self.send_request(request, stream, &mut asked).await {
            Ok(answer) => match self.on_response(&answer) {
                ResponseOutcome::Assigned(blocks) => {
                    deliver_blocks(blocks);
                    return SequencerAttempt::Ended;
                }
                ResponseOutcome::OutdatedAuth(callers) => {
                    reject_outdated(callers);
                    return SequencerAttempt::Ended;
                }
                // The request was given up because the client has stopped.
                ResponseOutcome::Ignored if self.state.lock().core.outstanding() != Some(request.seq) => {
                    return SequencerAttempt::Ended;
                }
                ResponseOutcome::Stale(text) => {
                    match self.check_foreign_cluster(stream.as_ref().map(|open| open.member.clone())).await {
                        Some(why) => {
                            *stream = None;
                            format!(": {why}")
                        }
                        None => return SequencerAttempt::Rejected(format!(": {text}")),
                    }
                }
                ResponseOutcome::Busy => ": the sequencer is preparing its next window".to_owned(),
                ResponseOutcome::NotLeader(leader) => {
                    let why = ": the contacted member is not the leader".to_owned();
                    if let Some(stream) = stream.take() {
                        self.placement.on_not_leader(&stream.member, &leader);
                        if !leader.is_empty() && leader != stream.member {
                            return SequencerAttempt::Redirected(why);
                        }
                    }
                    why
                }
                ResponseOutcome::Behind(text) => {
                    tracing::error!(
                        why = text,
                        "the sequencer is behind a revision that this process has seen: the placement data is stale. Restore placement \
                         from its latest copy."
                    );
                    return SequencerAttempt::Behind(format!(": {text}"));
                }
                ResponseOutcome::Ignored => {
                    if let Some(stream) = stream.take() {
                        self.placement.on_member_failed(&stream.member);
                    }
                    ": the contacted member is not the current sequencer".to_owned()
                }
            },
            Err(error) => {
                *stream = None;
                if asked {
                    self.state.lock().core.on_no_response();
                }
                format!(": {error}")
            }
        };
        SequencerAttempt::Failed(why)
    }

    /// Called when a sequencer has rejected a request for good. If it belongs to another cluster, which rejects every request, returns an
    /// error message that says so.
    async fn check_foreign_cluster(&self, member: Option<String>) -> Option<String> {
        let member = member?;
        let why = self.placement.check_foreign_cluster(&member).await?;
        self.placement.on_member_failed(&member);
        Some(why)
    }

    /// Asks the local sequencer, or the leader's over the stream if the local one does not lead. Sets `asked` once the request is on
    /// the stream.
    async fn send_request(
        &self,
        request: &NumberRequest,
        stream: &mut Option<SequencerStream>,
        asked: &mut bool,
    ) -> Result<NumberResponse, String> {
        let relay_routes = self.placement.relay_routes();
        stream.take_if(|open| open.via != relay_routes.via(&open.member));
        // Read after all callers of the request have arrived (rule N3). A member that supports no other one may lead itself.
        let support = self.local.as_ref().and_then(|local| local.support());
        if (stream.is_none() || support.is_none())
            && let Some(answer) = self.send_local(request).await
        {
            *stream = None;
            return Ok(answer);
        }
        let (member, channel) = match stream {
            Some(open) => (open.member.clone(), None),
            None => {
                let (member, channel) = self.placement.channel();
                (member, Some(channel))
            }
        };
        let via = relay_routes.via(&member);
        let exchange = async {
            if let Some(channel) = channel {
                *stream = Some(SequencerStream::open(&member, via.clone(), channel, &self.placement).await?);
            }
            let Some(open) = stream else { return Err(format!("no stream to {member}")) };
            *asked = true;
            open.exchange(&NumberRequest { support, ..*request }).await
        };
        let answer =
            self.placement.await_response(&member, Instant::now() + self.config.response_timeout, exchange).await;
        answer.unwrap_or_else(|why| Err(format!("{member} {why}"))).inspect_err(|_| {
            relay_routes.report_unreachable(&member);
            self.placement.on_member_failed(&member);
        })
    }
}

/// The right to drive, held by a caller.
struct DriverGuard<'a>(&'a RevisionClient);

impl DriverGuard<'_> {
    /// The queue is empty, so there is nothing to hand over.
    fn disarm(self) {
        std::mem::forget(self);
    }
}

impl Drop for DriverGuard<'_> {
    fn drop(&mut self) {
        self.0.state.lock().driver = RequestDriver::Task;
        self.0.work.notify_one();
    }
}

/// One open `Number` call.
struct SequencerStream {
    member: String,
    /// The member that passes it on, if any.
    via: Option<String>,
    requests: mpsc::Sender<NumberRequest>,
    responses: Streaming<NumberResponse>,
}

impl SequencerStream {
    async fn open(
        member: &str,
        via: Option<String>,
        channel: PeerChannel,
        placement: &PlacementClient,
    ) -> Result<Self, String> {
        let (requests, outgoing) = mpsc::channel(1);
        let call = SequencerClient::new(channel).number(placement.signed(ReceiverStream::new(outgoing))).await;
        let answers = call.map_err(|status| stream_error(member, &status))?.into_inner();
        Ok(SequencerStream { member: member.to_owned(), via, requests, responses: answers })
    }

    async fn exchange(&mut self, request: &NumberRequest) -> Result<NumberResponse, String> {
        let closed = || format!("{} closed the stream", self.member);
        self.requests.send(*request).await.map_err(|_| closed())?;
        loop {
            match self.responses.message().await {
                Ok(Some(answer)) if answer.seq == request.seq => return Ok(answer),
                // The answer to an earlier request, which was given up.
                Ok(Some(_)) => {}
                Ok(None) => return Err(format!("{} closed the stream", self.member)),
                Err(status) => return Err(stream_error(&self.member, &status)),
            }
        }
    }
}

/// Why the stream to `member` has failed. A server may reject an unknown call at once, or only after it has opened the stream.
fn stream_error(member: &str, status: &tonic::Status) -> String {
    match status.code() {
        Code::Unimplemented => no_member(member),
        _ => format!("{member}: {}", explain(status)),
    }
}

fn reject_outdated(callers: Vec<RevisionCallback>) {
    for done in callers {
        run_callback(done, Err(RevisionRequestError::OutdatedAuth));
    }
}

fn deliver_blocks(blocks: Vec<(RevisionCallback, RevisionBlock)>) {
    for (done, block) in blocks {
        run_callback(done, Ok(block));
    }
}

fn time_out(callers: Vec<RevisionCallback>, why: &str) {
    for done in callers {
        run_callback(done, Err(RevisionRequestError::TimedOut(why.to_owned())));
    }
}

/// Runs a callback. If it panics, the driver and the other callbacks still continue.
fn run_callback(done: RevisionCallback, answer: Result<RevisionBlock, RevisionRequestError>) {
    if catch_unwind(AssertUnwindSafe(|| done(answer))).is_err() {
        tracing::error!("revision request callback panicked");
    }
}

#[cfg(test)]
mod tests;
