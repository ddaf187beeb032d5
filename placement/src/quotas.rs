//! Space quotas by prefix: what the leader knows about their usage, and which prefixes it blocks. Pure.
//!
//! ```text
//!  limits ─── sync ───► QuotaTracker ── prefixes, and which are full ──► stores: measure, reclaim
//!  stores ── bytes by region ──┘   └─── blocked prefixes ──────────────► proxies: reject puts
//! ```
//!
//! Usage is the sum over the regions of the map, which do not overlap. So nothing counts twice after a leader change, a split or a merge.
//! While a region of a prefix lacks a measurement, the usage may rise but does not fall.

use std::collections::BTreeMap;
use std::hash::{DefaultHasher, Hash as _, Hasher as _};
use std::time::Duration;

use braid_planner::RegionMap;
use braid_proto::id::{RegionId, StoreId};
use braid_proto::key::KeyRange;
use braid_proto::pb::quota::State;
use braid_proto::pb::{BlockedPrefixes, Quota, QuotaOrders, QuotaReport, QuotaUsage, RegionQuotaUsage};
use braid_proto::quota::key_range;
use bytes::Bytes;
use tokio::time::Instant;

pub mod settings;
#[cfg(test)]
mod tests;

/// Percentages of the limit. Each state ends lower than it begins, so that it does not flap.
const UNBLOCKED_PERCENT: u64 = 95;
const NEARLY_FULL_PERCENT: u64 = 80;
const OK_AGAIN_PERCENT: u64 = 75;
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
    /// Indexes into `quotas`, so that heartbeats need not look at all of them.
    nearly_full: Vec<u32>,
    blocked: Vec<u32>,
    /// Whether [`Self::evaluate`] may find something new.
    is_dirty: bool,
    /// Counts the evaluations.
    evaluations: u64,
    /// Set until this leader has measurements of all prefixes.
    partial_until: Option<Instant>,
}

impl QuotaTracker {
    pub fn new(now: Instant) -> Self {
        Self {
            has_limits: false,
            quotas: Vec::new(),
            prefixes_version: 0,
            stores: BTreeMap::new(),
            regions: BTreeMap::new(),
            nearly_full: Vec::new(),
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
    pub fn update(&mut self, limits: &BTreeMap<Bytes, u64>, map: &RegionMap, now: Instant) {
        self.sync(limits);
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
        let prefixes_version = if self.has_limits { self.prefixes_version } else { report.prefixes_version };
        let prefixes = match prefixes_version == report.prefixes_version {
            true => Vec::new(),
            false => self.quotas.iter().map(|quota| quota.prefix.clone()).collect(),
        };
        // Nothing helps a prefix whose limit is 0.
        let blocked =
            self.blocked.iter().copied().filter(|index| self.quotas[*index as usize].limit_bytes > 0).collect();
        let (nearly_full, is_partial) = (self.nearly_full.clone(), self.partial_until.is_some());
        QuotaOrders { prefixes_version, prefixes, usage_checksum, nearly_full, blocked, is_partial }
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
        (self.nearly_full, self.blocked) = (Vec::new(), Vec::new());
        for index in 0..self.quotas.len() {
            let (bytes, is_complete) = self.sum(index, map);
            self.is_dirty |= !is_complete;
            let quota = &mut self.quotas[index];
            quota.used_bytes = if is_complete { bytes } else { bytes.max(quota.used_bytes) };
            let state = next_state(quota, is_complete);
            quota.set_state(state);
            match state {
                State::NearlyFull => self.nearly_full.push(index as u32),
                State::Blocked => self.blocked.push(index as u32),
                State::Unknown | State::Ok => {}
            }
        }
    }

    /// The measured bytes of a prefix, and whether those cover all its keys.
    fn sum(&self, index: usize, map: &RegionMap) -> (u64, bool) {
        let range = key_range(&self.quotas[index].prefix);
        let (mut sum, mut covered) = (0_u64, range.start.clone());
        for view in map.overlapping(&range) {
            let region = &view.reported.region;
            let usage =
                self.regions.get(&region.id).filter(|(usage, _)| usage.version == region.region_epoch().version);
            let measured =
                usage.and_then(|(usage, _)| usage.bytes.get(index.checked_sub(usage.first as usize)?).copied());
            let Some(bytes) = measured else { continue };
            sum = sum.saturating_add(bytes);
            let KeyRange { start, end } = range.intersect(&region.range());
            if start == covered {
                covered = end;
            }
        }
        (sum, covered == range.end)
    }
}

fn next_state(quota: &Quota, is_complete: bool) -> State {
    let reaches = |percent: u64| quota.used_bytes.saturating_mul(100) >= quota.limit_bytes.saturating_mul(percent);
    match quota.state() {
        _ if reaches(100) => State::Blocked,
        State::Unknown if !is_complete => State::Unknown,
        State::Blocked if reaches(UNBLOCKED_PERCENT) => State::Blocked,
        _ if reaches(NEARLY_FULL_PERCENT) => State::NearlyFull,
        State::Blocked | State::NearlyFull if reaches(OK_AGAIN_PERCENT) => State::NearlyFull,
        _ => State::Ok,
    }
}
