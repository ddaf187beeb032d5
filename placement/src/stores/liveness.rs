//! Which stores and proxies are alive, as far as placement's leader knows. Kept in memory for one term.

use std::collections::BTreeMap;
use std::time::Duration;

use braid_planner::StoreAvailability;
use braid_proto::id::{RegionId, StoreId};
use braid_proto::pb::{
    CertificateStatus, ClientBound, FailingTask, ProxyHeartbeatRequest, ProxyMember, StoreHeartbeatRequest, StoreLink,
    StorePace, StoreStats, StoreTime, StoreTimes,
};
use braid_world::world;
use tokio::time::Instant;

mod earlier_leaders;
mod incarnations;

pub use incarnations::{IncarnationVerdict, StoreStart};

use earlier_leaders::EarlierLeaders;

use incarnations::IncarnationTracker;

/// A store that has been unresponsive for this long counts as disconnected: several heartbeats.
pub const DISCONNECTED: Duration = Duration::from_secs(5);
/// A store that has been unresponsive for this long counts as down.
pub const DOWN: Duration = Duration::from_secs(60);
/// How long balancing leaves a restarted store alone, while its replicas catch up and proxies reconnect.
const WARM_UP: Duration = Duration::from_secs(5);
/// A proxy that has been unresponsive for this long counts as down. It stays in the clients' member list.
pub const PROXY_DOWN: Duration = Duration::from_secs(10);
/// A proxy that has sent no heartbeat for this long has missed two.
const PROXY_SILENT: Duration = Duration::from_millis(2_250);
/// How many proxies are remembered. A proxy may have a new id after each restart.
pub const PROXIES_MAX: usize = 10_000;
/// A leader that runs looks at its reports every second. Any time beyond this between two looks is a pause of its own.
const IDLE_MAX: Duration = Duration::from_millis(1_500);

/// The result of a store's heartbeat.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum HeartbeatOutcome {
    /// The regions that the store leads are known.
    Known,
    /// The next heartbeat must contain all regions that the store leads.
    WantFull,
}

#[derive(Debug, Default)]
struct LastStoreHeartbeat {
    /// The first contact in this leader's term.
    first: Option<Instant>,
    at: Option<Instant>,
    /// The value of [`LivenessTracker::paused`] at that contact.
    paused: Duration,
    stats: Option<StoreStats>,
    /// The start that sent the last heartbeat.
    start: StoreStart,
    /// The first heartbeat of that start, if it seems to be a restart.
    restarted_at: Option<Instant>,
    has_full_report: bool,
    dropped_below: i64,
    broken_invariants: u64,
    recent_crashes: u32,
    failing_tasks: Vec<FailingTask>,
    certificate: Option<CertificateStatus>,
    links: Vec<StoreLink>,
    pace: StorePace,
    kernel: u64,
}

/// The last report of a proxy.
#[derive(Clone, Debug)]
pub struct LastProxyHeartbeat {
    /// Its id and addresses, as clients see them.
    pub member: ProxyMember,
    /// How many broken invariants its process has found.
    pub broken_invariants: u64,
    /// Of its process's certificates, the one that ends first.
    pub certificate: Option<CertificateStatus>,
    /// The region that delays its clients' watches, invalid if unknown, and for how long.
    pub held_back: Option<(RegionId, Duration)>,
    /// Limits that have recently made it reject clients.
    pub bounds_reached: Vec<ClientBound>,
    /// The client that has too many watches or idle streams; empty if unknown.
    pub leaking_client: String,
    /// The client with the most unsent responses while memory was short; empty if there is none.
    pub slowest_reader: String,
    /// Whether its process has recently dropped audit records.
    pub drops_audit_records: bool,
    /// Whether a backup is being restored through it.
    pub restoring: bool,
    /// Stores that do not answer its requests.
    pub unanswering: Vec<StoreId>,
    /// For how long the proxy has been unable to load users and roles; `None`: it has them.
    pub lacks_users_for: Option<Duration>,
    /// The proxy's `--max-txn-ops` and `--max-request-bytes`; 0: unknown.
    pub txn_ops_max: u64,
    pub request_bytes_max: u64,
    /// The proxy's `--client-cert-auth`; `None`: unknown, or its clients use no TLS.
    pub client_cert_auth: Option<bool>,
    /// This was its last report: it was told to stop.
    has_stopped: bool,
    at: Instant,
}

