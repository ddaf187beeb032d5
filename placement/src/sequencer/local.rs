//! The sequencer of this member: the pure [`Sequencer`] behind a mutex, the confirmation of its answers, and the windows committed ahead of it.
//!
//! Nothing here waits for a task to be scheduled. The apply thread that learns of the leadership starts the sequencer and proposes its
//! first window; later windows are proposed by the threads that take numbers. If a window is not committed, [`LocalSequencer::tick`] or the
//! next request proposes another one, whichever comes first.
//!
//! Before a planned transfer of leadership, the sequencer is stopped: [`LocalSequencer::transfer_leader`]. If no other member takes over,
//! this one starts it again.

use std::sync::atomic::{AtomicU64, Ordering};
use std::sync::{Arc, Weak};
use std::time::Duration;

use braid_common::generation::Generation;
use braid_control::pb::placement_command::Op;
use braid_control::pb::{CloseWindow, OpenWindow, StoredNumberResponse};
use braid_host::PeerHandle;
use braid_proto::election_timing::plus_round_trips;
use braid_proto::id::{ClusterId, PeerId, Revision, Term};
use braid_proto::pb::number_response::Refusal;
use braid_proto::pb::{LeaderCause, MemberSupport, NumberRequest, NumberResponse};
use braid_proto::service::{BoxFuture, InProcessSequencer};
use braid_world::backoff::Backoff;
use braid_world::sabotage;
use metrics::{Counter, Gauge};
use parking_lot::Mutex;
use tokio::sync::{Notify, oneshot};
use tokio::task::JoinHandle;
use tokio::time::{Instant, timeout};

use crate::sequencer::{
    PreparedAssignment, RevisionMarks, Sequencer, SequencerHandover, SequencerStarted, SequencerStatus, Window,
};
use crate::state::PlacementApplyResult;
use crate::state::state_machine::{PlacementReplica, PlacementRole, ProposeError};

/// How often a sequencer that is behind repeats this in the log.
const BEHIND_LOG_INTERVAL: Duration = Duration::from_secs(30);
/// How long a handover waits until the last revision is recorded. A majority needs milliseconds for that.
const RECORD_TIMEOUT: Duration = Duration::from_secs(1);
/// Pause between two attempts at a transfer that cannot start yet.
const TRANSFER_PAUSE: Duration = Duration::from_millis(20);
/// Pause between two offers of leadership, while they fail.
const OFFER_BACKOFF: Backoff = Backoff::from_millis(5_000, 300_000);

pub struct LocalSequencer {
    me: Weak<LocalSequencer>,
    sequencer: Mutex<Sequencer>,
    replica: Arc<PlacementReplica>,
    start: Instant,
    metrics: SequencerMetrics,
    /// When the log last said that the sequencer is behind.
    behind_logged: Mutex<Option<Instant>>,
    /// One handover at a time.
    giving: tokio::sync::Mutex<()>,
    /// Handovers that no administrator requested.
    offers: Mutex<TransferAttempts>,
    /// The term in which the sequencer was stopped for a successor that has not taken over; 0: none.
    stays: AtomicU64,
    /// Notified while this member has not heard from a quorum, so that waiting requests look for another leader.
    lacks_quorum: Notify,
}

/// The offers since the last one that succeeded.
#[derive(Default)]
struct TransferAttempts {
    made: u32,
    not_before: Option<Instant>,
}

struct SequencerMetrics {
    requests: Counter,
    numbers: Counter,
    busy: Counter,
    holes: Counter,
    revision: Gauge,
    window_left: Gauge,
    behind: Gauge,
}

impl LocalSequencer {
    /// Starts without assigning anything: [`Self::begin`] follows if this member leads.
    pub fn new(cluster_id: ClusterId, replica: Arc<PlacementReplica>) -> Arc<Self> {
        Arc::new_cyclic(|me| Self {
            me: Weak::clone(me),
            sequencer: Mutex::new(Sequencer::new(cluster_id)),
            replica,
            start: Instant::now(),
            metrics: SequencerMetrics::new(),
            behind_logged: Mutex::default(),
            giving: tokio::sync::Mutex::default(),
            offers: Mutex::default(),
            stays: AtomicU64::new(0),
            lacks_quorum: Notify::new(),
        })
    }

