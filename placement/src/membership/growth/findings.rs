//! A cluster that has more stores, but cannot give its regions more replicas yet.

use braid_planner::StoreView;

use crate::context::findings::{ClusterView, FindingSeverity, HealthFindings, Kind};
use crate::membership::growth::{self, GrowthObstacle};
use crate::membership::tolerance::describe_growth;

pub fn check(cluster_view: &ClusterView<'_>, found: &mut HealthFindings) {
    match growth::pending_replicas(cluster_view.context, cluster_view.leader_cache) {
        Some(growth) if !matches!(growth.obstacle, None | Some(GrowthObstacle::Unavailable)) => {
            let is_choice = growth.obstacle == Some(GrowthObstacle::AddedStores);
            let severity = if is_choice { FindingSeverity::Notice } else { FindingSeverity::Warning };
            found.add(Kind::ReplicaCount, severity, describe_growth(cluster_view.leader_cache, growth));
        }
        None if cluster_view.settings().config.keeps_only_copies => only_copies(cluster_view, found),
        _ => {}
    }
}

/// There are two stores, and one replica of each region.
fn only_copies(cluster_view: &ClusterView<'_>, found: &mut HealthFindings) {
    let (empty, holding): (Vec<&StoreView>, Vec<&StoreView>) =
        cluster_view.map().in_service().partition(|store| store.replicas.is_empty());
    let names = |stores: &[&StoreView]| cluster_view.names(stores.iter().map(|store| store.id));
    let advice = "add a third store for three replicas, or accept the risk with `braid admin scheduler set replicas=1`";
    if holding.len() > 1 {
        let text = format!("regions have one replica, so the loss of any of {} loses data: {advice}", names(&holding));
        found.warning(Kind::ReplicaCount, text);
    } else if !holding.is_empty() && !empty.is_empty() {
        let text = format!("{} gets no data, because it would hold the only replica: {advice}", names(&empty));
        found.add(Kind::ReplicaCount, FindingSeverity::Notice, text);
    }
}