/// The last reports of stores and proxies.
#[derive(Debug)]
pub struct LivenessTracker {
    /// When this leader started to receive reports. A silence is counted from here at the earliest.
    since: Instant,
    /// When this leader was last seen running.
    ran_at: Instant,
    /// For how long it has been paused in all.
    paused: Duration,
    /// The end of its last pause in which stores could have seemed disconnected, or `since`.
    resumed_at: Instant,
    stores: BTreeMap<StoreId, LastStoreHeartbeat>,
    starts: BTreeMap<StoreId, IncarnationTracker>,
    /// What earlier leaders have reported.
    before: EarlierLeaders,
    proxies: BTreeMap<u64, LastProxyHeartbeat>,
    /// The last sign of a restore, or `since`.
    restore_heard: Instant,
}

impl LivenessTracker {
    /// A leader that starts to receive reports.
    pub fn new(now: Instant) -> Self {
        let (stores, starts, proxies) = (BTreeMap::new(), BTreeMap::new(), BTreeMap::new());
        let before = EarlierLeaders::default();
        Self {
            since: now,
            ran_at: now,
            paused: Duration::ZERO,
            resumed_at: now,
            stores,
            starts,
            before,
            proxies,
            restore_heard: now,
        }
    }

    /// Notes that this leader runs. While its process was paused it could not receive reports, so that time is nobody's silence (rule K3).
    /// Earlier silence still counts: otherwise a leader that stalls often would never find a store down.
    pub fn note_running(&mut self, now: Instant) {
        let gap = now.saturating_duration_since(std::mem::replace(&mut self.ran_at, now));
        let Some(pause) = gap.checked_sub(IDLE_MAX) else { return };
        self.paused += pause;
        for at in self.proxies.values_mut().map(|heard| &mut heard.at).chain([&mut self.restore_heard]) {
            *at = now.min(*at + pause);
        }
        if gap > DISCONNECTED {
            self.resumed_at = now;
        }
    }

    /// How long this leader has run without a long pause.
    pub fn running_for(&self, now: Instant) -> Duration {
        now.saturating_duration_since(self.resumed_at)
    }

    pub fn store_joined(&mut self, id: StoreId, now: Instant) {
        let heard = self.stores.entry(id).or_default();
        heard.first.get_or_insert(now);
        (heard.at, heard.paused) = (Some(now), self.paused);
    }

    /// Forgets the size of a store until it reports it again, because another store has replaced it.
    pub fn forget_size(&mut self, id: StoreId) {
        if let Some(heard) = self.stores.get_mut(&id) {
            heard.stats = None;
        }
    }

    /// Whether the process that sent this heartbeat is the one that speaks for the store. Its contents count only then.
    pub fn check_incarnation(&mut self, beat: &StoreHeartbeatRequest, now: Instant) -> IncarnationVerdict {
        self.starts.entry(StoreId(beat.store_id)).or_default().check_heartbeat(start(beat), now, self.since)
    }

    /// Whether the process `life` is the only one that speaks for a store. `None`: not known yet, but within seconds.
    pub fn is_sole_process(&self, store: StoreId, life: u64, now: Instant) -> Option<bool> {
        match self.starts.get(&store) {
            Some(starts) => starts.is_sole_process(life, now),
            // Any other process would have been heard by now.
            None => (now.saturating_duration_since(self.since) > incarnations::GOES_ON).then_some(true),
        }
    }