    /// This member leads in `term` and has applied the term's first entry.
    pub fn begin(&self, term: Term) {
        self.stays.store(0, Ordering::Release);
        let (record, marks) = self.replica.read(|state| (state.window().clone(), state.marks()));
        let mut sequencer = self.sequencer.lock();
        metrics::gauge!("braid_compacted_revision").set(sequencer.set_marks(marks).boundary() as f64);
        sequencer.begin(term, &record, self.now());
        drop(sequencer);
        self.maybe_propose_window();
    }

    /// Another member leads in `term`, or none does: stops at once.
    pub fn step_down(&self, term: Term, leader: String) {
        let mut sequencer = self.sequencer.lock();
        sequencer.step_down(term, leader);
        self.metrics.show(&sequencer.status());
    }

    /// Stops for good and records the exact last revision, so that the next sequencer leaves no hole (rule N4).
    pub async fn hand_over(&self) {
        let closed = self.sequencer.lock().stop(self.now());
        if let Some(closed) = closed {
            self.record(closed).await;
        }
    }

    async fn record(&self, handover: SequencerHandover) {
        let close = CloseWindow {
            epoch: handover.epoch.0,
            last: handover.last.0,
            answers: handover.answers.iter().map(StoredNumberResponse::from).collect(),
        };
        match self.replica.propose(handover.term, Op::CloseWindow(close)).await {
            Ok(PlacementApplyResult::Done) => {
                tracing::info!(last = %handover.last, epoch = %handover.epoch, "sequencer handed over")
            }
            other => tracing::warn!(?other, "the last revision was not recorded; the next sequencer skips some"),
        }
    }

    /// Transfers leadership from this member, which leads in `term`, to `successor`, and hands the sequencer over before. If the transfer
    /// cannot start yet, it is retried for `wait_max`. The work continues if the caller drops the result: otherwise the sequencer could
    /// stay stopped without a successor.
    pub fn transfer_leader(&self, term: Term, successor: PeerId, wait_max: Duration) -> JoinHandle<Result<(), String>> {
        self.transfer_leader_with_cause(LeaderCause::Ordered, term, successor, wait_max)
    }

    /// The same, with the cause that the next leader reports.
    pub fn transfer_leader_with_cause(
        &self,
        cause: LeaderCause,
        term: Term,
        successor: PeerId,
        wait_max: Duration,
    ) -> JoinHandle<Result<(), String>> {
        let this = self.me.upgrade();
        tokio::spawn(async move {
            let this = this.ok_or("this member is stopping")?;
            let _one_at_a_time = this.giving.lock().await;
            let handle = this.replica.handle().ok_or("the placement group is not bootstrapped")?;
            let deadline = Instant::now() + wait_max;
            // No revisions are assigned while the sequencer is stopped. So it runs on if the other member cannot take over now.
            while lags(&handle, successor) {
                if Instant::now() >= deadline {
                    return Err("the target member is unresponsive, or its log is far behind".to_owned());
                }
                tokio::time::sleep(TRANSFER_PAUSE).await;
            }
            if *this.replica.role().borrow() != PlacementRole::Leads(term) {
                return Err("the placement leader has changed".to_owned());
            }
            let closed = this.sequencer.lock().stop(this.now());
            let term_closed = closed.as_ref().map(|closed| closed.term);
            let given = this.transfer(&handle, term, successor, cause, closed, deadline).await;
            if let (Err(_), Some(closed)) = (&given, term_closed) {
                this.stays.store(closed.0, Ordering::Release);
                this.resume();
            }
            given
        })
    }

