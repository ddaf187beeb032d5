//! One client's watch stream as a value: no clock, no socket, no task.
//!
//! ```text
//!  in                                        out
//!  on_message   from the client              next_response   for the client, in order
//!  on_bound     from the sequencer           take_effects    Bound, Subscribe, Unsubscribe, Resume, WaitFor, Pause
//!  on_events, history_begins   from the source
//!  reached   the progress of subscriptions
//!  notices_due   the timer of progress_notify
//! ```
//!
//! 1. Create and progress requests wait for a bound that is requested as soon as they have arrived. One bound serves all that arrived
//!    together. Requests behind them wait too, so that all are answered in order.
//! 2. A watch is subscribed after its created response is queued, so that no event overtakes the response. A watch without a start revision
//!    begins after the revision in this response. A watch that starts in the future is subscribed immediately, and events that are too
//!    early are dropped.
//! 3. Each revision is delivered once: whatever is at or below `done` is dropped.
//! 4. Progress is reported only as far as the watches have come (`progress`).
//! 5. Each revision has its own response, unless the watch is behind: while it receives history, or when many revisions are waiting for it,
//!    several share one, as in etcd. The header has the revision of the response's last event (rule F7).
//! 6. A watch whose events did not fit is resumed when the client has read enough, the longest waiting first.
//! 7. While memory is short, little may wait for the client. A watch for whose events there is none is resumed after a pause.
//! 8. A watch that cannot continue ends as compacted, whatever the reason (rule F5). etcd's grpc-proxy forwards no other end. A watch
//!    that cannot begin is rejected with a reason.

mod outbox;
mod progress;
#[cfg(test)]
mod tests;

use std::collections::{HashMap, VecDeque};
use std::mem;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use braid_common::budget::MemoryBudget;
use braid_insight::load::RequestUsage;
use braid_proto::etcd::etcdserverpb::watch_create_request::FilterType;
use braid_proto::etcd::etcdserverpb::watch_request::RequestUnion;
use braid_proto::etcd::etcdserverpb::{WatchCreateRequest, WatchRequest};
use braid_proto::key::KeyRange;
use braid_proto::pb::ClientBound;
use braid_proto::{error, limits_reached};
use braid_store_client::read_revision::ReadBound;
use braid_world::backoff::Backoff;
use braid_world::sabotage;
use rustc_hash::FxHashMap;

use super::batch::{EventBatch, EventFilter};
use super::wire::WatchWireResponse;
use super::{SubscriptionId, SubscriptionSpec, WatchShortage};
use crate::auth::watch_authorizer::WatchAuthorizer;
use crate::in_flight::{ClientInFlight, ClientPermit};
use outbox::{PILE, REVISIONS_MAX, WatchDelivery, WatchOutbox};
use progress::{ProgressReportState, SessionProgress};

/// The watch id in reports and refusals.
const NO_WATCH: i64 = -1;
/// The reason for rejecting a watch on an empty range.
const EMPTY_RANGE: &str = "mvcc: watcher range is empty";
/// The reason for rejecting a watch whose id is in use.
const DUPLICATE_ID: &str = "mvcc: duplicate watch ID provided on the WatchStream";
/// The reason for rejecting a watch beyond the number that the memory allows.
const TOO_MANY: &str = "braid: not enough memory for another watch: cancel those that are no longer needed, watch prefixes instead of \
     keys, or give the server more memory";
/// The reason for ending a watch whose next revision cannot be held.
const TOO_LARGE: &str = "braid: not enough memory for the events of the next revision: list the keys in pages and watch from \
                         there, watch without prev_kv, or give the server more memory";
/// The reason for ending a watch whose regions cannot all be followed.
const TOO_WIDE: &str = "braid: not enough memory to watch all regions of this range: cancel watches that are no longer needed, let \
                        clients watch the same prefix, or give the servers more memory";
/// Pause before watches that have found no memory are resumed.
const BACKOFF: Backoff = Backoff::from_millis(50, 2_000);
/// A watch that has received events ends if its regions find no memory more often than this in a row, with pauses in between.
const REFUSALS_MAX: u8 = 8;
/// The store's revision is never lower.
const FIRST_REVISION: i64 = 1;
/// Maximum number of requests waiting for bounds. Beyond it, the client's stream is not read.
const PENDING_MAX: usize = 128;

