//! Whether a drain can finish, and whether the cluster tolerates fewer failures afterwards.

use braid_control::pb::{Risk, StoreState};
use braid_proto::byte_size::rounded;
use braid_proto::id::StoreId;
use braid_proto::text::counted;

use super::{ClusterLists, RiskKind, is_full, is_up};
use crate::failure_domains::{self, Labels};

/// A store that has been unresponsive for this many seconds gets no replicas, although it still counts as up.
const SILENT_SECONDS: u64 = 3;

/// The effect and the risks of draining the stores `ids` together.
pub(super) fn judge(lists: &ClusterLists, ids: &[StoreId]) -> (String, Vec<Risk>) {
    let drained = || ids.iter().filter_map(|id| lists.stores.get(id));
    let (replicas, bytes) =
        (drained().map(|store| store.replicas).sum::<u32>(), drained().map(|store| store.bytes).sum());
    let effect = match replicas {
        0 => "No replicas have to move, and no new ones arrive until the drain is stopped.".to_owned(),
        _ => format!(
            "The drain takes away {} ({}), after the leaders, and can be stopped at any time.",
            counted(replicas, "replica", "replicas"),
            rounded(bytes)
        ),
    };
    let too_few = risk_of_too_few(lists, ids).filter(|_| replicas > 0);
    (effect, [too_few, risk_to_failure_domains(lists, ids)].into_iter().flatten().collect())
}

/// Too few of the remaining stores respond. If too few stores remain at all, placement rejects the drain.
fn risk_of_too_few(lists: &ClusterLists, ids: &[StoreId]) -> Option<Risk> {
    let staying = || lists.in_use().filter(|(id, _)| !ids.contains(id));
    let (up, replicas) = (staying().filter(|(_, store)| is_up(store)).count(), lists.replicas);
    (up < replicas && staying().count() >= replicas).then(|| {
        RiskKind::TooFewStores.error(format!(
            "Only {}, and each region has {replicas} replicas: the drain cannot finish until another store is up.",
            counted(up, "other store responds", "other stores respond")
        ))
    })
}

/// Regions can survive the loss of a zone with the stores `ids`, but not without them, or only with stores that take no replicas now.
fn risk_to_failure_domains(lists: &ClusterLists, ids: &[StoreId]) -> Option<Risk> {
    let stores: Vec<(StoreId, &StoreState, Labels)> =
        lists.in_use().map(|(id, store)| (id, store, lists.location(id))).collect();
    let locations = |counts: &dyn Fn(StoreId, &StoreState) -> bool| {
        Vec::from_iter(stores.iter().filter(|(id, store, _)| counts(*id, store)).map(|(_, _, location)| location))
    };
    let label = failure_domains::widest(&lists.location_labels, &locations(&|_, _| true))?;
    let is_worse_among = |counts: &dyn Fn(&StoreState) -> bool| {
        let before = locations(&|id, store| ids.contains(&id) || counts(store));
        let after = locations(&|id, store| !ids.contains(&id) && counts(store));
        let can_spread = |stores: &[&Labels]| failure_domains::can_spread(label, stores, lists.replicas);
        after.len() >= lists.replicas && can_spread(&before) && !can_spread(&after)
    };
    let outcome =
        format!("will have a majority of its replicas in one {label}, and become unavailable if that is lost.");
    if is_worse_among(&|_| true) {
        return Some(RiskKind::FailureDomain.warning(format!("Every region {outcome}")));
    }
    let takes = |store: &StoreState| is_up(store) && store.seconds_since_heartbeat < SILENT_SECONDS && !is_full(store);
    is_worse_among(&takes).then(|| {
        let absent = lists.in_use().filter(|(id, store)| !ids.contains(id) && !takes(store));
        let absent = absent.map(|(id, _)| lists.title(id)).collect::<Vec<_>>().join(", ");
        RiskKind::FailureDomain.warning(format!(
            "The drain waits while {absent} is unresponsive or full. After its permanent removal, every region {outcome}"
        ))
    })
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::risks::fixture::kinds;

    fn risks(lists: &ClusterLists, id: u64) -> Vec<Risk> {
        judge(lists, &[StoreId(id)]).1
    }

    #[test]
    fn draining_the_last_store_of_a_third_zone_is_a_risk() {
        assert_eq!(kinds(&risks(&ClusterLists::in_zones("caab"), 1)), ["warning failure_domain"]);
        for zones in ["aabc", "abcd", "aabb", "aaaa", "abc"] {
            assert_eq!(risks(&ClusterLists::in_zones(zones), 1), [], "{zones}");
        }
    }

    #[test]
    fn a_drain_that_has_to_wait_for_its_zone_is_a_risk() {
        let with = |drained, change: fn(&mut ClusterLists)| {
            let mut lists = ClusterLists::in_zones("aaabcc");
            change(&mut lists);
            risks(&lists, drained)
        };
        assert_eq!(with(5, |_| {}), []);
        let silent = with(5, |lists| lists.store(6).seconds_since_heartbeat = 3).remove(0).text;
        assert!(silent.starts_with("The drain waits while n6 (s6) is unresponsive or full."), "{silent}");
        assert_eq!(kinds(&with(5, |lists| lists.fill(6))), ["warning failure_domain"]);
        assert_eq!(with(1, |lists| lists.fill(6)), [], "zone a has other stores");
    }

    #[test]
    fn a_store_that_does_not_respond_takes_no_replicas() {
        assert_eq!(risks(&ClusterLists::in_zones("aaa"), 1), [], "placement rejects that drain");
        for state in ["disconnected", "down"] {
            let mut lists = ClusterLists::in_zones("aaaa");
            lists.store(4).state = state.to_owned();
            let found = risks(&lists, 1);
            assert_eq!(kinds(&found), ["error too_few_stores"]);
            assert!(found[0].text.starts_with("Only 2 other stores respond"), "{found:?}");
        }
    }
}
