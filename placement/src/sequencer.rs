//! The sequencer: assigns each revision once, in the order of real time, from memory. A pure value without clock, thread or I/O; the
//! placement leader's shell owns one and feeds it.
//!
//! ```text
//!  in                                              out
//!  begin(term, applied record)      ┐             ┌ Window{epoch, end}: to be committed by placement's group
//!  on_window(window, committed)     │             │ SequencerStarted{holes}: it serves from now on
//!  prepare(request) ──pause──┐      ├─ Sequencer ─┤
//!  release(prepared, leads) ◄┘      │             │ NumberResponse: numbers, or a refusal that says what to do
//!  stop() / step_down(leader)       ┘             └ SequencerHandover{last}: to be committed before leadership is transferred
//! ```
//!
//! From one change of leader to the next:
//!
//! 1. `begin`: this member leads and has applied the first entry of its term (rule N4).
//!    The sequencer answers nothing yet. Its first effect is a window for a new epoch.
//! 2. `on_window`: that window is committed. The counter starts at the end of all earlier windows, or higher if a store has heard more.
//!    After a recovery, the first window waits for `on_all_stores_reported`, and lies far above all that the stores hold (rule G2).
//! 3. `prepare` takes a request, compares what its sender has heard with the counter, and assigns a block.
//! 4. The caller confirms that this member still led after the request was made: only then had no successor assigned anything before it.
//! 5. `release` creates the answer, or withholds it if that failed or another member has taken over since (rule N3).
//! 6. `next_window` requests the next window when half of the current one is used, so that numbers do not wait for raft.
//! 7. `stop` ends this for good and returns the exact last revision; the successor starts there, without a hole.
//!
//! Deliberately absent: retries on behalf of clients, numbers assigned before they are requested, and a way to continue after having been
//! behind.

use std::time::Duration;

use braid_common::generation::Generation;
use braid_control::loss;
use braid_proto::id::{ClusterId, Revision, SequencerEpoch, Term};
use braid_proto::pb::number_response::Refusal;
use braid_proto::pb::{NumberRequest, NumberResponse};
use braid_world::sabotage;

pub mod local;
mod response_cache;
pub mod service;
mod window;

pub use response_cache::{AssignedBlock, LastResponse};
use response_cache::{LastResponses, RequestNovelty};
use window::WindowLength;
pub use window::{WINDOW_MIN, WindowRecord};

#[cfg(test)]
mod tests;

/// The largest number of revisions in one request. A store sends at most a few thousand transactions at once; a client that asks for far
/// more is broken.
pub const COUNT_MAX: u32 = 1 << 20;
/// The highest `above` that a request may contain. Writes need some numbers beyond it.
const ABOVE_MAX: i64 = i64::MAX / 2;

/// What each answer contains, but other parts of placement's state decide.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct RevisionMarks {
    /// The newest compacted revision; `None` if there was no compaction.
    pub compacted: Option<Revision>,
    /// The version of users and roles.
    pub auth_version: u64,
    /// The version of their last change that may have taken a right away. Writes that an older one has authorised get no number (rule A1).
    pub restricting_auth_version: u64,
}

impl RevisionMarks {
    /// Whether `revision` is above the compacted one. 0 is accepted once, as in etcd, where the boundary starts at -1.
    pub fn may_compact(&self, revision: Revision) -> bool {
        revision.0 > self.compacted.map_or(-1, |compacted| compacted.0)
    }

    /// The compacted revision as it is sent: 0 if there is none. That is equivalent, because a compaction at 0 hides nothing either.
    pub fn boundary(&self) -> i64 {
        self.compacted.map_or(0, |compacted| compacted.0)
    }
}

/// Effect: commit this window in placement's group, in this term, then report the outcome with [`Sequencer::on_window`].
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct Window {
    /// The term in which this member leads; in any other, the proposal is dropped.
    pub term: Term,
    /// The sequencer it is for.
    pub epoch: SequencerEpoch,
    /// The last revision that it may assign. Inclusive.
    pub end: Revision,
    /// The newest revision accounted for so far: assigned, or counted as skipped at the start.
    pub given: Revision,
}

/// Effect: the sequencer serves from now on.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SequencerStarted {
    pub epoch: SequencerEpoch,
    /// The bound at the start: the first number is the next revision.
    pub base: Revision,
    /// Revisions skipped because it is not known whether the previous sequencer had assigned them. An upper bound: some may have been used.
    pub holes: u64,
    /// Set if a store had heard more than any committed window: the cluster's state was restored from an older copy.
    pub raised: Option<String>,
}