    /// A heartbeat from the process that speaks for its store.
    pub fn on_store_heartbeat(&mut self, beat: &StoreHeartbeatRequest, now: Instant) -> HeartbeatOutcome {
        if let Some(word) = beat.times.as_ref().filter(|_| EarlierLeaders::accepts_reports(self.since, now)) {
            self.before.on_report(word, now);
        }
        let heard = self.stores.entry(StoreId(beat.store_id)).or_default();
        let same_life = start(beat) == heard.start;
        // A new leader has not heard the previous start, but a restarted store has replicas and leads none.
        let is_restart = heard.start != StoreStart::default()
            || beat.stats.is_some_and(|stats| stats.regions > 0 && stats.leaders == 0);
        let said_all = beat.full || (same_life && heard.has_full_report);
        *heard = LastStoreHeartbeat {
            first: heard.first.or(Some(now)),
            at: Some(now),
            paused: self.paused,
            stats: beat.stats,
            start: start(beat),
            restarted_at: if same_life { heard.restarted_at } else { is_restart.then_some(now) },
            has_full_report: said_all,
            dropped_below: beat.dropped_below,
            recent_crashes: beat.recent_crashes,
            failing_tasks: beat.failing_tasks.clone(),
            broken_invariants: beat.broken_invariants,
            certificate: beat.certificate.clone(),
            links: beat.links.clone(),
            pace: beat.pace.unwrap_or_default(),
            kernel: beat.kernel,
        };
        if said_all { HeartbeatOutcome::Known } else { HeartbeatOutcome::WantFull }
    }

    /// Of the certificates of a store's process, the one that ends first.
    pub fn certificate(&self, store: StoreId) -> Option<CertificateStatus> {
        self.stores.get(&store).and_then(|heard| heard.certificate.clone())
    }

    /// The size and space that a store last reported.
    pub fn stats(&self, store: StoreId) -> Option<StoreStats> {
        self.stores.get(&store).and_then(|heard| heard.stats)
    }

    /// Whether `store` has reported that it has no history below `revision` on its disk.
    pub fn has_dropped(&self, store: StoreId, revision: i64) -> bool {
        self.stores.get(&store).is_some_and(|heard| heard.dropped_below >= revision)
    }

    /// Whether a store has reported all regions that it leads.
    pub fn has_full_report(&self, store: StoreId) -> bool {
        self.stores.get(&store).is_some_and(|heard| heard.has_full_report)
    }

    /// Whether a store's report of all its regions is still awaited. Other stores lead the regions of one that is no longer up.
    pub fn is_awaited(&self, store: StoreId, now: Instant) -> bool {
        !self.has_full_report(store) && self.is_up(store, now)
    }

    /// Whether a store has sent a heartbeat in this leader's term.
    pub fn has_sent_heartbeat(&self, store: StoreId) -> bool {
        self.stores.get(&store).is_some_and(|heard| heard.start.incarnation != 0)
    }

    /// Whether a store is sending heartbeats.
    pub fn is_heartbeating(&self, store: StoreId, now: Instant) -> bool {
        self.has_sent_heartbeat(store) && self.is_up(store, now)
    }

    /// Whether a store may have just restarted.
    pub fn is_warming_up(&self, store: StoreId, now: Instant) -> bool {
        let restarted_at = self.stores.get(&store).and_then(|heard| heard.restarted_at);
        restarted_at.is_some_and(|at| now.saturating_duration_since(at) < WARM_UP)
    }

    /// How long ago the first contact with a store was in this leader's term.
    pub fn known_for(&self, store: StoreId, now: Instant) -> Duration {
        let first = self.stores.get(&store).and_then(|heard| heard.first);
        first.map_or(Duration::ZERO, |first| now.saturating_duration_since(first))
    }

    /// The same, also counting the terms of earlier leaders, as far as they have reported it.
    pub fn known_across_terms(&self, store: StoreId, now: Instant) -> Duration {
        match self.known_for(store, now) {
            Duration::ZERO => Duration::ZERO,
            own => own.max(self.before.known_for(store, now).unwrap_or_default()),
        }
    }

    /// When the last contact with a store was in this leader's term.
    pub fn last_seen_at(&self, store: StoreId) -> Option<Instant> {
        self.stores.get(&store).and_then(|heard| heard.at)
    }