    async fn transfer(
        &self,
        handle: &PeerHandle,
        term: Term,
        successor: PeerId,
        cause: LeaderCause,
        closed: Option<SequencerHandover>,
        deadline: Instant,
    ) -> Result<(), String> {
        if let Some(closed) = closed {
            timeout(plus_round_trips(RECORD_TIMEOUT), self.record(closed))
                .await
                .map_err(|_| "the placement group did not commit the last revision in time")?;
        }
        loop {
            let (sender, receiver) = oneshot::channel();
            handle.transfer_leader_with_cause(term, successor, cause, Box::new(|ended| _ = sender.send(ended)));
            let why = match receiver.await {
                Ok(Ok(())) => return Ok(()),
                Ok(Err(why)) => why,
                Err(_) => return Err("this member is stopping".to_owned()),
            };
            if Instant::now() >= deadline || *self.replica.role().borrow() != PlacementRole::Leads(term) {
                return Err(why);
            }
            tokio::time::sleep(TRANSFER_PAUSE).await;
        }
    }

    /// Transfers leadership to `successor`, which is in a better position to lead, unless an attempt has failed recently: each one
    /// interrupts numbering for a moment.
    pub fn offer_leadership(&self, term: Term, successor: PeerId) {
        let Some(this) = self.me.upgrade() else { return };
        let mut offers = self.offers.lock();
        if offers.not_before.is_some_and(|at| Instant::now() < at) {
            return;
        }
        offers.not_before = Some(Instant::now() + OFFER_BACKOFF.after(offers.made));
        offers.made += 1;
        drop(offers);
        let given = self.transfer_leader(term, successor, Duration::ZERO);
        tokio::spawn(async move {
            match given.await.unwrap_or_else(|error| Err(error.to_string())) {
                Ok(()) => {
                    *this.offers.lock() = TransferAttempts::default();
                    tracing::info!("transferred placement leadership to a faster or preferred member");
                }
                Err(why) => tracing::debug!(why, "failed to transfer placement leadership"),
            }
        });
    }

    /// If this member still leads in the same term, starts the sequencer again that was stopped for a successor. If a transfer was started,
    /// no round confirms the term any more; then the next term starts the sequencer.
    fn resume(&self) {
        let roles = self.replica.role();
        // Held until the sequencer has started, so that a change of leader is noticed only after that.
        let role = roles.borrow();
        let PlacementRole::Leads(term) = *role else { return };
        if self.has_quorum(term) && self.stays.compare_exchange(term.0, 0, Ordering::AcqRel, Ordering::Acquire).is_ok()
        {
            self.begin(term);
        }
    }

    pub fn status(&self) -> SequencerStatus {
        self.sequencer.lock().status()
    }

    /// See [`Sequencer::on_all_stores_reported`].
    pub fn on_all_stores_reported(&self) {
        let mut sequencer = self.sequencer.lock();
        sequencer.set_time_of_day(braid_world::world::unix_ms());
        sequencer.on_all_stores_reported();
        drop(sequencer);
        self.maybe_propose_window();
    }

    /// See [`Sequencer::waste`].
    pub fn waste(&self, count: i64) -> Option<Revision> {
        self.sequencer.lock().waste(count)
    }

    /// A store reports the newest revision that it holds or has heard, outside a numbering request (rule N3).
    pub fn on_store_revision(&self, heard: Revision, followed: Generation) {
        let prepared = self.sequencer.lock().prepare_report(heard, followed);
        // Only a sequencer that is still in office is behind. Any other has just been replaced.
        if let Some((this, handle)) = self.me.upgrade().zip(self.replica.handle()).filter(|_| prepared.is_behind()) {
            let term = prepared.term();
            handle.confirm_leadership(term, Box::new(move |leads| _ = this.release(prepared, leads)));
        }
    }

    /// The newest revision, or why this member cannot return it (rule N3).
    pub async fn read_revision(&self) -> NumberResponse {
        let prepared = self.sequencer.lock().prepare_read_revision();
        let leads = self.confirm(prepared.term()).await;
        self.release(prepared, leads)
    }