/// Effect: commit this before transferring leadership.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SequencerHandover {
    pub term: Term,
    /// The sequencer that stopped.
    pub epoch: SequencerEpoch,
    /// The last revision that it assigned.
    pub last: Revision,
    pub answers: Vec<LastResponse>,
}

/// A request that has its block and is waiting for the confirmation.
#[derive(Debug)]
#[must_use = "a prepared request holds numbers; release it"]
pub struct PreparedAssignment {
    term: Term,
    epoch: SequencerEpoch,
    seq: u64,
    marks: RevisionMarks,
    outcome: Result<AssignedBlock, Refusal>,
}

impl PreparedAssignment {
    /// The term that must be confirmed before [`Sequencer::release`].
    pub fn term(&self) -> Term {
        self.term
    }

    /// Whether the sequencer stops once this is released with a confirmation.
    pub fn is_behind(&self) -> bool {
        matches!(self.outcome, Err(Refusal::Behind(_)))
    }
}

/// What the sequencer is doing, for status pages.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SequencerStatus {
    /// The newest epoch of this member.
    pub epoch: SequencerEpoch,
    /// The last revision assigned.
    pub revision: Revision,
    /// The last revision of the committed window.
    pub window_end: Revision,
    /// Whether it answers requests.
    pub serving: bool,
    /// Why it has stopped answering, if a client had heard more than it has assigned.
    pub behind: Option<String>,
    /// How long it has been the sequencer without being able to assign numbers for another reason, and that reason.
    pub stalled: Option<(Duration, &'static str)>,
}

#[derive(Debug)]
pub struct Sequencer {
    cluster: ClusterId,
    phase: SequencerPhase,
    term: Term,
    epoch: SequencerEpoch,
    /// The last revision assigned. Inclusive. Volatile. Invariant while serving: counter <= end.
    counter: Revision,
    /// The last revision of the committed window. Inclusive. Durable in placement's group before it is set here.
    end: Revision,
    /// A window has been proposed, and its outcome is not known yet.
    asked: bool,
    demand: WindowDemand,
    /// The revisions skipped at the start have been counted, but the record does not say so yet.
    uncounted: bool,
    length: WindowLength,
    clients: LastResponses,
    marks: RevisionMarks,
    /// Whether this term was confirmed at least once. Before that, a failed confirmation does not mean that another member leads.
    was_confirmed: bool,
    /// Since when it has had no window to assign numbers from.
    stalled_since: Option<Duration>,
    /// The time at the last call of [`Sequencer::begin`] or [`Sequencer::expire_idle_clients`].
    now: Duration,
    /// The time of day at the last call of [`Sequencer::set_time_of_day`]. It only decides how many revisions a recovery skips.
    unix_ms: u64,
}

/// What the requests that did not fit into the window need from the next one.
#[derive(Debug)]
struct WindowDemand {
    /// The size of the largest request.
    count: u32,
    /// The highest number requested by clients that need numbers above some revision.
    last: Revision,
}

impl WindowDemand {
    const NONE: Self = Self { count: 0, last: Revision::INITIAL };

    /// Whether they fit between the last revision assigned and the end of a window.
    fn fits(&self, counter: Revision, end: Revision) -> bool {
        end.0 - counter.0 >= i64::from(self.count) && end >= self.last
    }
}

#[derive(Debug)]
enum SequencerPhase {
    /// Another member leads, or none. Contains the leader's address, empty if unknown.
    Idle { leader: String },
    /// This member leads, but its first window is not committed yet.
    Starting(SequencerStartup),
    /// Answers requests.
    Serving,
    /// Stopped on purpose. Requests prepared before that may still be answered.
    HandedOver,
    /// A client had heard more than this sequencer has assigned. Ends only with the term.
    Behind(String),
}

#[derive(Debug)]
struct SequencerStartup {
    /// Epoch and end of the newest earlier window.
    before: (SequencerEpoch, Revision),
    /// The newest revision that earlier sequencers accounted for.
    given: Revision,
    /// The newest epoch and revision that clients have reported since.
    max_seen: (SequencerEpoch, Revision),
    /// The highest end of the windows proposed in this term.
    proposed: Revision,
    /// The highest end of those windows whose epoch became too low because of a report. The record may have accepted one of them; then it
    /// accepts a window of the epoch tried now only if that ends higher.
    passed: Revision,
    /// Entries of placement's log are lost, so only the stores know how far revisions have come.
    awaits_stores: bool,
}

