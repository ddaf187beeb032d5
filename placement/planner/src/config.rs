//! The configuration of schedulers and operators. Every value has a reason next to it; `check` finds values that contradict each other, and
//! `settings` has their ranges.

use std::collections::BTreeSet;

use braid_proto::byte_size;
use braid_proto::id::StoreId;

use super::map::StoreView;
use super::replaced_stores::ReplacedStores;

const MIB: u64 = 1 << 20;
/// A minute in milliseconds.
const MINUTE: u64 = 60_000;

/// The configuration. Times are in milliseconds.
#[derive(Clone, Debug, PartialEq)]
pub struct PlannerConfig {
    /// Voters of each region.
    pub replicas: usize,
    /// How long a store may be unresponsive before its replicas are rebuilt elsewhere. If this is shorter than a restart, everything is
    /// copied for nothing. If it is longer, regions run with one replica less for longer.
    pub store_down_ms_max: u64,
    /// How long a store that replaces a silent one of the same name must have existed before a majority of a region may be on such stores.
    /// If this is shorter than it takes to notice that disks are not mounted, regions may lose their majority when the disks are back. If
    /// it is longer, regions run with one replica less for longer after a second loss.
    pub store_proven_ms_min: u64,
    /// Operators in progress at a time in the whole cluster. A quarter is reserved for repair, and a quarter for everything else.
    pub operators_max: usize,
    /// Peers that one store may receive at a time. If there is more than one place, one is reserved for repair and administrators.
    pub snapshots_receiving_max: usize,
    /// Peers that one store may send at a time, as the leader of their regions.
    pub snapshots_sending_max: usize,
    /// Bytes of replicas that each store may send per second, and receive, also for repairs; 0: no limit.
    pub move_bytes_per_second: u64,
    /// How long a step may make no progress, unless a move waits for a peer.
    pub step_ms_max: u64,
    /// How long a move may wait for a peer that makes no progress, plus a second for each MiB of the region.
    pub snapshot_ms_max: u64,
    /// How long an order may have no effect before it is repeated.
    pub order_retry_ms: u64,
    /// How long a region is left alone after an operator on it has failed. Each further failure doubles it.
    pub failed_rest_ms: u64,
    /// Ended operators that are remembered.
    pub history_max: usize,
    /// Stores' bytes may differ by this share of the mean before replicas move.
    pub balance_tolerance: f64,
    /// Stores' leaders may differ by this share of the mean before leaders move.
    pub leader_tolerance: f64,
    /// Zones in which leaders are kept while a store there can lead; empty: all.
    pub leader_zones: Vec<String>,
    /// Names of the members that should lead placement. For members without a store in their process, whose zones are unknown.
    pub leader_members: Vec<String>,
    /// Operations per second in the cluster from which leaders gather on few stores; 0: never. Below, commit groups have few
    /// requests anyway.
    pub gather_ops: u64,
    /// Per cent of its CPU or disk from which a store's load is spread; 0: never. Moving regions needs some of both, too.
    pub spread_percent: u32,
    /// Stores' loads may differ by this share of the mean before hot regions move. Load fluctuates.
    pub hot_tolerance: f64,
    /// Operations per second below which no region is hot.
    pub hot_ops_min: u64,
    /// Bytes written per second below which no region is hot.
    pub hot_bytes_min: u64,
    /// A region is hot only if it has this many times the load of the average region.
    pub hot_factor: f64,
    /// How long load is measured before it counts, after a region was split, merged or first reported.
    pub load_settle_ms: u64,
    /// Size in bytes from which a region is split.
    pub split_bytes: u64,
    /// Number of keys from which a region is split.
    pub split_keys: u64,
    /// Operations per second from which a region is split by load.
    pub split_ops: u64,
    /// Size in bytes up to which a region is small.
    pub merge_bytes: u64,
    /// Number of keys up to which a region is small.
    pub merge_keys: u64,
    /// How long a region must have had its range before it is merged. Splits are made for a reason, and should not be undone at once.
    pub merge_rest_ms: u64,
    /// Regions per store up to which nothing is merged: fewer could not be spread.
    pub regions_per_store_min: usize,
    /// Share of a store's capacity that must stay free when replicas move to it. Below half of it, replicas move away.
    pub space_reserve: f64,
    /// Operators that one scheduler may start in one round.
    pub plans_per_round: usize,
    /// Which stores replace which. This is not a setting: it follows from the stores' names and from which of them respond.
    pub replaced_stores: ReplacedStores,
    /// Stores that get a learner of every region. This is not a setting: their servers await their promotion.
    pub learning: BTreeSet<StoreId>,
    /// Empty stores stay empty, because each replica is the only copy of its data: every further store makes a loss likelier. This is
    /// not a setting: it holds while the replication factor is 1, and no operator has chosen that.
    pub keeps_only_copies: bool,
}

