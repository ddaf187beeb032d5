//! Space quotas by prefix: what the leader knows about their usage, and which prefixes it blocks. Pure.
//!
//! ```text
//!  limits ─── sync ───► QuotaTracker ── prefixes, and which are full ──► stores: measure, reclaim
//!  stores ── bytes by region ──┘   └─── blocked prefixes ──────────────► proxies: reject puts
//! ```
//!
//! Usage is the sum over the regions of the map, which do not overlap. So nothing counts twice after a leader change, a split or a merge.
//! While a region lacks a measurement, its keys keep their last one. That can keep the usage from falling, but never raises it.
//!
//! Files also contain dead rows. So a prefix that reaches its limit is not blocked yet: the stores reclaim it first, and only measurements
//! from after that decide. From twice the limit it is blocked at once, which bounds what a tenant can write meanwhile.

use std::collections::{BTreeMap, BTreeSet};
use std::hash::{DefaultHasher, Hash as _, Hasher as _};
use std::time::Duration;

use braid_planner::RegionMap;
use braid_proto::id::{RegionId, StoreId};
use braid_proto::key::KeyRange;
use braid_proto::pb::quota::State;
use braid_proto::pb::{BlockedPrefixes, EndedHolds, Quota, QuotaOrders, QuotaReport, QuotaUsage, RegionQuotaUsage};
use braid_proto::quota::key_range;
use bytes::Bytes;
use tokio::time::Instant;

pub mod calls;
pub mod findings;
pub mod quota_monitor;
pub mod settings;
#[cfg(test)]
mod tests;

/// Percentages of the limit. Each state ends lower than it begins, so that it does not flap.
const UNBLOCKED_PERCENT: u64 = 95;
const NEARLY_FULL_PERCENT: u64 = 80;
const OK_AGAIN_PERCENT: u64 = 75;
/// From this percentage of its limit, a prefix is blocked without a reclamation.
const AT_ONCE_PERCENT: u64 = 200;
/// How long a new leader lets others keep what the previous one has told them. Stores report within seconds, even after an election.
const PARTIAL_MAX: Duration = Duration::from_secs(15);
/// Reports overtake each other by less. So long, the measurement of a region that is not in the map is kept.
const REPORT_DELAY_MAX: Duration = Duration::from_secs(60);

#[derive(Debug)]
pub struct QuotaTracker {
    /// Whether `quotas` were read from the replicated state yet.
    has_limits: bool,
    /// Sorted by prefix.
    quotas: Vec<Quota>,
    /// A hash of the prefixes, so every leader has the same; 0: there are none.
    prefixes_version: u64,
    /// The checksum of each store's last measurement.
    stores: BTreeMap<StoreId, u64>,
    /// The newest measurement of each region, and when it arrived.
    regions: BTreeMap<u64, (RegionQuotaUsage, Instant)>,
    /// For each prefix, the measured parts of its keys at the last evaluation.
    parts: BTreeMap<Bytes, Vec<MeasuredPart>>,
    /// The holds that each store has last ended for a prefix.
    ended_holds: BTreeMap<StoreId, EndedHolds>,
    /// Whether a restore, a standby or a migration fills the cluster.
    is_filling: bool,
    /// The prefixes that were not found below their limits since a restore. A restore replays history, which leaves any amount of dead rows.
    restored: BTreeSet<Bytes>,
    /// Indexes into `quotas`, so that heartbeats need not look at all of them.
    nearly_full: Vec<u32>,
    at_limit: Vec<u32>,
    blocked: Vec<u32>,
    /// Whether [`Self::evaluate`] may find something new.
    is_dirty: bool,
    /// Counts the evaluations.
    evaluations: u64,
    /// Set until this leader has measurements of all prefixes.
    partial_until: Option<Instant>,
}

/// The keys that a prefix and a region have in common.
#[derive(Clone, Debug)]
struct MeasuredPart {
    range: KeyRange,
    bytes: u64,
    history_bytes: u64,
    /// Whether its store had reclaimed the prefix before the measurement.
    is_reclaimed: bool,
}

impl QuotaTracker {
    pub fn new(now: Instant) -> Self {
        Self {
            has_limits: false,
            quotas: Vec::new(),
            prefixes_version: 0,
            stores: BTreeMap::new(),
            regions: BTreeMap::new(),
            parts: BTreeMap::new(),
            ended_holds: BTreeMap::new(),
            is_filling: false,
            restored: BTreeSet::new(),
            nearly_full: Vec::new(),
            at_limit: Vec::new(),
            blocked: Vec::new(),
            is_dirty: false,
            evaluations: 0,
            partial_until: Some(now + PARTIAL_MAX),
        }
    }

    /// All quotas, by prefix.
    pub fn quotas(&self) -> &[Quota] {
        &self.quotas
    }

    /// Changes whenever [`Self::quotas`] may have.
    pub fn evaluations(&self) -> u64 {
        self.evaluations
    }