impl SequencerStartup {
    fn after(before: (SequencerEpoch, Revision), given: Revision, awaits_stores: bool) -> Self {
        let none = Revision::INITIAL;
        Self { before, given, max_seen: (SequencerEpoch::INVALID, none), proposed: none, passed: none, awaits_stores }
    }

    /// Goes on far above `revision`, because clients may have seen more than any store that is left. These are not counted as holes.
    fn skip(&mut self, revision: Revision, unix_ms: u64) {
        self.given = self.before.1.max(Revision(loss::next_revision(revision.0, unix_ms)));
        (self.before.1, self.awaits_stores) = (self.given, false);
    }

    /// The bound to start at: above every earlier window and everything that a client has heard.
    fn base(&self) -> Revision {
        sabotage!(N4, return self.given);
        self.before.1.max(self.max_seen.1)
    }

    /// The first unused epoch.
    fn epoch(&self) -> SequencerEpoch {
        SequencerEpoch(self.before.0.0.max(self.max_seen.0.0) + 1)
    }
}

impl Sequencer {
    /// A sequencer whose member does not lead.
    pub fn new(cluster: ClusterId) -> Self {
        let initial = Revision::INITIAL;
        Self {
            cluster,
            phase: SequencerPhase::Idle { leader: String::new() },
            term: Term::INVALID,
            epoch: SequencerEpoch::INVALID,
            counter: initial,
            end: initial,
            asked: false,
            demand: WindowDemand::NONE,
            uncounted: false,
            length: WindowLength::new(WINDOW_MIN, initial, Duration::ZERO),
            clients: LastResponses::default(),
            marks: RevisionMarks::default(),
            was_confirmed: false,
            stalled_since: None,
            now: Duration::ZERO,
            unix_ms: 0,
        }
    }

    // ------------------------------------------------------------ start and end

    /// This member leads in `term` and has applied the term's first entry; `record` is the applied record. Forgets everything from
    /// earlier terms: a block that was prepared while another member led must never be sent.
    pub fn begin(&mut self, term: Term, record: &WindowRecord, now: Duration) {
        self.phase = SequencerPhase::Starting(SequencerStartup::after(
            (record.epoch, record.end),
            record.given,
            record.follows_a_loss(),
        ));
        self.term = term;
        self.epoch = SequencerEpoch::INVALID;
        self.counter = record.end;
        self.end = record.end;
        self.asked = false;
        self.demand = WindowDemand::NONE;
        self.uncounted = false;
        self.was_confirmed = false;
        (self.stalled_since, self.now) = (Some(now), now);
        self.length = WindowLength::new(record.end.0 - record.given.0, record.end, now);
        self.clients = LastResponses::from_handover(&record.answers, now);
    }

    pub fn set_time_of_day(&mut self, unix_ms: u64) {
        self.unix_ms = unix_ms;
    }

    /// Assigns `count` revisions to nobody, and returns the last one. `None`: it does not serve, or its window is too short at the moment.
    pub fn waste(&mut self, count: i64) -> Option<Revision> {
        let last = Revision(self.counter.0 + count);
        (matches!(self.phase, SequencerPhase::Serving) && last <= self.end).then(|| {
            self.counter = last;
            last
        })
    }

    /// Every store has reported its newest revision, or is unresponsive.
    pub fn on_all_stores_reported(&mut self) {
        if let SequencerPhase::Starting(start) = &mut self.phase
            && start.awaits_stores
        {
            start.skip(start.max_seen.1, self.unix_ms);
        }
    }

    /// Another member leads in `term`, or none does: stops at once. `leader` is the leader's address, empty if unknown.
    pub fn step_down(&mut self, term: Term, leader: String) {
        if term >= self.term {
            self.term = term;
            self.phase = SequencerPhase::Idle { leader };
            // A recovery of placement may lower it before this member leads again.
            (self.marks.auth_version, self.marks.restricting_auth_version) = (0, 0);
        }
    }