    /// Whether this member led in `term` at a moment after the future was first polled. False as soon as no quorum responds.
    pub async fn confirm(&self, term: Term) -> bool {
        let lacks_quorum = self.lacks_quorum.notified();
        let (sender, confirmed) = oneshot::channel();
        match self.replica.handle().filter(|handle| handle.has_quorum(term)) {
            Some(handle) => handle.confirm_leadership(term, Box::new(move |leads| _ = sender.send(leads))),
            None => return false,
        }
        tokio::select! {
            biased;
            leads = confirmed => leads == Ok(true),
            () = lacks_quorum => false,
        }
    }

    /// The outcome of [`Self::confirm`], if that takes no message. `support` came with the request.
    fn confirm_at_once(&self, term: Term, support: Option<&MemberSupport>) -> Option<bool> {
        let Some(handle) = self.replica.handle().filter(|handle| handle.has_quorum(term)) else { return Some(false) };
        sabotage!(N3, return Some(true));
        (handle.leads_alone(term) || support.is_some_and(|it| handle.is_confirmed_by(term, it))).then_some(true)
    }

    fn has_quorum(&self, term: Term) -> bool {
        self.replica.handle().is_some_and(|handle| handle.has_quorum(term))
    }

    /// From now on, all answers contain the applied marks.
    pub fn take_marks(&self) {
        self.set_marks(self.replica.read(|state| state.marks()));
    }

    /// Two threads may set marks at once. The older ones never win, and neither do they in the metric, which is set under the same lock.
    fn set_marks(&self, marks: RevisionMarks) {
        let mut sequencer = self.sequencer.lock();
        metrics::gauge!("braid_compacted_revision").set(sequencer.set_marks(marks).boundary() as f64);
    }

    /// Does what depends on time. Must be called a few times a second.
    pub fn tick(&self) {
        if self.stays.load(Ordering::Acquire) != 0 {
            self.resume();
        }
        if !self.replica.handle().is_some_and(|handle| handle.has_quorum(handle.term())) {
            self.lacks_quorum.notify_waiters();
        }
        let mut sequencer = self.sequencer.lock();
        sequencer.expire_idle_clients(self.now());
        sequencer.set_time_of_day(braid_world::world::unix_ms());
        let status = sequencer.status();
        self.metrics.show(&status);
        drop(sequencer);
        if status.serving {
            // A change of users may be applied after its caller has stopped waiting.
            self.take_marks();
        }
        if let Some(why) = &status.behind {
            self.log_behind(why);
        }
        self.maybe_propose_window();
    }

    /// Proposes the next window, if one is needed.
    fn maybe_propose_window(&self) {
        let Some(this) = self.me.upgrade() else { return };
        let Some(window) = self.sequencer.lock().next_window(self.now()) else { return };
        let open = OpenWindow { epoch: window.epoch.0, end: window.end.0, given: window.given.0 };
        // Not under the lock: the result may arrive before this returns.
        self.replica.propose_then(
            window.term,
            Op::OpenWindow(open),
            Box::new(move |result| this.window_ended(&window, result)),
        );
    }

    fn window_ended(&self, window: &Window, result: Result<PlacementApplyResult, ProposeError>) {
        let committed = result == Ok(PlacementApplyResult::Done);
        let started = self.sequencer.lock().on_window(window, committed, self.now());
        if let Some(started) = started {
            self.log_started(&started);
        }
        match result {
            Ok(PlacementApplyResult::Done) => self.maybe_propose_window(),
            Ok(other) => tracing::warn!(?other, ?window, "sequencer window rejected"),
            Err(error) => tracing::debug!(%error, ?window, "a sequencer window was not committed"),
        }
    }

    /// Answers a prepared request. `leads`: its term was confirmed after the request had been made (rule N3).
    fn release(&self, prepared: PreparedAssignment, leads: bool) -> NumberResponse {
        let mut sequencer = self.sequencer.lock();
        let was_behind = sequencer.is_behind();
        let answer = sequencer.release(prepared, leads);
        drop(sequencer);
        if let Some(Refusal::Behind(why)) = &answer.refusal
            && !was_behind
        {
            self.log_behind(why);
        }
        answer
    }

