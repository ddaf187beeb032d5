//! What a store reports of the regions that it leads. Idle regions are not reported again, only looked at in turn.
//!
//! A heartbeat looks at the regions on the list of those with news (`region::ActiveRegions`), at those that were busy or unhealthy last
//! time, and at a few of the others in turn. The last are needed because some changes are known only to raft, such as a follower that
//! became unresponsive, and put no region on the list. Rates and sizes may be off by a few per cent, so that a region is not reported again
//! as long as it stays about the same ([`braid_store_core::load`]).

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::sync::Arc;

use braid_proto::id::{RegionId, Revision};
use braid_proto::pb::{Region, RegionReport};
use braid_proto::region::COUNTED_BYTES_MAX;
use braid_store_core::load::{LoadRates, rate_to_report, size_to_report};

use crate::region::{RegionPeer, StoreContext};
use crate::regions::RegionRegistry;

mod parts;

pub use parts::parts;

/// Of the regions without news, each heartbeat looks at one in this many, and at least at this many.
const TURNS: usize = 8;
const TURN_MIN: usize = 64;
/// A region reports rates below these as 0. They count in [`RegionReporter::unreported_load`].
const OPS_LEAST: u64 = 4;
const BYTES_LEAST: u64 = 1_024;
/// Sizes may be off by this much, however small they are.
const BYTES_SLACK: u64 = 256;
/// A key takes at least this much. Files cannot tell the size of a region that is smaller than one of their blocks.
const KEY_BYTES_MIN: u64 = 8;
/// A size is measured again after this many bytes were written, or after this part of the size if that is more.
const MEASURE_BYTES: u64 = 512 << 10;
const MEASURE_SHARE: u64 = 64;
/// Milliseconds after which it is measured again in any case: compaction makes regions smaller without any write.
const MEASURE_MS: u64 = 30_000;
/// The same if anything was written.
const MEASURE_WRITTEN_MS: u64 = 2_000;
/// An ordinary change of leaders is over after this many milliseconds. Heartbeats may follow each other sooner.
const LEADER_CHANGE_MS: u64 = 900;

/// What placement has been told about the regions that are led here.
#[derive(Default)]
pub struct RegionReporter {
    reported: BTreeMap<RegionId, LastReport>,
    /// Looked at every time.
    watched: BTreeSet<RegionId>,
    /// The others, looked at in turn.
    round_robin: VecDeque<RegionId>,
    /// Regions that were led here until recently, and when that was noticed. A later heartbeat checks whether they have another leader.
    lost: BTreeMap<RegionId, u64>,
    checked: usize,
    /// Whether any replica here has ever been written to.
    used: bool,
    unreported: UnreportedLoad,
}

#[derive(Default)]
struct UnreportedLoad {
    rates: LoadRates,
    /// When the rates were last updated, and what has been counted since.
    folded: Option<u64>,
    ops: u64,
    bytes: u64,
}

struct LastReport {
    report: RegionReport,
    /// The size when it was last measured, how much had been written by then, and when that was.
    bytes: u64,
    keys: u64,
    written: u64,
    measured: u64,
}

impl RegionReporter {
    /// How many regions the last heartbeat has checked.
    #[cfg(test)]
    pub fn checked(&self) -> usize {
        self.checked
    }

    /// How many regions this store leads, as of the last check.
    pub fn led(&self) -> usize {
        self.reported.len()
    }

    /// The last reports of those regions.
    pub fn last_reports(&self) -> impl Iterator<Item = &RegionReport> {
        self.reported.values().map(|last| &last.report)
    }

    /// Whether any replica here has ever been written to, as of the last check.
    pub fn is_used(&self) -> bool {
        self.used
    }

    /// The total load of the regions that report theirs as 0.
    pub fn unreported_load(&self) -> LoadRates {
        self.unreported.rates
    }

    /// The reports that have changed since the last time; all of them if `full`.
    pub fn gather(&mut self, regions: &RegionRegistry, context: &StoreContext, full: bool) -> Vec<RegionReport> {
        let (reports, now) = (self.check_due(regions, context, full), context.now());
        let UnreportedLoad { mut rates, folded, ops, bytes } = self.unreported;
        rates.fold(ops, bytes, now.saturating_sub(folded.unwrap_or(now)));
        self.unreported = UnreportedLoad { rates, folded: Some(now), ops: 0, bytes: 0 };
        reports
    }

    fn check_due(&mut self, regions: &RegionRegistry, context: &StoreContext, full: bool) -> Vec<RegionReport> {
        if full {
            context.active.due_reports();
            let all = regions.all();
            let there: BTreeSet<RegionId> = all.iter().map(|region| region.id()).collect();
            // Measured sizes are kept: placement may often ask for everything, and they are the expensive part.
            self.reported.retain(|id, _| there.contains(id));
            self.watched.retain(|id| there.contains(id));
            all.iter().for_each(|region| _ = self.check(region, context));
            return self.reported.values().map(|last| last.report.clone()).collect();
        }
        let mut due: BTreeSet<RegionId> = context.active.due_reports().into_iter().collect();
        due.extend(&self.watched);
        if self.round_robin.is_empty() {
            self.round_robin.extend(self.reported.keys());
        }
        let turn = self.round_robin.len().min(TURN_MIN.max(self.reported.len().div_ceil(TURNS)));
        due.extend(self.round_robin.drain(..turn));
        self.checked = due.len();
        metrics::gauge!("braid_store_regions_looked_at").set(self.checked as f64);
        due.into_iter().filter_map(|id| self.check_by_id(id, regions.get(id), context)).collect()
    }