    /// Stops for good before leadership is transferred. Returns `None` if it was not serving, because then it has assigned
    /// nothing that could be handed over.
    pub fn stop(&mut self, now: Duration) -> Option<SequencerHandover> {
        let SequencerPhase::Serving = self.phase else { return None };
        self.phase = SequencerPhase::HandedOver;
        self.stalled_since = Some(now);
        Some(SequencerHandover {
            term: self.term,
            epoch: self.epoch,
            last: self.counter,
            answers: self.clients.for_handover(now),
        })
    }

    // ------------------------------------------------------------ windows

    /// Whether [`Self::next_window`] may return a window.
    pub fn wants_window(&self) -> bool {
        match &self.phase {
            SequencerPhase::Starting(start) => !self.asked && !start.awaits_stores,
            SequencerPhase::Serving => !self.asked && self.is_window_short(),
            _ => false,
        }
    }

    /// The window to commit next, if it is time.
    pub fn next_window(&mut self, now: Duration) -> Option<Window> {
        if !self.wants_window() {
            return None;
        }
        if let SequencerPhase::Starting(start) = &mut self.phase {
            if self.epoch != start.epoch() {
                start.passed = start.proposed;
            }
            self.epoch = start.epoch();
            self.counter = start.base();
        } else {
            self.length.measure(self.counter, now);
            // Use has fallen: what is left is enough for the shorter window.
            if !self.is_window_short() {
                return None;
            }
        }
        // The first window leaves open what is skipped at the start, because this sequencer could die after the window is committed and
        // before it has counted that. The next window follows at once and completes the record.
        let (given, passed) = match &self.phase {
            SequencerPhase::Starting(start) => (start.given, start.passed),
            _ => (self.counter, self.counter),
        };
        self.asked = true;
        let ahead = self.length.length().max(2 * i64::from(self.demand.count));
        let end = Revision(self.counter.max(self.demand.last).max(passed).0.saturating_add(ahead));
        if let SequencerPhase::Starting(start) = &mut self.phase {
            start.proposed = start.proposed.max(end);
        }
        Some(Window { term: self.term, epoch: self.epoch, end, given })
    }

    /// The outcome of a window: `committed` says whether the replicated record has accepted it.
    pub fn on_window(&mut self, window: &Window, committed: bool, now: Duration) -> Option<SequencerStarted> {
        if window.term != self.term || window.epoch != self.epoch {
            return None;
        }
        self.asked = false;
        if !committed {
            return None;
        }
        match &self.phase {
            SequencerPhase::Serving => {
                self.end = self.end.max(window.end);
                self.uncounted = false;
                // Requests that came after the window was proposed may need a longer one.
                if self.demand.fits(self.counter, self.end) {
                    (self.demand, self.stalled_since) = (WindowDemand::NONE, None);
                }
                None
            }
            // If a report has meanwhile raised the start above this window or its epoch, another window is needed.
            SequencerPhase::Starting(start) if start.epoch() == window.epoch && start.base() < window.end => {
                let started = started(start);
                self.counter = started.base;
                self.end = window.end;
                self.length = WindowLength::new(self.length.length(), self.counter, now);
                self.uncounted = started.holes > 0;
                self.phase = SequencerPhase::Serving;
                self.stalled_since = None;
                Some(started)
            }
            _ => None,
        }
    }

    // ------------------------------------------------------------ numbers

    /// Takes a request and reads the counter for it. The term must be confirmed before the result is released.
    pub fn prepare(&mut self, request: &NumberRequest, now: Duration) -> PreparedAssignment {
        let outcome = self.admit(request, now);
        PreparedAssignment { term: self.term, epoch: self.epoch, seq: request.seq, marks: self.marks, outcome }
    }

    /// The same for what a store says it has heard, outside a numbering request. It comes from the generation `followed` at the latest.
    pub fn prepare_report(&mut self, heard: Revision, followed: Generation) -> PreparedAssignment {
        let outcome = self.compare_max_seen(SequencerEpoch(followed.first_epoch()), heard).map(|()| self.bound());
        PreparedAssignment { term: self.term, epoch: self.epoch, seq: 0, marks: self.marks, outcome }
    }