/// Limits for what a stream may hold.
#[derive(Clone, Copy, Debug)]
pub struct SessionLimits {
    /// Responses with events waiting for the client.
    pub responses_max: usize,
    /// Bytes of events waiting for the client. The last response may exceed it.
    pub bytes_max: usize,
    /// Responses of at least this size are fragmented for clients that accept that.
    pub fragment_bytes: usize,
}

/// What a stream shares with others.
#[derive(Clone, Debug)]
pub struct SessionResources {
    /// The budget to which the stream's events are charged.
    pub budget: MemoryBudget,
    /// The stream's client connection, which the client port always provides. Without one, watches are not counted.
    pub client: Option<Arc<ClientInFlight>>,
}

/// The purpose of a [`SessionEffect::WaitFor`].
#[derive(Clone, Copy, Debug, PartialEq, Eq, Hash)]
pub enum WaitPurpose {
    /// Periodic progress notifications of single watches.
    Notices,
    /// A report on all watches.
    Report,
    /// A report on all watches, for which newer events are held back, so the wait must be short.
    HeldReport,
}

/// What a session wants to have done.
#[derive(Clone, Debug)]
pub enum SessionEffect {
    /// Take a bound from now on. The response is passed to [`WatchSession::on_bound`].
    Bound {
        /// Identifies the request.
        question: u64,
        /// Whether a watch begins after the bound.
        begins: bool,
    },
    Subscribe(SubscriptionId, SubscriptionSpec),
    Unsubscribe(SubscriptionId),
    /// The stream has room again for the events of this subscription.
    Resume(SubscriptionId),
    /// Wait until the subscriptions have reached the revision, but no longer than the purpose allows. The result is passed to
    /// [`WatchSession::reached`].
    WaitFor(WaitPurpose, i64, Vec<SubscriptionId>),
    /// Call [`WatchSession::paused`] after this time.
    Pause(Duration),
}

/// A watch. Kept small, because a proxy has a hundred thousand of them.
struct SessionWatch {
    id: i64,
    /// The requested start revision; 0 means from its creation on. Nothing below it is delivered.
    start: i64,
    /// Inclusive. Everything up to here is in the outbox.
    done: i64,
    /// Revisions up to here are history, and several may share a response.
    past: i64,
    view: EventFilter,
    fragment: bool,
    /// Whether the client wants progress notifications.
    notify: bool,
    /// Whether there were no events since the last round of notifications.
    idle: bool,
    /// Whether the watch's events did not fit into the stream's queue.
    stalled: bool,
    /// Whether the watch has accepted any revision.
    has_received: bool,
    /// How often there was no memory for its regions since it last did.
    refusals: u8,
    /// The watched range; kept only while its start may be in the future.
    ahead: Option<Box<KeyRange>>,
    _ticket: Option<Box<ClientPermit>>,
}

/// The requests of a stream that are waiting for the same bound.
struct PendingBound {
    number: u64,
    /// The waiting requests, in order of arrival.
    requests: Vec<RequestUnion>,
    /// Watches that are due for a progress notification.
    due: Vec<SubscriptionId>,
    response: Option<ReadBound>,
}

/// The watch stream of one client.
pub struct WatchSession {
    outbox: WatchOutbox,
    /// Generates unique, increasing ids for subscriptions.
    names: Arc<AtomicU64>,
    watches: FxHashMap<SubscriptionId, SessionWatch>,
    /// The watch ids in use. `None`: the watch was ended by a compaction.
    ids: HashMap<i64, Option<SubscriptionId>>,
    /// The number of watches that were ended by a compaction.
    compacted: usize,
    next_id: i64,
    /// Requests for which no bound was requested yet.
    pending: VecDeque<RequestUnion>,
    /// Pending requests for bounds, in order. A bound never serves what arrived before an earlier request for one, because it may cover
    /// writes that the client has sent since.
    pending_bounds: VecDeque<PendingBound>,
    /// Number of requests for bounds so far.
    asked: u64,
    progress: SessionProgress,
    stalled: VecDeque<SubscriptionId>,
    /// The newest revision that this stream has heard of.
    newest: i64,
    /// See [`Self::take_usage`].
    usage: RequestUsage,
    effects: Vec<SessionEffect>,
    /// `None` if the client may see everything.
    permissions: Option<WatchPermissions>,
    /// `None` if nothing is counted.
    memory: Option<SessionResources>,
    /// Whether a [`SessionEffect::Pause`] is under way.
    is_pausing: bool,
    /// How many there were since events were last accepted.
    pauses: u32,
}