    /// How long a store has been unresponsive, as far as this leader knows.
    pub fn unresponsive_for(&self, store: StoreId, now: Instant) -> Duration {
        let heard = self.stores.get(&store).and_then(|heard| Some((heard.at?, heard.paused)));
        let (at, paused_before) = heard.unwrap_or((self.since, Duration::ZERO));
        now.saturating_duration_since(at + self.paused.saturating_sub(paused_before))
    }

    /// The same, also counting the terms of earlier leaders. Their reports count only once the store is down according to this leader's own
    /// observation: it may have come back while there was no leader.
    pub fn unresponsive_across_terms(&self, store: StoreId, now: Instant) -> Duration {
        let own = self.unresponsive_for(store, now);
        match self.before.unresponsive_for(store, now) {
            Some(before) if self.is_down(store, now) && self.last_seen_at(store).is_none() => own.max(before),
            _ => own,
        }
    }

    /// What the next leader needs to know about `stores`. Each item says whether another store has the same name. `None`: this leader has
    /// not received reports for long enough.
    pub fn times(&self, stores: impl Iterator<Item = (StoreId, bool)>, now: Instant) -> Option<StoreTimes> {
        let time = |(id, shares_name): (StoreId, bool)| {
            let silent = Some(self.unresponsive_for(id, now)).filter(|silence| *silence > DISCONNECTED);
            // If it was unresponsive before this leader started, its silence is longer.
            let before = self.before.unresponsive_for(id, now).filter(|_| self.last_seen_at(id).is_none());
            let silent = silent.map_or(Duration::ZERO, |own| own.max(before.unwrap_or_default()));
            let lived = if shares_name { self.known_across_terms(id, now) } else { Duration::ZERO };
            let (silent_ms, lived_ms) = (silent.as_millis() as u64, lived.as_millis() as u64);
            (silent_ms + lived_ms > 0).then_some(StoreTime { store_id: id.0, silent_ms, lived_ms })
        };
        (!EarlierLeaders::accepts_reports(self.since, now))
            .then(|| StoreTimes { stores: stores.filter_map(time).collect(), ..StoreTimes::default() })
    }

    /// Whether a store has been unresponsive for a few heartbeats at most. That includes one that a new leader has not heard yet, unlike
    /// [`Self::is_heartbeating`].
    pub fn is_up(&self, store: StoreId, now: Instant) -> bool {
        self.unresponsive_for(store, now) <= DISCONNECTED
    }

    /// Whether a store has been unresponsive for long. A simulation shortens that time so much that a store can be both up and down.
    pub fn is_down(&self, store: StoreId, now: Instant) -> bool {
        self.unresponsive_for(store, now) > world::span(DOWN)
    }

