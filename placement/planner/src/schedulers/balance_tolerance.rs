//! By how much two stores may differ in bytes before a replica moves between them.
//!
//! A region's size is measured on its leader's store, and includes its part of that store's memtables and newest files. Stores flush and
//! compact those at different moments. So the regions of one leading store seem to grow and shrink together. With many leading stores these
//! errors cancel out, but while leaders gather, balancing would move regions back and forth. The number of replicas is exact. A difference
//! that such errors can explain therefore counts only if the fuller store also has more replicas, so that no later error reverses the move.

use crate::map::StoreView;
use crate::scheduler::SchedulerPass;
use crate::select_store;

/// The error of a store's size under load: about its memtables and the first level of its files.
const ERROR_BYTES_MAX: f64 = (256 << 20) as f64;
/// In a small store, the error counts with at most this share of the mean, so that its balance stays visible.
const ERROR_SHARE_MAX: f64 = 0.5;

/// All amounts are in the unit of [`StoreView::bytes_score`].
#[derive(Clone, Copy)]
pub(super) struct BalanceTolerance {
    /// The fill that all stores would have if they were even.
    pub mean: f64,
    /// The difference that the setting `balance-tolerance` allows.
    pub allowed: f64,
    /// The further difference that errors of measurement can explain.
    error: f64,
}

impl BalanceTolerance {
    pub fn new(pass: &SchedulerPass) -> Self {
        let mean = select_store::mean_fill(pass.map);
        let error = if pass.map.gathering.is_on() { ERROR_BYTES_MAX.min(ERROR_SHARE_MAX * mean) } else { 0.0 };
        Self { mean, allowed: pass.config.balance_tolerance * mean, error }
    }

    /// Whether `source` is so much fuller than `target` that a replica should move.
    pub fn is_exceeded(self, source: &StoreView, target: &StoreView) -> bool {
        let replicas = |store: &StoreView, added: f64| (store.planned.replicas as f64 + added) / store.data_weight;
        let error = if replicas(source, -1.0) >= replicas(target, 1.0) { 0.0 } else { self.error };
        source.bytes_score() - target.bytes_score() > self.allowed + error
    }
}