    /// Answers a prepared request. `leads` says whether [`PreparedAssignment::term`] was confirmed at some moment after the
    /// request was made.
    pub fn release(&mut self, prepared: PreparedAssignment, leads: bool) -> NumberResponse {
        let same_office = prepared.term == self.term && prepared.epoch == self.epoch;
        self.was_confirmed |= same_office && leads;
        let has_numbers = prepared.outcome.as_ref().is_ok_and(|block| block.count > 0);
        let outcome = match &self.phase {
            SequencerPhase::Idle { leader } => Err(Refusal::NotLeader(leader.clone())),
            SequencerPhase::Behind(why) => Err(Refusal::Behind(why.clone())),
            _ if !same_office => Err(Refusal::NotLeader(String::new())),
            // The numbers in `prepared` still belong to the client, which gets them if it repeats the request.
            _ if !leads && self.was_confirmed => Err(Refusal::NotLeader(String::new())),
            _ if !leads => Err(Refusal::Busy("elected, waiting for a quorum".into())),
            _ => prepared.outcome,
        };
        if let Err(Refusal::Behind(why)) = &outcome {
            self.phase = SequencerPhase::Behind(why.clone());
        }
        let (block, refusal) = match outcome {
            Ok(block) => (block, None),
            Err(refusal) => (AssignedBlock { base: Revision(0), count: 0 }, Some(refusal)),
        };
        NumberResponse {
            seq: prepared.seq,
            epoch: prepared.epoch.0,
            base: block.base.0,
            count: block.count,
            compacted: prepared.marks.boundary(),
            auth_version: prepared.marks.auth_version,
            term: prepared.term.0,
            withheld: has_numbers && refusal.is_some(),
            refusal,
        }
    }

    /// The same for callers that only want to know the newest revision.
    pub fn prepare_read_revision(&mut self) -> PreparedAssignment {
        self.prepare_report(Revision::INITIAL, Generation::FIRST)
    }

    /// From now on, answers contain these marks, or newer ones that were set before: callers may have read them in another order. Returns
    /// what answers contain.
    pub fn set_marks(&mut self, marks: RevisionMarks) -> RevisionMarks {
        self.marks = RevisionMarks {
            compacted: self.marks.compacted.max(marks.compacted),
            auth_version: self.marks.auth_version.max(marks.auth_version),
            restricting_auth_version: self.marks.restricting_auth_version.max(marks.restricting_auth_version),
        };
        self.marks
    }

    /// Forgets clients that have been silent for long. Must be called a few times a second, because [`Self::status`] uses this time.
    pub fn expire_idle_clients(&mut self, now: Duration) {
        self.now = now;
        self.clients.expire_idle(now);
    }

    /// Whether it has stopped answering because a client had heard more than it has assigned.
    pub fn is_behind(&self) -> bool {
        matches!(self.phase, SequencerPhase::Behind(_))
    }

    pub fn status(&self) -> SequencerStatus {
        let behind = match &self.phase {
            SequencerPhase::Behind(why) => Some(why.clone()),
            _ => None,
        };
        SequencerStatus {
            epoch: self.epoch,
            revision: self.counter,
            window_end: self.end,
            serving: matches!(self.phase, SequencerPhase::Serving),
            behind,
            stalled: self.stalled(),
        }
    }

    fn stalled(&self) -> Option<(Duration, &'static str)> {
        let why = match &self.phase {
            SequencerPhase::Starting(start) if start.awaits_stores => {
                "placement was recovered, and is waiting for the stores"
            }
            SequencerPhase::Starting(_) => "placement has not committed the first window of the new leader",
            SequencerPhase::Serving => "placement has not committed the next window",
            SequencerPhase::HandedOver => "leadership is being transferred to another member",
            SequencerPhase::Idle { .. } | SequencerPhase::Behind(_) => return None,
        };
        self.stalled_since.map(|since| (self.now.saturating_sub(since), why))
    }