    /// The state of a store, as shown to administrators.
    pub fn state(&self, store: StoreId, now: Instant) -> &'static str {
        match (self.is_up(store, now), self.is_down(store, now)) {
            (true, _) => "up",
            (false, false) => "disconnected",
            (false, true) => "down",
        }
    }

    /// The state of a store for the planner, whose clock shows `now_ms`. Stricter than [`Self::state`]: a store that has not sent a
    /// heartbeat to this leader yet gets nothing to do.
    pub fn planner_state(&self, store: StoreId, removed: bool, now: Instant, now_ms: u64) -> StoreAvailability {
        let since_ms = now_ms.saturating_sub(self.unresponsive_across_terms(store, now).as_millis() as u64);
        match (self.is_heartbeating(store, now), self.is_down(store, now)) {
            (true, _) => StoreAvailability::Up,
            _ if removed => StoreAvailability::Removed,
            (false, false) => StoreAvailability::Disconnected { since_ms },
            (false, true) => StoreAvailability::Down { since_ms },
        }
    }

    /// How many broken invariants the process of a store has found.
    pub fn broken_invariants(&self, store: StoreId) -> u64 {
        self.stores.get(&store).map_or(0, |heard| heard.broken_invariants)
    }

    /// How often the process of a store has crashed recently, as it reports itself.
    pub fn recent_crashes(&self, store: StoreId) -> u32 {
        self.stores.get(&store).map_or(0, |heard| heard.recent_crashes)
    }

    /// The background tasks that keep failing in the process of a store, as the store reports them.
    pub fn failing_tasks(&self, store: StoreId) -> &[FailingTask] {
        self.stores.get(&store).map_or(&[], |heard| &heard.failing_tasks)
    }

    /// Stores that a store should be in contact with but is not, as it reports itself.
    pub fn links(&self, store: StoreId) -> &[StoreLink] {
        self.stores.get(&store).map_or(&[], |heard| &heard.links)
    }

    /// How fast a store works, as it reports itself.
    pub fn pace(&self, store: StoreId) -> StorePace {
        self.stores.get(&store).map_or_else(StorePace::default, |heard| heard.pace)
    }

    /// The kernel that a store has last reported; 0: none. Only for `Gate::Since0_8`, from which on records have it.
    pub fn kernel(&self, store: StoreId) -> u64 {
        self.stores.get(&store).map_or(0, |heard| heard.kernel)
    }

    pub fn on_proxy_heartbeat(&mut self, beat: &ProxyHeartbeatRequest, now: Instant) {
        if beat.restoring {
            self.note_restore(now);
        }
        let held_back = (RegionId(beat.held_back_region), Duration::from_millis(beat.held_back_ms));
        let heard = LastProxyHeartbeat {
            member: member(beat),
            broken_invariants: beat.broken_invariants,
            certificate: beat.certificate.clone(),
            held_back: (beat.held_back_ms > 0).then_some(held_back),
            bounds_reached: beat.bounds_reached().collect(),
            leaking_client: beat.leaking_client.clone(),
            slowest_reader: beat.slowest_reader.clone(),
            drops_audit_records: beat.drops_audit_records,
            restoring: beat.restoring,
            unanswering: beat.unanswering_stores.iter().copied().map(StoreId).collect(),
            lacks_users_for: beat.lacks_users_ms.map(Duration::from_millis),
            txn_ops_max: beat.txn_ops_max,
            request_bytes_max: beat.request_bytes_max,
            client_cert_auth: beat.client_cert_auth,
            has_stopped: beat.has_stopped,
            at: now,
        };
        if self.proxies.len() >= PROXIES_MAX {
            self.proxies.retain(|_, heard| now.saturating_duration_since(heard.at) < PROXY_DOWN);
        }
        if self.proxies.len() < PROXIES_MAX || self.proxies.contains_key(&beat.member_id) {
            self.proxies.insert(beat.member_id, heard);
        }
    }

    /// Every proxy that is up, by id.
    pub fn proxies(&self, now: Instant) -> Vec<&LastProxyHeartbeat> {
        let up =
            |heard: &&LastProxyHeartbeat| !heard.has_stopped && now.saturating_duration_since(heard.at) < PROXY_DOWN;
        self.proxies.values().filter(up).collect()
    }

    /// Whether every proxy has stopped or has missed two heartbeats, so that no client can renew a lease.
    pub fn lacks_proxies(&self, now: Instant) -> bool {
        let silence = braid_proto::election_timing::plus_round_trips(PROXY_SILENT);
        let is_recent = |at: Instant| now.saturating_duration_since(at) < silence;
        !is_recent(self.since) && self.proxies.values().all(|heard| heard.has_stopped || !is_recent(heard.at))
    }

    pub fn has_proxy_stopped(&self, member_id: u64) -> bool {
        self.proxies.get(&member_id).is_some_and(|heard| heard.has_stopped)
    }

    /// Whether a proxy may be up although this leader has never heard it: the previous leader may have heard it just before.
    pub fn may_be_up_unheard(&self, member_id: u64, now: Instant) -> bool {
        !self.proxies.contains_key(&member_id) && self.proxy_unresponsive_for(member_id, now) < PROXY_DOWN
    }

    pub fn is_restoring(&self, now: Instant) -> bool {
        self.proxies(now).iter().any(|heard| heard.restoring)
    }

    pub fn note_restore(&mut self, now: Instant) {
        self.restore_heard = now;
    }

    /// Whether a restore may be under way, and its proxy has not had the time to say so.
    pub fn may_be_restoring(&self, now: Instant) -> bool {
        now.saturating_duration_since(self.restore_heard) < PROXY_DOWN
    }

    /// How long a proxy has been unresponsive, as far as this leader knows.
    pub fn proxy_unresponsive_for(&self, member_id: u64, now: Instant) -> Duration {
        now.saturating_duration_since(self.proxies.get(&member_id).map_or(self.since + self.paused, |heard| heard.at))
    }
}