/// What a client may see.
struct WatchPermissions {
    viewer: Arc<WatchAuthorizer>,
    /// The watched ranges; kept only while clients need permission.
    watched: FxHashMap<SubscriptionId, KeyRange>,
    /// What was known when all watches were last checked: the version of the rights, and whether authentication was on. These change one
    /// after the other.
    checked_version: (u64, bool),
}

impl WatchSession {
    /// A stream without watches. `names` is shared by all streams of a source.
    pub fn new(limits: SessionLimits, names: Arc<AtomicU64>) -> Self {
        Self {
            outbox: WatchOutbox::new(limits),
            names,
            watches: FxHashMap::default(),
            ids: HashMap::new(),
            compacted: 0,
            next_id: 0,
            pending: VecDeque::new(),
            pending_bounds: VecDeque::new(),
            asked: 0,
            progress: SessionProgress::default(),
            stalled: VecDeque::new(),
            newest: FIRST_REVISION,
            usage: RequestUsage::default(),
            effects: Vec::new(),
            permissions: None,
            memory: None,
            is_pausing: false,
            pauses: 0,
        }
    }

    /// Counts what the stream holds.
    pub fn within(self, memory: SessionResources) -> Self {
        Self { memory: Some(memory), ..self }
    }

    /// Restricts the stream to what the client may see.
    pub fn for_viewer(mut self, viewer: Option<Arc<WatchAuthorizer>>) -> Self {
        self.permissions = viewer.map(|viewer| {
            let judged = (viewer.version(), viewer.needs_rechecks());
            WatchPermissions { viewer, watched: FxHashMap::default(), checked_version: judged }
        });
        self
    }

    /// The subscriptions of all live watches, in no particular order.
    pub fn subscriptions(&self) -> Vec<SubscriptionId> {
        self.watches.keys().copied().collect()
    }

    /// The number of live watches.
    pub fn watches(&self) -> usize {
        self.watches.len()
    }

    /// Bytes of events waiting for the client.
    pub fn queued_bytes(&self) -> usize {
        self.outbox.bytes()
    }

    /// Takes the count of the events that were queued since the last call.
    pub fn take_usage(&mut self) -> RequestUsage {
        mem::take(&mut self.usage)
    }

    /// Whether the client's next message can be read.
    pub fn wants_messages(&self) -> bool {
        let waiting = self.pending_bounds.iter().map(|question| question.requests.len()).sum::<usize>();
        self.pending.len() + waiting < PENDING_MAX && self.outbox.room() > 0
    }

    /// Processes a message from the client. `heard` is the newest revision that the process has heard of.
    pub fn on_message(&mut self, message: WatchRequest, heard: i64) {
        self.newest = self.newest.max(heard);
        let Some(request) = message.request_union else { return };
        self.pending.push_back(request);
        self.handle_boundless();
    }

    /// Processes the response to a [`SessionEffect::Bound`].
    pub fn on_bound(&mut self, question: u64, bound: ReadBound) {
        self.newest = self.newest.max(bound.revision);
        if let Some(asked) = self.pending_bounds.iter_mut().find(|asked| asked.number == question) {
            asked.response = Some(bound);
        }
        while let Some(bound) = self.pending_bounds.front().and_then(|question| question.response) {
            if let Some(question) = self.pending_bounds.pop_front() {
                self.answer(question, bound);
            }
        }
        self.handle_boundless();
    }

