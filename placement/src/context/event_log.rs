//! What every member remembers of the cluster's recent past: its events, and how far replicas have been compared.
//!
//! The leader writes the event log ([`crate::diagnostics::event_recorder`], [`crate::regions::replica_check`]), and copies it to the other
//! members. So the log lasts as long as one member runs. It is not in the group's log: it must not delay the sequencer's windows.

use std::collections::BTreeMap;

use braid_insight::events::EventLog;
use braid_proto::id::{StoreId, Term};
use braid_proto::pb::cluster_event::Kind;
use braid_proto::pb::{CheckProgress, ClusterEvent, EventLogCopy, ProxyHeartbeatRequest};
use braid_world::world;
use parking_lot::Mutex;
use tokio::sync::Notify;

pub mod admin_changes;

/// Differences between replicas that are remembered. Further ones are logged, and count as skipped, so that another pass follows soon.
pub const DIFFERENCES_MAX: usize = 100;
/// See [`ClusterEventLog::record_once`].
const REPEATS_WITHIN_MS: u64 = 30_000;

/// The locks of the event log are taken after all others.
#[derive(Debug, Default)]
pub struct ClusterEventLog {
    log: Mutex<EventLog>,
    check: Mutex<CheckProgress>,
    /// An event was recorded.
    pub recorded: Notify,
}

/// An event of the leader of `term` that happens now.
pub fn event(term: Term, kind: Kind) -> ClusterEvent {
    let is_warning = matches!(
        kind,
        Kind::StoreSilent | Kind::StoreDown | Kind::ReplicasDiffer | Kind::Recovery | Kind::ChangesDropped
    );
    ClusterEvent { kind: kind.into(), at_ms: world::unix_ms(), term: term.0, is_warning, ..Default::default() }
}

pub fn store_event(term: Term, kind: Kind, store: StoreId) -> ClusterEvent {
    ClusterEvent { store_id: store.0, ..event(term, kind) }
}

impl ClusterEventLog {
    /// Adds an event. `text` must not take a lock.
    pub fn record(&self, event: ClusterEvent, text: impl FnOnce() -> String) {
        self.log.lock().record(event, text);
        self.recorded.notify_one();
    }

    /// Adds an event that may be reported repeatedly, unless it was added a moment ago. Returns whether it is new.
    pub fn record_once(&self, event: ClusterEvent, text: String) -> bool {
        let is_same = |known: &ClusterEvent| known.at_ms + REPEATS_WITHIN_MS > event.at_ms && known.text == text;
        let is_known = self.log.lock().of_kind(event.kind()).any(is_same);
        if !is_known {
            self.record(event, || text);
        }
        !is_known
    }

    pub fn record_backup(&self, term: Term, beat: &ProxyHeartbeatRequest) {
        if beat.backup_revision > 0 {
            let text = format!("a backup of revision {} started through {}", beat.backup_revision, beat.name);
            self.record_once(event(term, Kind::Backup), text);
        }
    }

    /// The events from `since_ms` on, oldest first.
    pub fn events(&self, since_ms: u64) -> Vec<ClusterEvent> {
        let mut events = self.log.lock().changed_after(0);
        events.retain(|event| event.at_ms >= since_ms);
        events
    }

    pub fn last(&self, kind: Kind) -> Option<ClusterEvent> {
        self.log.lock().of_kind(kind).next().cloned()
    }

    /// The events of a kind, newest first.
    pub fn of_kind(&self, kind: Kind) -> Vec<ClusterEvent> {
        self.log.lock().of_kind(kind).cloned().collect()
    }

    /// The newest event of each separate proxy, by member id.
    pub fn proxy_events(&self) -> BTreeMap<u64, ClusterEvent> {
        let log = self.log.lock();
        let mut events: Vec<&ClusterEvent> =
            log.of_kind(Kind::ProxyStopped).chain(log.of_kind(Kind::ProxyBack)).collect();
        events.sort_by_key(|event| (event.term, event.number));
        let mut newest = BTreeMap::new();
        newest.extend(events.into_iter().map(|event| (event.member_id, event.clone())));
        newest
    }

    /// How far replicas have been compared.
    pub fn check(&self) -> CheckProgress {
        self.check.lock().clone()
    }

    /// Changes how far replicas have been compared, as the leader of `term`.
    pub fn change_check<T>(&self, term: Term, change: impl FnOnce(&mut CheckProgress) -> T) -> T {
        let mut check = self.check.lock();
        check.term = term.0;
        check.version += 1;
        change(&mut check)
    }

    /// Takes what is newer in another member's copy, and returns the answer to it.
    pub fn merge(&self, copy: EventLogCopy) -> EventLogCopy {
        self.log.lock().merge(copy.events);
        if let Some(theirs) = copy.check {
            let mut ours = self.check.lock();
            if (theirs.term, theirs.version) > (ours.term, ours.version) {
                *ours = theirs;
            }
        }
        if copy.wants_all { self.copy_after(0) } else { EventLogCopy::default() }
    }

    /// The versions of the events and of the check.
    pub fn versions(&self) -> (u64, u64) {
        let events = self.log.lock().version();
        (events, self.check.lock().version)
    }

    /// What a member lacks that has the events up to `version`.
    pub fn copy_after(&self, version: u64) -> EventLogCopy {
        let events = self.log.lock().changed_after(version);
        EventLogCopy { events, check: Some(self.check()), ..Default::default() }
    }
}