fn start(beat: &StoreHeartbeatRequest) -> StoreStart {
    StoreStart { incarnation: beat.incarnation, life: beat.life }
}

/// The proxy that sent a heartbeat, as clients see it.
pub fn member(beat: &ProxyHeartbeatRequest) -> ProxyMember {
    let ProxyHeartbeatRequest { member_id, name, client_urls, peer_urls, .. } = beat.clone();
    ProxyMember { member_id, name, client_urls, peer_urls, is_learner: false }
}

#[cfg(test)]
mod tests {
    use super::*;

    const STORE: StoreId = StoreId(1);
    const INSTANT: Duration = Duration::from_millis(1);

    fn beat(incarnation: u64, full: bool) -> StoreHeartbeatRequest {
        StoreHeartbeatRequest { store_id: STORE.0, incarnation, full, ..Default::default() }
    }

    #[test]
    fn store_warms_up_after_a_restart() {
        let began = Instant::now();
        let mut liveness = LivenessTracker::new(began);
        for (seconds, incarnation, expected) in [(0, 1, false), (1, 2, true), (5, 2, true), (6, 2, false)] {
            let now = began + Duration::from_secs(seconds);
            liveness.on_store_heartbeat(&StoreHeartbeatRequest { store_id: 1, incarnation, ..Default::default() }, now);
            assert_eq!(liveness.is_warming_up(StoreId(1), now), expected, "after {seconds} s");
        }
        for (store_id, leaders) in [(2, 0), (3, 1)] {
            let stats = Some(StoreStats { regions: 4, leaders, ..StoreStats::default() });
            liveness.on_store_heartbeat(
                &StoreHeartbeatRequest { store_id, incarnation: 7, stats, ..Default::default() },
                began,
            );
            assert_eq!(liveness.is_warming_up(StoreId(store_id), began), leaders == 0);
        }
    }

    #[test]
    fn a_store_that_is_new_or_restarted_must_say_everything() {
        let now = Instant::now();
        let mut liveness = LivenessTracker::new(now);
        liveness.store_joined(STORE, now);
        assert_eq!(liveness.on_store_heartbeat(&beat(1, false), now), HeartbeatOutcome::WantFull);
        assert_eq!(liveness.on_store_heartbeat(&beat(1, false), now), HeartbeatOutcome::WantFull);
        assert_eq!(liveness.on_store_heartbeat(&beat(1, true), now), HeartbeatOutcome::Known);
        assert_eq!(liveness.on_store_heartbeat(&beat(1, false), now), HeartbeatOutcome::Known);
        assert_eq!(liveness.on_store_heartbeat(&beat(2, false), now), HeartbeatOutcome::WantFull);
        assert_eq!(liveness.on_store_heartbeat(&beat(2, true), now), HeartbeatOutcome::Known);
    }

    #[test]
    fn silence_makes_a_store_disconnected_and_then_down() {
        let now = Instant::now();
        let mut liveness = LivenessTracker::new(now);
        liveness.on_store_heartbeat(&beat(1, true), now + INSTANT);
        let silent_for = |silence| liveness.state(STORE, now + INSTANT + silence);
        assert_eq!(silent_for(DISCONNECTED), "up");
        assert_eq!(silent_for(DISCONNECTED + INSTANT), "disconnected");
        assert_eq!(silent_for(DOWN), "disconnected");
        assert_eq!(silent_for(DOWN + INSTANT), "down");
        assert!(liveness.is_up(STORE, now));
        assert!(!liveness.is_up(STORE, now + DOWN));
    }