    fn answer(&mut self, question: PendingBound, bound: ReadBound) {
        for request in question.requests {
            match request {
                RequestUnion::CreateRequest(request) => self.create(request, bound),
                RequestUnion::CancelRequest(request) => self.cancel(request.watch_id),
                RequestUnion::ProgressRequest(_) => self.request_report(bound.revision),
            }
        }
        if question.due.is_empty() {
            return;
        }
        let mut due = question.due;
        due.retain(|id| self.has_begun(*id, bound.revision));
        self.progress.notices = !due.is_empty();
        if self.progress.notices {
            self.effects.push(SessionEffect::WaitFor(WaitPurpose::Notices, bound.revision, due));
        }
    }

    /// Accepts what the source offers of `batch` from index `from` on. Returns the index of the first moment that does not fit.
    pub fn on_events(&mut self, subscription: SubscriptionId, batch: &EventBatch, from: usize) -> usize {
        self.recheck_permissions();
        let Some(watch) = self.watches.get_mut(&subscription) else { return batch.len() };
        if let Some(SessionResources { budget, .. }) = &self.memory {
            self.outbox.is_tight = budget.is_tight();
            batch.prepare(watch.view, budget);
        }
        let mut at = from;
        while at < batch.len() {
            let revision = batch.revision(at);
            if revision <= watch.done || revision < watch.start {
                watch.done = revision.max(watch.done);
                at += 1;
                continue;
            }
            let run = match self.progress.report {
                ProgressReportState::None => watch.run(batch, at, self.outbox.joined_bytes_max()),
                // One revision at a time, because each may have to wait for the report.
                _ => 1,
            };
            let (events, last) = (batch.encoded(watch.view, at..at + run), batch.revision(at + run - 1));
            // Revisions whose events are all filtered out need no room. A watch that waited for room because of them would wait for a
            // response that never comes.
            if events.events > 0 && self.outbox.room() == 0 {
                self.stall(subscription);
                return at;
            }
            let bytes = self.outbox.bytes() + events.bytes.len();
            if events.events > 0 && self.memory.as_ref().is_some_and(|memory| !memory.budget.allows(bytes)) {
                self.lacks_memory(subscription, WatchShortage::Events);
                return at;
            }
            self.pauses = 0;
            watch.done = last;
            watch.ahead = None;
            (watch.idle, watch.has_received, watch.refusals) = (false, true, 0);
            self.newest = self.newest.max(last);
            at += run;
            if events.events > 0 {
                self.usage.requests += 1;
                self.usage.keys += events.events as u64;
                self.usage.bytes += events.bytes.len() as u64;
                sabotage!(F7, let last = last.max(watch.past));
                self.outbox.deliver(WatchDelivery {
                    watch_id: watch.id,
                    revision: last,
                    revisions: run as u32,
                    events,
                    fragment: watch.fragment,
                    past: revision <= watch.past,
                    late: self.progress.report.leaves_out(subscription),
                });
            }
        }
        at
    }

    /// The source reports that necessary history is compacted. Returns false if there is no room to tell the client.
    pub fn history_begins(&mut self, subscription: SubscriptionId, begin: i64) -> bool {
        let Some(watch) = self.watches.get(&subscription) else { return true };
        if begin <= watch.start && watch.ahead.is_some() {
            self.subscribe_again(subscription, begin);
        } else if self.outbox.room() == 0 {
            self.stall(subscription);
            return false;
        } else {
            self.compacted(subscription, begin);
        }
        true
    }

    /// There is no memory for a watch. It is resumed after a pause, unless waiting would not help.
    pub fn lacks_memory(&mut self, subscription: SubscriptionId, shortage: WatchShortage) {
        let Some(watch) = self.watches.get_mut(&subscription) else { return };
        if shortage == WatchShortage::Regions {
            watch.refusals += 1;
            if !watch.has_received || watch.refusals > REFUSALS_MAX {
                // A watch that has received nothing is rejected, and clients would hide the reason behind a compaction.
                let next = watch.has_received.then_some(watch.done + 1);
                return self.end_for(subscription, TOO_WIDE, next);
            }
        }
        if let WatchShortage::Revision(revision) = shortage
            && revision > watch.done
        {
            if revision < watch.start {
                self.effects.push(SessionEffect::Unsubscribe(subscription));
                return self.subscribe_again(subscription, revision + 1);
            }
            limits_reached::reached(ClientBound::Memory);
            // A client that continues at the reported revision must not meet the same events again.
            return self.end_for(subscription, TOO_LARGE, Some(revision + 1));
        }
        self.stall(subscription);
        if !mem::replace(&mut self.is_pausing, true) {
            self.effects.push(SessionEffect::Pause(BACKOFF.after(self.pauses)));
            self.pauses += 1;
        }
    }

