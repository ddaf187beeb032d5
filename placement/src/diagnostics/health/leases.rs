//! Leases that fill the memory which a store has for them, or nearly do.

use braid_proto::byte_size::rounded;

use super::{ClusterView, FindingSeverity, HealthFindings, Kind};
use crate::stores::lease_memory::LeaseMemory;

const NEARLY_FULL_PERCENT: u64 = 80;

pub fn check(cluster_view: &ClusterView<'_>, found: &mut HealthFindings) {
    let fullest = LeaseMemory::of_fullest_store(cluster_view.map(), &cluster_view.leader_cache.liveness);
    let Some(memory) = fullest.filter(|memory| memory.percent() >= NEARLY_FULL_PERCENT) else { return };
    let (severity, tense) =
        if memory.is_full() { (FindingSeverity::Error, "are") } else { (FindingSeverity::Warning, "will soon be") };
    let (percent, limit, store) = (memory.percent(), rounded(memory.bytes_max), cluster_view.name(memory.store));
    found.add(Kind::TooManyLeases, severity, format!(
        "lease grants {tense} rejected, because leases take {percent} % of the {limit} that {store} has for them: revoke unused \
         leases, or give that store more memory"
    ));
}