    #[test]
    fn leader_pause_marks_no_process_unresponsive() {
        let (begun, dead) = (Instant::now(), StoreId(2));
        let at = |seconds| begun + Duration::from_secs(seconds);
        let mut liveness = LivenessTracker::new(begun);
        (1..=10).for_each(|second| liveness.note_running(at(second)));
        liveness.on_store_heartbeat(&beat(1, true), at(10));
        liveness.on_proxy_heartbeat(&ProxyHeartbeatRequest::default(), at(10));
        liveness.note_running(at(100));
        assert_eq!([STORE, dead].map(|store| liveness.state(store, at(100))), ["up", "disconnected"]);
        assert_eq!((liveness.proxies(at(100)).len(), liveness.running_for(at(100))), (1, Duration::ZERO));
        liveness.on_store_heartbeat(&beat(1, true), at(100));
        (101..=150).for_each(|second| liveness.note_running(at(second)));
        assert_eq!(liveness.unresponsive_for(STORE, at(150)), Duration::from_secs(50));
        assert_eq!(liveness.state(dead, at(150)), "down");
    }

    #[test]
    fn a_store_speaks_with_its_heartbeats_and_lives_from_its_first_word_on() {
        let now = Instant::now();
        let mut liveness = LivenessTracker::new(now);
        assert!(!liveness.is_heartbeating(STORE, now), "it counts as up, but has not sent anything");
        assert_eq!(liveness.known_for(STORE, now + DOWN), Duration::ZERO);
        liveness.store_joined(STORE, now);
        assert!(!liveness.is_heartbeating(STORE, now));
        let beat = StoreHeartbeatRequest { stats: Some(StoreStats::default()), ..beat(1, true) };
        liveness.on_store_heartbeat(&beat, now + INSTANT);
        assert!(liveness.is_heartbeating(STORE, now + INSTANT) && !liveness.is_heartbeating(STORE, now + DOWN));
        assert_eq!(liveness.known_for(STORE, now + DOWN), DOWN);
        liveness.forget_size(STORE);
        assert_eq!((liveness.stats(STORE), liveness.has_full_report(STORE)), (None, true));
    }

    #[test]
    fn a_store_that_this_leader_never_heard_counts_from_the_leaders_beginning() {
        let now = Instant::now();
        let liveness = LivenessTracker::new(now);
        assert_eq!(liveness.state(StoreId(2), now), "up");
        assert_eq!(liveness.state(StoreId(2), now + DOWN), "disconnected");
        assert_eq!(liveness.unresponsive_for(StoreId(2), now + DOWN), DOWN);
    }

    #[test]
    fn a_store_grows_no_younger_and_no_less_silent_when_another_member_leads() {
        let (dead, stand_in, teller) = (StoreId(7), StoreId(8), StoreId(1));
        let begun = Instant::now();
        let at = |seconds| begun + Duration::from_secs(seconds);
        let stores = || [(dead, true), (stand_in, true), (teller, false)].into_iter();
        let beat = |store: StoreId, times| StoreHeartbeatRequest { store_id: store.0, times, ..beat(1, true) };
        let mut word = None;
        // Each leader leads for 90 s.
        for leader in 0..10 {
            let since = leader * 90;
            let mut liveness = LivenessTracker::new(at(since));
            if leader == 0 {
                liveness.on_store_heartbeat(&beat(dead, None), at(0));
            }
            liveness.on_store_heartbeat(&beat(stand_in, None), at(since));
            liveness.on_store_heartbeat(&beat(teller, word.clone()), at(since));
            // This report is from a store that was cut off while the dead store was still up.
            let outdated = StoreTimes {
                said_ms: 5_000_000,
                stores: vec![StoreTime { store_id: teller.0, silent_ms: 9_000_000, lived_ms: 0 }],
            };
            liveness.on_store_heartbeat(&beat(stand_in, Some(outdated)), at(since + 1));
            assert_eq!(liveness.times(stores(), at(since + 5)), None, "it is still receiving earlier reports");
            let soon = at(since + 60);
            assert_eq!(
                liveness.unresponsive_across_terms(dead, soon),
                Duration::from_secs(60),
                "it may have come back before"
            );
            assert_eq!(liveness.known_across_terms(stand_in, soon), Duration::from_secs(since + 60));
            let end = at(since + 90);
            assert_eq!(liveness.unresponsive_across_terms(dead, end), Duration::from_secs(since + 90));
            assert_eq!(liveness.unresponsive_across_terms(teller, end), Duration::from_secs(90));
            word = liveness.times(stores(), end);
            assert_eq!(word.as_ref().map(|word| word.stores.len()), Some(3));
        }
        // A store that sends heartbeats is not unresponsive, whatever was reported about it.
        let mut liveness = LivenessTracker::new(at(900));
        liveness.on_store_heartbeat(&beat(teller, word), at(900));
        liveness.on_store_heartbeat(&beat(dead, None), at(901));
        assert_eq!(liveness.unresponsive_across_terms(dead, at(1_000)), Duration::from_secs(99));
    }