    /// The time of a [`SessionEffect::Pause`] is over.
    pub fn paused(&mut self) {
        self.is_pausing = false;
        self.resume();
    }

    pub fn has_effects(&self) -> bool {
        !self.effects.is_empty()
    }

    /// There is no room for a watch's events. The next ones it receives are history.
    fn stall(&mut self, subscription: SubscriptionId) {
        let Some(watch) = self.watches.get_mut(&subscription) else { return };
        watch.past = watch.past.max(self.newest);
        if !mem::replace(&mut watch.stalled, true) {
            self.stalled.push_back(subscription);
        }
    }

    /// The keys of these subscriptions have no leader, and the client wants to know that: their watches end, the others continue.
    /// They do not end as compacted, because they can be resumed, and grpc-proxy requires no leader for its clients' watches.
    pub fn leaderless(&mut self, subscriptions: &[SubscriptionId]) {
        subscriptions.iter().for_each(|subscription| self.end_for(*subscription, error::NO_LEADER.message, None));
    }

    /// If rights have changed, ends the watches that the client may no longer see.
    pub fn recheck_permissions(&mut self) {
        let Some(WatchPermissions { viewer, watched, checked_version: judged }) = &mut self.permissions else { return };
        let known = (viewer.version(), viewer.needs_rechecks());
        if mem::replace(judged, known) == known {
            return;
        }
        let may = |id: &SubscriptionId| viewer.may_continue(watched.get(id));
        let mut over: Vec<_> = self
            .watches
            .iter()
            .filter_map(|(id, watch)| Some((*id, may(id).err()?, watch.start.max(watch.done + 1))))
            .collect();
        over.sort_unstable();
        over.into_iter().for_each(|(subscription, why, next)| self.end_for(subscription, why, Some(next)));
    }

    /// Ends a watch and frees its id. With `compacted`, the client is told that its history starts there.
    fn end_for(&mut self, subscription: SubscriptionId, cancel_reason: &'static str, compacted: Option<i64>) {
        let Some(watch) = self.leave(subscription) else { return };
        self.ids.remove(&watch.id);
        self.effects.push(SessionEffect::Unsubscribe(subscription));
        let end = WatchWireResponse { watch_id: watch.id, canceled: true, cancel_reason, ..Default::default() };
        self.outbox.push_control(match compacted {
            Some(compact_revision) => WatchWireResponse { compact_revision, ..end },
            None => WatchWireResponse { revision: watch.done, ..end },
        });
    }

    fn forget(&mut self, subscription: SubscriptionId) -> Option<SessionWatch> {
        if let Some(permissions) = &mut self.permissions {
            permissions.watched.remove(&subscription);
        }
        self.watches.remove(&subscription)
    }

    /// Removes a watch whose client is about to be told that it has ended. A report that is sent before that must not claim that the watch
    /// has received everything, so it is repeated if it has not.
    fn leave(&mut self, subscription: SubscriptionId) -> Option<SessionWatch> {
        let watch = self.forget(subscription)?;
        if let ProgressReportState::Held(revision, limit) = self.progress.report
            && subscription < limit
            && watch.done < revision
        {
            self.progress.report_again = true;
            self.end_report(None);
        }
        Some(watch)
    }

    pub fn next_response(&mut self) -> Option<WatchWireResponse> {
        let response = self.outbox.next()?;
        if !self.stalled.is_empty() && self.outbox.has_drained() {
            self.resume();
        }
        Some(response)
    }