    /// Follows the stored `limits`, and decides on the measurements so far.
    pub fn update(&mut self, limits: &BTreeMap<Bytes, u64>, map: &RegionMap, is_filling: bool, now: Instant) {
        self.sync(limits);
        // A restore sets its quotas just before it opens the cluster, so they may be new in the first update after that.
        if std::mem::replace(&mut self.is_filling, is_filling) || is_filling {
            self.restored = limits.keys().cloned().collect();
        }
        if std::mem::take(&mut self.is_dirty) {
            self.evaluate(map, now);
        }
        self.partial_until.take_if(|until| !self.is_dirty || *until <= now);
    }

    /// Takes the `report` in a store's heartbeat, and returns the response.
    pub fn on_store_report(&mut self, store: StoreId, report: QuotaReport, now: Instant) -> QuotaOrders {
        let mut usage_checksum = self.stores.get(&store).copied().unwrap_or(0);
        if let Some(usage) = report.usage.filter(|usage| usage.prefixes_version == self.prefixes_version) {
            usage_checksum = usage.checksum;
            self.add_usage(usage, now);
        }
        self.stores.insert(store, usage_checksum);
        self.ended_holds.extend(report.ended_holds.map(|ended| (store, ended)));
        let prefixes_version = if self.has_limits { self.prefixes_version } else { report.prefixes_version };
        let prefixes = match prefixes_version == report.prefixes_version {
            true => Vec::new(),
            false => self.quotas.iter().map(|quota| quota.prefix.clone()).collect(),
        };
        // Nothing helps a prefix whose limit is 0.
        let blocked =
            self.blocked.iter().copied().filter(|index| self.quotas[*index as usize].limit_bytes > 0).collect();
        let (nearly_full, is_partial) = (self.nearly_full.clone(), self.partial_until.is_some());
        let at_limit = self.at_limit.clone();
        QuotaOrders { prefixes_version, prefixes, usage_checksum, nearly_full, at_limit, blocked, is_partial }
    }

    /// The blocked prefix for which a store has ended the hold at `revision`, if any.
    pub fn prefix_that_ended_hold(&self, revision: i64) -> Option<&Bytes> {
        let mut ended = self.ended_holds.values();
        ended.find(|ended| (ended.floor_before - 1..ended.floor - 1).contains(&revision)).map(|ended| &ended.prefix)
    }

    /// What proxies are told; `None`: nothing is blocked.
    pub fn blocked_prefixes(&self) -> Option<BlockedPrefixes> {
        let prefixes: Vec<Bytes> =
            self.blocked.iter().map(|index| self.quotas[*index as usize].prefix.clone()).collect();
        let is_partial = self.partial_until.is_some();
        (is_partial || !prefixes.is_empty()).then_some(BlockedPrefixes { prefixes, is_partial })
    }

    fn sync(&mut self, limits: &BTreeMap<Bytes, u64>) {
        let known = self.quotas.iter().map(|quota| (&quota.prefix, &quota.limit_bytes));
        if self.has_limits && known.eq(limits) {
            return;
        }
        self.has_limits = true;
        let mut hasher = DefaultHasher::new();
        limits.keys().for_each(|prefix| prefix.hash(&mut hasher));
        let version = if limits.is_empty() { 0 } else { hasher.finish().max(1) };
        if std::mem::replace(&mut self.prefixes_version, version) != version {
            // Measurements name prefixes by their indexes.
            self.regions.clear();
            self.stores.values_mut().for_each(|checksum| *checksum = 0);
        }
        self.parts.retain(|prefix, _| limits.contains_key(prefix));
        let before = std::mem::take(&mut self.quotas);
        let continued = |(prefix, limit_bytes): (Bytes, u64)| {
            let known = before.binary_search_by(|quota| quota.prefix.cmp(&prefix)).ok().map(|at| before[at].clone());
            let mut quota = known.unwrap_or_else(|| Quota { prefix, ..Quota::default() });
            // A raised limit unblocks without a margin.
            if std::mem::replace(&mut quota.limit_bytes, limit_bytes) != limit_bytes && quota.state() != State::Unknown
            {
                quota.set_state(State::Ok);
            }
            quota
        };
        self.quotas = limits.iter().map(|(prefix, limit)| continued((prefix.clone(), *limit))).collect();
        self.is_dirty = true;
    }

    fn add_usage(&mut self, usage: QuotaUsage, now: Instant) {
        for region in usage.regions {
            // The report of a deposed leader may arrive after that of its successor. Much later, a lower term is from a recovery.
            let is_newest = |(known, at): &(RegionQuotaUsage, Instant)| {
                (known.version, known.term) <= (region.version, region.term) || now >= *at + REPORT_DELAY_MAX
            };
            if self.regions.get(&region.region_id).is_none_or(is_newest) {
                self.regions.insert(region.region_id, (region, now));
            }
        }
        self.is_dirty = true;
    }