    fn log_started(&self, started: &SequencerStarted) {
        self.metrics.holes.increment(started.holes);
        if let Some(why) = &started.raised {
            tracing::error!(why, "starting the sequencer above the revision recorded by placement");
        }
        tracing::info!(epoch = %started.epoch, base = %started.base, holes = started.holes, "started assigning revisions");
    }

    fn log_behind(&self, why: &str) {
        let mut logged = self.behind_logged.lock();
        if logged.is_none_or(|at| at.elapsed() >= BEHIND_LOG_INTERVAL) {
            *logged = Some(Instant::now());
            tracing::error!(
                why,
                "the sequencer has stopped: no revision is assigned until an administrator resolves this"
            );
        }
    }

    fn now(&self) -> Duration {
        self.start.elapsed()
    }
}

/// Whether a member is known to be unable to take over at once.
fn lags(handle: &PeerHandle, member: PeerId) -> bool {
    let report = handle.report().unwrap_or_default();
    report.catching_up.contains(&member.0) || report.down_peers.contains(&member.0)
}

impl InProcessSequencer for LocalSequencer {
    fn assign_revisions(&self, request: &NumberRequest) -> BoxFuture<NumberResponse> {
        let mut sequencer = self.sequencer.lock();
        let prepared = sequencer.prepare(request, self.now());
        let wants_window = sequencer.wants_window();
        drop(sequencer);
        if wants_window {
            self.maybe_propose_window();
        }
        let at_once = match request.is_probe && request.count == 0 && !prepared.is_behind() {
            true => Some(self.has_quorum(prepared.term())),
            false => self.confirm_at_once(prepared.term(), request.support.as_ref()),
        };
        let this = self.me.upgrade().expect("it is only created inside an Arc, which the caller holds");
        Box::pin(async move {
            let leads = match at_once {
                Some(leads) => leads,
                None => this.confirm(prepared.term()).await,
            };
            let answer = this.release(prepared, leads);
            this.metrics.count(&answer);
            answer
        })
    }

    fn support(&self) -> Option<MemberSupport> {
        self.replica.handle()?.support_for_leader()
    }
}

impl SequencerMetrics {
    fn new() -> Self {
        Self {
            requests: metrics::counter!("braid_sequencer_requests_total"),
            numbers: metrics::counter!("braid_sequencer_numbers_total"),
            busy: metrics::counter!("braid_sequencer_busy_total"),
            holes: metrics::counter!("braid_revision_holes_total", "cause" => "sequencer_failover"),
            revision: metrics::gauge!("braid_sequencer_revision"),
            window_left: metrics::gauge!("braid_sequencer_window_left"),
            behind: metrics::gauge!("braid_sequencer_behind"),
        }
    }

    /// Called under the sequencer's lock, so that what a leader says does not stay after it has stepped down.
    fn show(&self, status: &SequencerStatus) {
        self.revision.set(status.revision.0 as f64);
        self.window_left.set((status.window_end.0 - status.revision.0) as f64);
        self.behind.set(if status.behind.is_some() { 1.0 } else { 0.0 });
    }

    fn count(&self, answer: &NumberResponse) {
        self.requests.increment(1);
        self.numbers.increment(u64::from(answer.count));
        if let Some(Refusal::Busy(_)) = answer.refusal {
            self.busy.increment(1);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn a_member_that_no_longer_leads_is_not_behind() {
        let behind = Arc::new(AtomicU64::new(0));
        let sequencer = Arc::into_inner(LocalSequencer::new(ClusterId(7), PlacementReplica::new(1, 1)));
        let metrics = SequencerMetrics { behind: Gauge::from_arc(Arc::clone(&behind)), ..SequencerMetrics::new() };
        let sequencer = LocalSequencer { metrics, ..sequencer.expect("nobody else has it") };
        sequencer.metrics.behind.set(1.0);
        sequencer.step_down(Term(5), "n2:1".to_owned());
        assert_eq!(behind.load(Ordering::Acquire), 0.0_f64.to_bits());
    }
}
