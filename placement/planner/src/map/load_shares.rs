//! The steady load of busy regions: each one's share of the cluster's load, over about a minute.
//!
//! The throughput of a saturated cluster swings severalfold, and regions report that at different moments. By their last rates, even stores
//! would look uneven. Shares change only when clients turn to other keys.

use std::collections::{BTreeMap, BTreeSet};

use braid_proto::id::RegionId;

use super::{RegionMap, ReportedLoad};

/// So many of the busiest regions are followed, by operations and by bytes written, and as many that were among them. Others count with
/// their last report.
const BUSIEST_MAX: usize = 512;
/// How much of its weight a sample keeps with each tick: for shares, and for the cluster's load.
const SHARE_KEPT: f64 = 59.0 / 60.0;
const TOTAL_KEPT: f64 = 0.9;
/// For this long after a split, and after a change of leader, reports are too rough to be sampled.
const NEW_RANGE_MS: u64 = 3_000;
const NEW_LEADER_MS: u64 = 8_000;

/// Operations and bytes written.
type LoadAmounts = [f64; 2];

/// The regions that are followed, and the smoothed load of the cluster.
#[derive(Debug, Default)]
pub(super) struct LoadShares {
    regions: BTreeMap<RegionId, LoadShare>,
    total: Option<LoadAmounts>,
}

/// Decaying sums of a region's load, and of the cluster's at the same ticks.
#[derive(Debug, Default)]
struct LoadShare {
    range_since_ms: u64,
    own: LoadAmounts,
    all: LoadAmounts,
}

fn amounts(load: ReportedLoad) -> LoadAmounts {
    [load.ops as f64, load.written as f64]
}

fn fold(sums: LoadAmounts, kept: f64, sample: LoadAmounts) -> LoadAmounts {
    [0_usize, 1].map(|at| sums[at] * kept + sample[at] * (1.0 - kept))
}

impl RegionMap {
    /// Updates the steady loads, once per tick.
    pub(crate) fn sample_shares(&mut self, now_ms: u64) {
        let all = amounts(ReportedLoad { ops: self.index.ops, written: self.index.written });
        let total = fold(self.shares.total.unwrap_or(all), TOTAL_KEPT, all);
        let mut regions = std::mem::take(&mut self.shares.regions);
        let busiest: BTreeSet<RegionId> = self.index.busiest(BUSIEST_MAX).collect();
        for id in &busiest {
            regions.entry(*id).or_default();
        }
        let is_crowded = regions.len() > 2 * BUSIEST_MAX.max(busiest.len());
        regions.retain(|id, share| {
            let Some(region) = self.regions.get(id) else { return false };
            if share.range_since_ms != region.range_since_ms {
                *share = LoadShare { range_since_ms: region.range_since_ms, ..LoadShare::default() };
            }
            let (load, is_known) = (region.reported.load, share.all != [0.0; 2]);
            let is_disturbed = now_ms < region.led_since_ms + NEW_LEADER_MS;
            let is_rough = region.reported.uncounted || now_ms < region.range_since_ms + NEW_RANGE_MS;
            if !(is_rough || (is_known && is_disturbed)) {
                share.own = fold(share.own, SHARE_KEPT, amounts(load));
                share.all = fold(share.all, SHARE_KEPT, all);
            }
            let [ops, written] =
                [0_usize, 1].map(|at| (total[at] * share.own[at] / share.all[at].max(f64::EPSILON)) as u64);
            let stays = busiest.contains(id) || ((ops > 0 || written > 0) && !is_crowded);
            self.change_region(*id, |region| {
                region.steady = (stays && is_known).then_some(ReportedLoad { ops, written })
            });
            stays
        });
        self.shares = LoadShares { regions, total: Some(total) };
    }

    /// Lets all regions count with their last report again.
    pub(crate) fn forget_shares(&mut self) {
        for id in std::mem::take(&mut self.shares).regions.into_keys() {
            self.change_region(id, |region| region.steady = None);
        }
    }
}
