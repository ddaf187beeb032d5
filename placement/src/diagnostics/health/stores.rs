//! Unresponsive, removed, slow and lagging stores, and too few stores.

use braid_planner::risks::stop::LAGGING_APPLY_MS;
use braid_planner::{StoreAvailability, StoreView};
use braid_proto::text::counted;

use super::impact::OutageImpact;
use super::{ClusterView, HealthFindings, Kind, replaced_stores};

pub fn check(cluster_view: &ClusterView<'_>, found: &mut HealthFindings) {
    let (config, map) = (&cluster_view.settings().config, cluster_view.map());
    // For unresponsive stores whose name another store has, there is a finding of its own.
    let replaced = &cluster_view.dispatch().planner().config().replaced_stores.replaced;
    map.stores()
        .filter(|store| !replaced.contains_key(&store.id))
        .for_each(|store| unresponsive(cluster_view, store, found));
    let names = replaced_stores::findings(cluster_view.context, cluster_view.leader_cache, |id| cluster_view.name(id));
    names.into_iter().for_each(|text| found.warning(Kind::StoreName, text));
    let in_service = map.in_service().count();
    // Unresponsive and unreachable stores have findings of their own. Others are needed only once they are lost.
    let (now_ms, down_ms_max) = (cluster_view.dispatch().now_ms(), config.store_down_ms_max);
    let may_return =
        |store: &&StoreView| store.is_unreachable || (!store.is_up() && !store.is_lost(now_ms, down_ms_max));
    if in_service + map.stores().filter(may_return).count() < config.replicas && map.stores().next().is_some() {
        found.warning(
            Kind::TooFewStores,
            format!(
                "{} in service, {} as many: add stores",
                counted(in_service, "store is", "stores are"),
                counted(config.replicas, "replica of a region needs", "replicas of a region need")
            ),
        );
    }
    for (store, slow) in map.stores().filter_map(|store| Some((store, store.slow?))) {
        found.warning(Kind::StoreSlow, format!("{} {slow}", cluster_view.name(store.id)));
    }
    for store in map.stores().filter(|store| store.is_up()) {
        let seconds = cluster_view.leader_cache.liveness.pace(store.id).apply_lag_ms / 1_000;
        if seconds >= LAGGING_APPLY_MS / 1_000 {
            found.warning(Kind::StoreLags, format!(
                "{} lags {seconds} s in applying writes, and a failover to it would take as long: check its disk and CPU, or add memory",
                cluster_view.name(store.id)
            ));
        }
    }
}

fn unresponsive(cluster_view: &ClusterView<'_>, store: &StoreView, found: &mut HealthFindings) {
    let (id, name, held) = (store.id, cluster_view.name(store.id), store.replicas.len());
    match store.state {
        StoreAvailability::Up => {}
        StoreAvailability::Removed if held == 0 => {}
        StoreAvailability::Removed => {
            found.warning(
                Kind::StoreRemoved,
                format!(
                    "{name} has been removed, and {} on it until the repair ends",
                    counted(held, "region depends", "regions depend")
                ),
            );
        }
        _ if !cluster_view.is_unresponsive(id) => {}
        // The finding about the placement member in the same process says it.
        _ if cluster_view
            .members
            .iter()
            .any(|member| !member.silent.is_empty() && cluster_view.is_colocated(id, member)) => {}
        _ if !cluster_view.dispatch().may_need(id) => {
            let remove = format!(", or remove it with `braid admin store remove {id}`");
            let remove = if cluster_view.is_long_unresponsive(id) { remove.as_str() } else { "" };
            found.warning(Kind::StoreDown, format!("{name} is down, and holds no replicas: restart it{remove}"));
        }
        _ => {
            let impact = OutageImpact::of(cluster_view, &[store]);
            found.add(
                Kind::StoreDown,
                impact.rank(),
                format!("{name} is down. {}. {}", impact.remedy("the others"), impact.since),
            );
        }
    }
}