    /// The orders to carry out, in this order.
    pub fn take_effects(&mut self) -> Vec<SessionEffect> {
        if !self.pending.is_empty() || !self.progress.due.is_empty() {
            self.asked += 1;
            let (number, requests) = (self.asked, Vec::from(mem::take(&mut self.pending)));
            self.progress.notices |= !self.progress.due.is_empty();
            let begins = requests.iter().any(is_from_now);
            self.pending_bounds.push_back(PendingBound {
                number,
                requests,
                due: mem::take(&mut self.progress.due),
                response: None,
            });
            self.effects.push(SessionEffect::Bound { question: number, begins });
        }
        mem::take(&mut self.effects)
    }

    /// Ends the stream. Returns the live subscriptions.
    pub fn end(&mut self) -> Vec<SubscriptionId> {
        self.effects.clear();
        self.pending.clear();
        self.pending_bounds.clear();
        self.watches.drain().map(|(subscription, _)| subscription).collect()
    }

    /// Handles requests that need no bound, up to the first one that does.
    fn handle_boundless(&mut self) {
        if self.pending_bounds.iter().any(|question| !question.requests.is_empty()) {
            return;
        }
        while let Some(request) = self.pending.front() {
            match request {
                RequestUnion::CancelRequest(request) => {
                    let id = request.watch_id;
                    self.cancel(id);
                }
                RequestUnion::ProgressRequest(_) if self.watches.is_empty() || self.compacted > 0 => {}
                RequestUnion::ProgressRequest(_) | RequestUnion::CreateRequest(_) => return,
            }
            self.pending.pop_front();
        }
    }

    fn create(&mut self, request: WatchCreateRequest, bound: ReadBound) {
        let range = range_of(&request);
        let id = match self.choose_id(&request, &range) {
            Ok(id) => id,
            Err(reason) => return self.reject(reason, bound.revision),
        };
        let user = self.permissions.as_ref().and_then(|permissions| permissions.viewer.name());
        let bytes = range.start.len() + range.end.len();
        let begin = |memory: &SessionResources| Some(memory.client.as_ref()?.begin_watch(bytes, user.as_deref()));
        let ticket = self.memory.as_ref().and_then(begin);
        if let Some(None) = ticket {
            return self.reject(TOO_MANY, bound.revision);
        }
        let from_now = request.start_revision == 0;
        let next = bound.revision + 1;
        let start = if from_now { next } else { request.start_revision.min(next) };
        // As in etcd, this is the newest revision, not the one where the watch begins.
        let revision = bound.revision.max(FIRST_REVISION);
        self.outbox.push_control(WatchWireResponse { watch_id: id, revision, created: true, ..Default::default() });
        if start < bound.compacted {
            return self.end_by_compaction(id, bound.compacted);
        }
        let has_filter = |filter: FilterType| request.filters.contains(&(filter as i32));
        let watch = SessionWatch {
            id,
            start: request.start_revision,
            done: start - 1,
            past: bound.revision,
            view: EventFilter {
                no_put: has_filter(FilterType::Noput),
                no_delete: has_filter(FilterType::Nodelete),
                prev_kv: request.prev_kv,
            },
            fragment: request.fragment,
            notify: request.progress_notify,
            idle: true,
            stalled: false,
            has_received: false,
            refusals: 0,
            ahead: (request.start_revision > next).then(|| Box::new(range.clone())),
            _ticket: ticket.flatten().map(Box::new),
        };
        self.subscribe(watch, SubscriptionSpec { range, start, prev_kv: request.prev_kv });
    }