    /// Regions that were led here until a while ago, and whose peers here know no leader now.
    pub fn leaderless(&mut self, regions: &RegionRegistry, now: u64) -> Vec<u64> {
        let has_none = |id: &RegionId| regions.get(*id).is_some_and(|region| region.handle().leader().is_none());
        let (due, recent) =
            std::mem::take(&mut self.lost).into_iter().partition(|(_, at)| now >= at + LEADER_CHANGE_MS);
        self.lost = recent;
        due.into_keys().filter(has_none).map(|id| id.0).collect()
    }

    fn check_by_id(
        &mut self,
        id: RegionId,
        region: Option<Arc<RegionPeer>>,
        context: &StoreContext,
    ) -> Option<RegionReport> {
        match region {
            Some(region) => self.check(&region, context),
            None => {
                self.forget(id);
                None
            }
        }
    }

    /// The region's report, if it differs from the last one.
    fn check(&mut self, region: &RegionPeer, context: &StoreContext) -> Option<RegionReport> {
        // Before anything is read: what happens from now on is for the next time.
        region.clear_report_due();
        self.used = self.used || region.data().max_applied() > Revision::INITIAL.0;
        let id = region.id();
        let Some(mut report) = region.handle().report() else {
            if self.forget(id) {
                self.lost.insert(id, context.now());
            }
            return None;
        };
        let now = context.now();
        if self.reported.get(&id).is_some_and(|known| known.has_other_range(&report)) {
            region.load().on_range_changed(now);
        }
        let (new_ops, new_bytes) = region.load().pending();
        let rates = region.load().fold(now);
        let written = region.load().written();
        let known = self.reported.remove(&id);
        // A lease counts as a key.
        let leases = region.with_pipeline(|pipeline, _| {
            report.running_delete = pipeline.running_delete();
            report.lease_bytes = pipeline.leading().map(|_| pipeline.leases().bytes());
            pipeline.leases().len() as u64
        });
        let exact_keys = region.data().exact_keys().map(|keys| keys + leases);
        let mut next = match known {
            Some(known) if !known.is_outdated(&report, written, now) => known,
            _ => {
                let (bytes, keys) = region.data().approximate_size();
                let report = known.map(|known| known.report).unwrap_or_default();
                LastReport { report, bytes, keys, written, measured: now }
            }
        };
        let last = &next.report;
        report.frozen = Some(region.is_frozen());
        report.approximate_bytes = size_to_report(
            last.approximate_bytes,
            next.bytes.max(exact_keys.unwrap_or(0) * KEY_BYTES_MIN),
            BYTES_SLACK,
        );
        report.approximate_keys = match exact_keys {
            Some(keys) if next.bytes <= COUNTED_BYTES_MAX => keys,
            Some(keys) => size_to_report(last.approximate_keys, keys, 0),
            // Placement takes 0 for an empty region.
            None => size_to_report(last.approximate_keys, (next.keys + leases).max(u64::from(next.bytes > 0)), 0),
        };
        report.are_keys_estimated = exact_keys.is_none() && report.approximate_keys > 0;
        report.is_uncounted = !rates.is_counted();
        report.ops_per_second = rate_to_report(last.ops_per_second, rates.ops(), OPS_LEAST);
        report.written_per_second = rate_to_report(last.written_per_second, rates.bytes(), BYTES_LEAST);
        self.unreported.ops += if report.ops_per_second == 0 { new_ops } else { 0 };
        self.unreported.bytes += if report.written_per_second == 0 { new_bytes } else { 0 };
        if is_watched(&report, rates) {
            self.watched.insert(id);
        } else {
            self.watched.remove(&id);
        }
        let news = (next.report != report).then(|| report.clone());
        next.report = report;
        self.reported.insert(id, next);
        news
    }

    /// Forgets a region. Returns whether placement has been told about it.
    fn forget(&mut self, id: RegionId) -> bool {
        self.watched.remove(&id);
        self.reported.remove(&id).is_some()
    }
}

impl LastReport {
    /// Whether the size must be measured again.
    fn is_outdated(&self, report: &RegionReport, written: u64, now: u64) -> bool {
        written.wrapping_sub(self.written) > MEASURE_BYTES.max(self.bytes / MEASURE_SHARE)
            || now.saturating_sub(self.measured) > if written == self.written { MEASURE_MS } else { MEASURE_WRITTEN_MS }
            || self.has_other_range(report)
    }

    fn has_other_range(&self, report: &RegionReport) -> bool {
        report.region.as_ref().map(Region::range) != self.report.region.as_ref().map(Region::range)
    }
}

/// Whether its report is likely to change soon, by itself or because its peers are being changed.
fn is_watched(report: &RegionReport, rates: LoadRates) -> bool {
    let moving = report.ops_per_second > 0 || report.written_per_second > 0 || report.running_delete.is_some();
    let waking = rates.ops() > 0 || rates.bytes() >= BYTES_LEAST / 4;
    let waking = waking || report.is_uncounted;
    let unwell = !report.down_peers.is_empty() || !report.catching_up.is_empty();
    let changing = |region: &Region| region.peers.iter().any(|peer| peer.learner || peer.changing);
    moving || waking || unwell || report.region.as_ref().is_some_and(changing)
}

#[cfg(test)]
mod tests;