impl Default for PlannerConfig {
    fn default() -> Self {
        Self {
            replicas: 3,
            store_down_ms_max: 30 * MINUTE,
            store_proven_ms_min: 10 * MINUTE,
            operators_max: 64,
            snapshots_receiving_max: 4,
            snapshots_sending_max: 4,
            move_bytes_per_second: 100 * MIB,
            step_ms_max: MINUTE,
            snapshot_ms_max: 10 * MINUTE,
            order_retry_ms: 5_000,
            failed_rest_ms: 30_000,
            history_max: 256,
            balance_tolerance: 0.05,
            leader_tolerance: 0.05,
            leader_zones: Vec::new(),
            leader_members: Vec::new(),
            gather_ops: 1_000,
            spread_percent: 70,
            hot_tolerance: 0.2,
            hot_ops_min: 200,
            hot_bytes_min: MIB,
            hot_factor: 2.0,
            load_settle_ms: 20_000,
            split_bytes: 512 * MIB,
            split_keys: 2_000_000,
            split_ops: 60_000,
            merge_bytes: 8 * MIB,
            merge_keys: 80_000,
            merge_rest_ms: 60 * MINUTE,
            regions_per_store_min: 8,
            space_reserve: 0.1,
            plans_per_round: 16,
            replaced_stores: ReplacedStores::default(),
            learning: BTreeSet::new(),
            keeps_only_copies: false,
        }
    }
}

impl PlannerConfig {
    /// Whether the replicas of a store are rebuilt elsewhere: it has been unresponsive for too long, was removed, or another store has its
    /// name.
    pub fn should_replace_store(&self, store: &StoreView, now_ms: u64) -> bool {
        let replaced = !store.is_up() && self.replaced_stores.replaced.contains_key(&store.id);
        replaced || store.is_lost(now_ms, self.store_down_ms_max)
    }

    /// Whether a store keeps its replicas and may get more, although it may be unresponsive now. An empty store that cannot be reached
    /// does not count, because the others would keep its share free for ever.
    pub fn keeps(&self, store: &StoreView, now_ms: u64) -> bool {
        let stays_empty = store.is_unreachable && store.replicas.is_empty();
        !store.draining && !stays_empty && !self.should_replace_store(store, now_ms)
    }

    /// Whether a store is being emptied. That of a learner gets no votes either, but keeps its replicas.
    pub fn is_drained(&self, store: &StoreView) -> bool {
        store.draining && !self.learning.contains(&store.id)
    }

    /// Whether a store stays empty because of [`Self::keeps_only_copies`].
    pub fn spares(&self, store: &StoreView) -> bool {
        self.keeps_only_copies && store.replicas.is_empty()
    }

    /// Whether the configuration can be used.
    ///
    /// # Errors
    /// What is wrong, for the administrator who set it.
    pub fn check(&self) -> Result<(), String> {
        let bytes = |bytes: u64| byte_size::whole(bytes).unwrap_or_else(|| bytes.to_string());
        for (unit, merge, split) in
            [("bytes", self.merge_bytes, self.split_bytes), ("keys", self.merge_keys, self.split_keys)]
        {
            if merge > split / 4 {
                let [merge, quarter, split] = [merge, split / 4, split]
                    .map(|value| if unit == "bytes" { bytes(value) } else { value.to_string() });
                return Err(format!(
                    "merge-{unit} ({merge}) must be at most a quarter of split-{unit} ({split}), or merges and splits undo each other: set \
                     both, as in `braid admin scheduler set split-{unit}={split} merge-{unit}={quarter}`"
                ));
            }
        }
        if self.step_ms_max <= self.order_retry_ms {
            return Err(
                "step-seconds-max must be longer than order-retry-seconds, or no command is ever retried".to_owned()
            );
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_default_is_sound_and_contradictions_are_named() {
        PlannerConfig::default().check().unwrap();
        let named = |change: fn(&mut PlannerConfig)| {
            let mut config = PlannerConfig::default();
            change(&mut config);
            config.check().unwrap_err()
        };
        let small = named(|config| config.split_bytes = 8 * MIB);
        assert!(small.starts_with("merge-bytes (8MiB) must be at most a quarter of split-bytes (8MiB)"), "{small}");
        assert!(small.ends_with("set split-bytes=8MiB merge-bytes=2MiB`"), "{small}");
        assert!(named(|config| config.order_retry_ms = config.step_ms_max).contains("step-seconds-max"));
    }
}