    fn choose_id(&mut self, request: &WatchCreateRequest, range: &KeyRange) -> Result<i64, &'static str> {
        if request.start_revision < 0 {
            return Err(error::COMPACTED.message);
        }
        if let Some(permissions) = &self.permissions {
            permissions.viewer.may_begin(range)?;
        }
        if range.is_empty() {
            return Err(EMPTY_RANGE);
        }
        match request.watch_id {
            0 => {
                while self.ids.contains_key(&self.next_id) {
                    self.next_id += 1;
                }
                self.next_id += 1;
                Ok(self.next_id - 1)
            }
            id if self.ids.contains_key(&id) => Err(DUPLICATE_ID),
            id => Ok(id),
        }
    }

    fn reject(&mut self, cancel_reason: &'static str, revision: i64) {
        let response = WatchWireResponse {
            watch_id: NO_WATCH,
            revision,
            created: true,
            canceled: true,
            cancel_reason,
            ..Default::default()
        };
        self.outbox.push_control(response);
    }

    fn subscribe(&mut self, watch: SessionWatch, wanted: SubscriptionSpec) {
        let subscription = SubscriptionId(self.names.fetch_add(1, Ordering::Relaxed));
        self.ids.insert(watch.id, Some(subscription));
        self.watches.insert(subscription, watch);
        if let Some(permissions) = self.permissions.as_mut().filter(|permissions| permissions.viewer.needs_rechecks()) {
            permissions.watched.insert(subscription, wanted.range.clone());
        }
        self.effects.push(SessionEffect::Subscribe(subscription, wanted));
    }

    /// A watch that starts in the future does not need the history before `begin`. It is subscribed again from there.
    fn subscribe_again(&mut self, subscription: SubscriptionId, begin: i64) {
        let Some(watch) = self.forget(subscription) else { return };
        let range = watch.ahead.as_deref().cloned().unwrap_or_default();
        let wanted = SubscriptionSpec { range, start: begin.max(watch.done + 1), prev_kv: watch.view.prev_kv };
        self.subscribe(watch, wanted);
    }

    fn cancel(&mut self, id: i64) {
        let Some(subscription) = self.ids.remove(&id) else { return };
        match subscription {
            Some(subscription) => {
                self.leave(subscription);
                self.effects.push(SessionEffect::Unsubscribe(subscription));
            }
            None => self.compacted -= 1,
        }
        self.outbox.push_control(WatchWireResponse {
            watch_id: id,
            revision: self.newest,
            canceled: true,
            ..Default::default()
        });
    }

    fn compacted(&mut self, subscription: SubscriptionId, begin: i64) {
        let Some(watch) = self.forget(subscription) else { return };
        if !self.progress.report.leaves_out(subscription) {
            // It has not received what a report would claim.
            self.end_report(None);
        }
        self.end_by_compaction(watch.id, begin);
    }

    /// Tells the client that a watch has ended, because history starts at `begin`. Its id stays in use until the client cancels it.
    fn end_by_compaction(&mut self, watch_id: i64, begin: i64) {
        self.ids.insert(watch_id, None);
        self.compacted += 1;
        self.outbox.push_control(WatchWireResponse {
            watch_id,
            canceled: true,
            compact_revision: begin,
            ..Default::default()
        });
    }

    /// Whether a watch is live and the store has reached its start.
    fn has_begun(&self, subscription: SubscriptionId, revision: i64) -> bool {
        self.watches.get(&subscription).is_some_and(|watch| watch.start <= revision)
    }

    fn resume(&mut self) {
        let mut room = self.outbox.room();
        while room > 0
            && let Some(subscription) = self.stalled.pop_front()
        {
            if let Some(watch) = self.watches.get_mut(&subscription)
                && mem::take(&mut watch.stalled)
            {
                self.effects.push(SessionEffect::Resume(subscription));
                room -= 1;
            }
        }
    }
}

impl SessionWatch {
    /// How many moments of `batch`, from index `at` on, go into one response: of history as many as fit, and of new events several only if
    /// they have piled up.
    fn run(&self, batch: &EventBatch, at: usize, bytes_max: usize) -> usize {
        let together = match batch.len() - at {
            rest if rest >= PILE => rest,
            _ => batch.position(self.past.saturating_add(1)).saturating_sub(at),
        };
        match together {
            0 | 1 => 1,
            together => batch.fitting(self.view, at, bytes_max).min(together).min(REVISIONS_MAX as usize),
        }
    }
}

/// Whether a request is for a watch without a start revision.
fn is_from_now(request: &RequestUnion) -> bool {
    matches!(request, RequestUnion::CreateRequest(request) if request.start_revision == 0)
}

/// Converts the range of a request, including the empty key and an open end.
fn range_of(request: &WatchCreateRequest) -> KeyRange {
    let key: &[u8] = if request.key.is_empty() { &[0] } else { &request.key };
    KeyRange::user(key, &request.range_end)
}