    #[test]
    fn a_proxy_that_only_the_previous_leader_may_have_heard_may_be_up_for_a_while() {
        let now = Instant::now();
        let mut liveness = LivenessTracker::new(now);
        liveness.on_proxy_heartbeat(&ProxyHeartbeatRequest { member_id: 1, ..Default::default() }, now);
        assert!(!liveness.may_be_up_unheard(1, now));
        assert!(liveness.may_be_up_unheard(2, now + PROXY_DOWN - INSTANT));
        assert!(!liveness.may_be_up_unheard(2, now + PROXY_DOWN));
    }

    #[test]
    fn cluster_lacks_proxies_once_all_are_stopped_or_silent() {
        let (start, later) = (Instant::now(), Instant::now() + DOWN);
        let mut liveness = LivenessTracker::new(start);
        assert!(!liveness.lacks_proxies(start + PROXY_SILENT - INSTANT), "a new leader has yet to hear them");
        let beat = |member_id, has_stopped| ProxyHeartbeatRequest { member_id, has_stopped, ..Default::default() };
        liveness.on_proxy_heartbeat(&beat(1, true), later);
        assert!(liveness.lacks_proxies(later));
        liveness.on_proxy_heartbeat(&beat(2, false), later);
        assert!(
            !liveness.lacks_proxies(later + PROXY_SILENT - INSTANT) && liveness.lacks_proxies(later + PROXY_SILENT)
        );
    }

    #[test]
    fn a_restore_has_ended_only_when_its_proxy_could_have_reported() {
        let now = Instant::now();
        let mut liveness = LivenessTracker::new(now);
        assert!(liveness.may_be_restoring(now) && !liveness.may_be_restoring(now + PROXY_DOWN));
        liveness.on_proxy_heartbeat(&ProxyHeartbeatRequest { restoring: true, ..Default::default() }, now + DOWN);
        liveness.on_proxy_heartbeat(&ProxyHeartbeatRequest::default(), now + DOWN + INSTANT);
        assert!(liveness.may_be_restoring(now + DOWN + INSTANT) && !liveness.may_be_restoring(now + DOWN + PROXY_DOWN));
    }

    #[test]
    fn proxies_are_up_or_silent_and_their_number_is_bounded() {
        let now = Instant::now();
        let mut liveness = LivenessTracker::new(now);
        let beat = |member_id| ProxyHeartbeatRequest { member_id, ..Default::default() };
        for member_id in (1..=PROXIES_MAX as u64 + 5).rev() {
            liveness.on_proxy_heartbeat(&beat(member_id), now);
        }
        let up = |liveness: &LivenessTracker, now| -> Vec<u64> {
            liveness.proxies(now).iter().map(|heard| heard.member.member_id).collect()
        };
        assert_eq!(up(&liveness, now).len(), PROXIES_MAX);
        assert!(up(&liveness, now).is_sorted());
        assert!(up(&liveness, now + PROXY_DOWN).is_empty());
        // Unresponsive proxies are forgotten to make room.
        liveness.on_proxy_heartbeat(&beat(1), now + PROXY_DOWN);
        assert_eq!(up(&liveness, now + PROXY_DOWN), [1]);
        assert_eq!(liveness.proxy_unresponsive_for(1, now + PROXY_DOWN), Duration::ZERO);
        assert_eq!(liveness.proxy_unresponsive_for(2, now + PROXY_DOWN), PROXY_DOWN);
    }
}