    /// Stays dirty while a measurement is missing, because it may be the map that is behind.
    fn evaluate(&mut self, map: &RegionMap, now: Instant) {
        self.evaluations += 1;
        self.regions.retain(|id, (_, at)| map.get(RegionId(*id)).is_some() || now < *at + REPORT_DELAY_MAX);
        (self.nearly_full, self.at_limit, self.blocked) = (Vec::new(), Vec::new(), Vec::new());
        for index in 0..self.quotas.len() {
            let (mut parts, gaps) = self.measured_parts(index, map);
            self.is_dirty |= !gaps.is_empty();
            let quota = &mut self.quotas[index];
            let (measured, reclaimed) = (sum(&parts, |part| part.bytes), sum(&parts, MeasuredPart::reclaimed_bytes));
            let earlier = self.parts.remove(&quota.prefix).unwrap_or_default();
            parts.extend(earlier.into_iter().filter(|part| overlaps_any(&gaps, &part.range)));
            // After a split, an earlier part also covers keys that have a measurement of their own.
            quota.used_bytes = measured.max(quota.used_bytes.min(sum(&parts, |part| part.bytes)));
            quota.history_bytes = sum(&parts, |part| part.history_bytes).min(quota.used_bytes);
            self.parts.insert(quota.prefix.clone(), parts);

            if gaps.is_empty() && !reaches(quota, 100) {
                self.restored.remove(&quota.prefix);
            }
            let is_far_over = reaches(quota, AT_ONCE_PERCENT) && !self.restored.contains(&quota.prefix);
            let is_over = is_far_over || reclaimed >= quota.limit_bytes;
            let state = next_state(quota, is_over, gaps.is_empty());
            quota.set_state(state);
            match state {
                State::Blocked => self.blocked.push(index as u32),
                _ if reaches(quota, 100) => self.at_limit.push(index as u32),
                State::NearlyFull => self.nearly_full.push(index as u32),
                State::Unknown | State::Ok => {}
            }
        }
    }

    /// The parts of a prefix that have a current measurement, and the sorted ranges that lack one.
    fn measured_parts(&self, index: usize, map: &RegionMap) -> (Vec<MeasuredPart>, Vec<KeyRange>) {
        let whole = key_range(&self.quotas[index].prefix);
        let (mut parts, mut gaps, mut covered) = (Vec::new(), Vec::new(), whole.start.clone());
        for view in map.overlapping(&whole) {
            let region = &view.reported.region;
            let Some((usage, _)) = self.regions.get(&region.id) else { continue };
            let at = index.checked_sub(usage.first as usize).filter(|at| *at < usage.bytes.len());
            let Some(at) = at.filter(|_| usage.version == region.region_epoch().version) else { continue };
            let range = whole.intersect(&region.range());
            if covered < range.start {
                gaps.push(KeyRange { start: covered, end: range.start.clone() });
            }
            covered = range.end.clone();
            parts.push(MeasuredPart {
                range,
                bytes: usage.bytes[at],
                history_bytes: usage.history_bytes.get(at).copied().unwrap_or(0),
                is_reclaimed: usage.reclaimed.binary_search(&(index as u32)).is_ok(),
            });
        }
        if covered != whole.end {
            gaps.push(KeyRange { start: covered, end: whole.end });
        }
        (parts, gaps)
    }
}

impl MeasuredPart {
    fn reclaimed_bytes(&self) -> u64 {
        if self.is_reclaimed { self.bytes } else { 0 }
    }
}

fn sum(parts: &[MeasuredPart], bytes: impl Fn(&MeasuredPart) -> u64) -> u64 {
    parts.iter().map(bytes).fold(0, u64::saturating_add)
}

/// `sorted` are disjoint, and no range is without an end.
fn overlaps_any(sorted: &[KeyRange], range: &KeyRange) -> bool {
    sorted.get(sorted.partition_point(|other| other.end <= range.start)).is_some_and(|next| next.start < range.end)
}

fn reaches(quota: &Quota, percent: u64) -> bool {
    quota.used_bytes.saturating_mul(100) >= quota.limit_bytes.saturating_mul(percent)
}

/// `is_over`: a usage at the limit is not just due to dead rows.
fn next_state(quota: &Quota, is_over: bool, is_complete: bool) -> State {
    match quota.state() {
        _ if is_over && reaches(quota, 100) => State::Blocked,
        State::Unknown if !is_complete => State::Unknown,
        State::Blocked if reaches(quota, UNBLOCKED_PERCENT) => State::Blocked,
        _ if reaches(quota, NEARLY_FULL_PERCENT) => State::NearlyFull,
        State::Blocked | State::NearlyFull if reaches(quota, OK_AGAIN_PERCENT) => State::NearlyFull,
        _ => State::Ok,
    }
}
