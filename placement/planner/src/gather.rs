//! Under load, the leaders of busy regions gather on the store beside the sequencer, as long as it has CPU to spare.
//!
//! Each store that leads has rounds of its own, and each round costs every replica a sync. On one store the same writes take a fraction
//! of the rounds, and their numbers need no network. The price is that a failure of this store interrupts all these regions.
//!
//! In a small cluster whose stores all have all regions, every leader gathers, with or without load: transactions over regions are then
//! cheap from the first one on.
//!
//! | That store's CPU | Its leaders |
//! |---|---|
//! | below [`SPARE_PERCENT`] | more come |
//! | between the two | stay |
//! | from [`STRAINED_PERCENT`] on, for [`STRAINED_MS`] | are balanced like any others for [`MEMORY_MS`], and twice as long each time |

use braid_proto::id::StoreId;

use super::Config;
use super::intent::Gathering;
use super::map::{RegionMap, RegionView, StoreView, around};
use super::plan::Plan;
use super::scheduler::{Pass, Proposal};

const SPARE_PERCENT: u32 = 70;
const STRAINED_PERCENT: u32 = 90;
/// How long load and strain are remembered, so that bursts do not move leaders back and forth.
const MEMORY_MS: u64 = 10 * 60_000;
const DOUBLINGS_MAX: u32 = 7;
/// Several measurements.
const STRAINED_MS: u64 = 5_000;
/// Most regions of a small cluster. All of them elect if the store fails, and follow placement's leader.
const SMALL_REGIONS_MAX: usize = 256;
/// Leaders of a store checked in one pass.
const LOOKED_AT_MAX: usize = 128;

impl Gathering {
    /// The state after another look at the cluster.
    pub(super) fn next(mut self, map: &RegionMap, config: &Config, now_ms: u64) -> Self {
        if map.index().ops >= config.gather_ops {
            self.loaded_until_ms = now_ms + MEMORY_MS;
        }
        let suits = |store: &&StoreView| {
            // In a larger cluster, most regions would gain nothing, and all would depend on a busier sequencer.
            let has_most = 2 * store.replicas.len() > map.regions().len();
            let is_spared = map.leading().any(|other| other.weight > store.weight);
            store.may_lead() && store.pace.busy_percent > 0 && has_most && !is_spared
        };
        let pays = now_ms < self.loaded_until_ms || is_small(map, config);
        let is_wanted = config.gather_ops > 0 && now_ms >= self.resumes_ms && pays;
        let near = map.beside_leader().filter(suits).filter(|_| is_wanted && map.spreads_until_ms.is_none());
        let strained = near.filter(|store| store.pace.busy_percent >= STRAINED_PERCENT);
        self.strained_since_ms = strained.map(|_| self.strained_since_ms.unwrap_or(now_ms));
        self.at = near.map(|store| store.id);
        if self.strained_since_ms.is_some_and(|since| now_ms >= since + STRAINED_MS) {
            self.resumes_ms = now_ms + (MEMORY_MS << self.strains);
            (self.at, self.strains) = (None, DOUBLINGS_MAX.min(self.strains + 1));
        }
        self
    }

    /// Whether a leader must stay where an administrator has put it. From any other store it would be gathered again.
    pub(super) fn pins(&self, region: &RegionView) -> bool {
        self.at.is_some() && region.chosen_leader == Some(region.leader_store())
    }

    /// Whether no balance may take leaders away from this store.
    pub(super) fn is_at(&self, store: StoreId) -> bool {
        self.at == Some(store)
    }
}

fn is_small(map: &RegionMap, config: &Config) -> bool {
    !map.is_wide(config.replicas) && map.regions().len() <= SMALL_REGIONS_MAX
}

/// Proposes one transfer, or says why there is none. `None` if leaders do not gather.
pub(super) fn propose(pass: &Pass) -> Option<Proposal> {
    let (map, gathering) = (pass.map, pass.map.gathering);
    let near = map.store(gathering.at?)?;
    let busy = near.pace.busy_percent;
    let why = format!(
        "leaders gather on {}, beside placement's leader, which uses {busy} % of its CPU (setting gather-ops)",
        near.id
    );
    let takes_more = near.is_fresh() && busy < SPARE_PERCENT;
    let takes_all = is_small(map, pass.config);
    let comes = |region: &&RegionView| {
        let load = region.news.load;
        (takes_all || load.ops > 0 || load.written > 0)
            && !gathering.pins(region)
            && pass.is_free(region)
            && region.is_calm()
            && region.can_lead(map, near.id)
    };
    let others = map.leading().filter(|store| takes_more && store.id != near.id);
    let led = others.flat_map(|store| around(&store.leaders, pass.seed()).take(LOOKED_AT_MAX));
    let busiest = led.filter_map(|id| map.region(id)).filter(comes).max_by_key(|region| region.news.load.ops);
    let plan = busiest.and_then(|region| pass.ready(Plan::transfer(region, near.id), why.clone()).ok());
    Some(plan.map_or_else(|| Proposal { stays: !takes_all, ..Proposal::nothing(why) }, Proposal::one))
}
