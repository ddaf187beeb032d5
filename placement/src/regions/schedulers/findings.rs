//! Paused schedulers, and drains that are waiting.

use braid_planner::{SchedulerKind as Scheduler, StoreAvailability, StoreView};

use crate::context::findings::{ClusterView, HealthFindings, Kind};
use crate::regions::texts::{begins_paused, drain_waits};
use crate::state::StoreRecord;

/// An empty store that is still drained after this many milliseconds was probably forgotten.
const FORGOTTEN_MS: u64 = 3_600_000;

pub fn check(cluster_view: &ClusterView<'_>, found: &mut HealthFindings) {
    let planner = cluster_view.dispatch().planner();
    let expected = |kind: Scheduler| begins_paused(kind, &cluster_view.context.setup.paused);
    let paused: Vec<&str> = Scheduler::ALL
        .into_iter()
        .filter(|kind| planner.is_paused(*kind) && !expected(*kind))
        .map(Scheduler::name)
        .collect();
    if !paused.is_empty() {
        found.warning(
            Kind::SchedulersPaused,
            format!(
                "schedulers are paused: {}; `braid admin scheduler resume {}` resumes them",
                paused.join(", "),
                paused.join(" ")
            ),
        );
    }
    for store in planner.map().stores().filter(|store| store.draining) {
        let why = drain_waits(cluster_view.dispatch(), store.id);
        let (name, id, now_ms) = (cluster_view.name(store.id), store.id, cluster_view.dispatch().now_ms());
        if !why.is_empty() && store.state != StoreAvailability::Removed {
            let advice = if store.is_up() { ", so keep it running" } else { "" };
            let stop = match cluster_view.records.get(&id).is_some_and(|record| record.drain.is_some()) {
                true => format!("; `braid admin store drain {id} --stop` cancels it"),
                false => String::new(),
            };
            found.warning(Kind::Drain, format!("the drain of {name} is waiting{advice}: {why}{stop}"));
        } else if cluster_view.context.record(id).is_some_and(|record| is_forgotten(store, &record, now_ms)) {
            found.warning(Kind::Drain, format!(
                "{name} is up, but empty, because it was drained: use it again with `braid admin store drain {id} --stop`, \
                 or stop it and remove it"
            ));
        }
    }
}

/// Whether an administrator has drained a store and seems to have forgotten it. The stores of learners are kept empty too, but nobody has
/// drained them, so their records say nothing of a drain.
fn is_forgotten(store: &StoreView, record: &StoreRecord, now_ms: u64) -> bool {
    let is_old = record.drain.is_some_and(|drain| now_ms.saturating_sub(drain.since_ms) > FORGOTTEN_MS);
    is_old && record.removed.is_none() && store.is_up() && store.replicas.is_empty()
}

#[cfg(test)]
mod tests {
    use std::collections::BTreeMap;

    use braid_planner::RegionMap;
    use braid_proto::id::StoreId;
    use braid_proto::pb::Store;

    use super::*;
    use crate::state::DrainRecord;

    #[test]
    fn only_a_drain_that_an_administrator_began_can_be_forgotten() {
        let mut map = RegionMap::new(Vec::new());
        map.put_store(StoreId(1), BTreeMap::new(), 1.0);
        map.store_mut(StoreId(1)).draining = true;
        let store = map.store(StoreId(1)).expect("it has joined");
        let is_forgotten = |drain: Option<DrainRecord>, now_ms: u64| {
            let record = StoreRecord {
                store: Store::default(),
                name: "n1".to_owned(),
                held_peers: false,
                set_labels: BTreeMap::new(),
                weight: 1.0,
                evicts_leaders: false,
                drain,
                kernel: 0,
                removed: None,
            };
            is_forgotten(store, &record, now_ms)
        };
        let drain = Some(DrainRecord { since_ms: 1_000, replicas: 4, leaders: 1 });
        assert!(!is_forgotten(drain, FORGOTTEN_MS));
        assert!(is_forgotten(drain, 2 * FORGOTTEN_MS));
        assert!(!is_forgotten(None, 2 * FORGOTTEN_MS), "the store of a learner stays empty until it is promoted");
    }
}