    fn admit(&mut self, request: &NumberRequest, now: Duration) -> Result<AssignedBlock, Refusal> {
        if request.cluster_id != self.cluster.0 {
            let theirs = ClusterId(request.cluster_id);
            return Err(Refusal::Stale(format!("the request is for cluster {theirs}, this is {}", self.cluster)));
        }
        if request.count > COUNT_MAX {
            let text = format!("a request for {} revisions: at most {COUNT_MAX} are allowed", request.count);
            return Err(Refusal::Stale(text));
        }
        if request.above > ABOVE_MAX {
            return Err(Refusal::Stale(format!(
                "a request for revisions above {}: at most {ABOVE_MAX} is allowed",
                request.above
            )));
        }
        self.compare_max_seen(SequencerEpoch(request.heard_epoch), Revision(request.heard_revision))?;
        let standing = self.clients.classify(request, now);
        sabotage!(N5, let standing = if matches!(standing, RequestNovelty::Repeat(_)) { RequestNovelty::New } else { standing });
        match standing {
            RequestNovelty::Repeat(block) => return Ok(block),
            RequestNovelty::Stale(why) => return Err(Refusal::Stale(why)),
            RequestNovelty::New => {}
        }
        if request.auth_version.is_some_and(|version| version < self.marks.restricting_auth_version) {
            return Err(Refusal::OutdatedAuth(self.marks.restricting_auth_version));
        }
        let above = Revision(request.above);
        sabotage!(R3, let above = above.max(Revision(self.counter.0 + 1)));
        let block = AssignedBlock { base: self.counter.max(above), count: request.count };
        if block.last() > self.end {
            self.demand.count = self.demand.count.max(request.count);
            if above > self.counter {
                self.demand.last = self.demand.last.max(block.last());
            }
            self.stalled_since.get_or_insert(now);
            return Err(Refusal::Busy("the next window is being committed".into()));
        }
        self.counter = block.last();
        self.clients.remember(request, block, now);
        Ok(block)
    }

    /// Rule N3: no client can have heard more than the newest sequencer has assigned.
    fn compare_max_seen(&mut self, epoch: SequencerEpoch, revision: Revision) -> Result<(), Refusal> {
        let generation = |epoch: SequencerEpoch| Generation::of_epoch(epoch.0);
        match &mut self.phase {
            SequencerPhase::Idle { leader } => Err(Refusal::NotLeader(leader.clone())),
            SequencerPhase::HandedOver => Err(Refusal::Busy("handing over to another member".into())),
            SequencerPhase::Behind(why) => Err(Refusal::Behind(why.clone())),
            // Starting above it would make this placement pass for the recovered one (rule G3). Stopping would let a recovered copy
            // of one server stop the cluster.
            SequencerPhase::Starting(start) if generation(epoch) > generation(start.before.0) => {
                Err(Refusal::NotLeader(String::new()))
            }
            SequencerPhase::Serving if generation(epoch) > generation(self.epoch) => {
                Err(Refusal::NotLeader(String::new()))
            }
            SequencerPhase::Starting(start) => {
                start.max_seen = (start.max_seen.0.max(epoch), start.max_seen.1.max(revision));
                Err(Refusal::Busy("elected, committing the first window".into()))
            }
            // It was silent during the recovery (rule G2).
            SequencerPhase::Serving if revision > self.counter && generation(epoch) < generation(self.epoch) => {
                let mut start = SequencerStartup::after((self.epoch, self.end), self.counter, false);
                start.skip(revision, self.unix_ms);
                (self.phase, self.asked, self.stalled_since) = (SequencerPhase::Starting(start), false, Some(self.now));
                Err(Refusal::Busy("skipping revisions from before a recovery".into()))
            }
            SequencerPhase::Serving if epoch > self.epoch || revision > self.counter => Err(Refusal::Behind(format!(
                "a client has seen {revision} of {epoch}, this sequencer is {} at {}: the placement state was restored from an old copy or \
                 belongs to another cluster; stop all members and restore their latest data directories; if those are lost, start only \
                 the current leader, with --force-new-cluster, and the others once it runs",
                self.epoch, self.counter
            ))),
            SequencerPhase::Serving => Ok(()),
        }
    }

    fn bound(&self) -> AssignedBlock {
        AssignedBlock { base: self.counter, count: 0 }
    }

    fn is_window_short(&self) -> bool {
        let left = self.end.0 - self.counter.0;
        self.uncounted || left < self.length.reserve() || !self.demand.fits(self.counter, self.end)
    }
}

/// What is skipped at the start. `given` is what earlier sequencers are known to have assigned; the rest of their windows is unknown.
fn started(start: &SequencerStartup) -> SequencerStarted {
    let (epoch, base) = (start.epoch(), start.base());
    let raised = (start.max_seen.0 > start.before.0 || start.max_seen.1 > start.before.1).then(|| {
        format!(
            "a client has seen {} of {}, but the newest window is {} up to {}: the placement state was restored from an old copy; \
             continuing with higher revisions",
            start.max_seen.1, start.max_seen.0, start.before.0, start.before.1
        )
    });
    let holes = base.0 - start.given.max(start.max_seen.1).0;
    SequencerStarted { epoch, base, holes: holes.max(0).unsigned_abs(), raised }
}
