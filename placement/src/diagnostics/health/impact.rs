//! What it means for clients that a server or store is silent. So its finding says at once how urgent it is, and what else has to be done.

use std::collections::BTreeSet;

use braid_planner::{StoreAvailability, StoreView};
use braid_proto::id::RegionId;
use braid_proto::text::counted;

use super::{ClusterView, FindingSeverity, regions};

/// What depends on the stores of an unresponsive process.
#[derive(Clone, Debug, Default, PartialEq)]
pub struct OutageImpact {
    /// Some of their regions have no quorum, or nobody has reported some keys, which may be theirs.
    pub stops: bool,
    /// Some of their regions have a quorum, but no known leader.
    pub lacks_leaders: bool,
    /// Other regions have no quorum. That is not due to these stores.
    pub others_stop: bool,
    /// Placement's leader is new, and does not know yet whether all regions have a quorum.
    pub is_unknown: bool,
    /// Stores with almost no space that hold other replicas of their regions, as shown to administrators.
    pub full: String,
    /// They have been silent for long.
    pub is_long: bool,
    /// They were all removed, so starting the process with its directory does not help.
    pub is_given_up: bool,
    /// Since when they are unresponsive, and what happens to their replicas. Empty: they still count as up.
    pub since: String,
}

impl OutageImpact {
    /// What depends on `stores`.
    pub fn of(cluster_view: &ClusterView<'_>, stores: &[&StoreView]) -> Self {
        let (map, stopped) = (cluster_view.map(), regions::without_quorum(cluster_view));
        let held: BTreeSet<RegionId> = stores.iter().flat_map(|store| store.replicas.iter().copied()).collect();
        let shares = |other: &&StoreView| {
            let mut regions = held.iter().filter_map(|id| map.region(*id));
            other.full && other.is_up() && regions.any(|region| region.stores().any(|store| store == other.id))
        };
        let silent: Vec<&StoreView> = stores.iter().copied().filter(|store| !store.is_up()).collect();
        Self {
            stops: !stopped.is_disjoint(&held) || regions::gaps(cluster_view, |id| stopped.contains(&id)).is_some(),
            lacks_leaders: !regions::leaderless(cluster_view).is_disjoint(&held),
            others_stop: !stopped.is_subset(&held),
            is_unknown: regions::awaited(cluster_view).is_some(),
            full: cluster_view.names(map.stores().filter(shares).map(|store| store.id)),
            is_long: silent.iter().any(|store| matches!(store.state, StoreAvailability::Down { .. }))
                && !held.is_empty(),
            is_given_up: false,
            since: since(cluster_view, &silent, held.len()),
        }
    }

    /// How urgent it is to start the process again.
    pub fn rank(&self) -> FindingSeverity {
        match self.stops {
            true => FindingSeverity::Outage,
            false if self.is_long || !self.full.is_empty() => FindingSeverity::Error,
            false => FindingSeverity::Warning,
        }
    }

    /// What to do, and what works until then. `others`: the processes that are up.
    pub fn remedy(&self, others: &str) -> String {
        match (self.stops, self.full.as_str(), self.others_stop) {
            (true, "", _) => "Restart it; some keys cannot be read or written until then".to_owned(),
            (true, full, _) => {
                format!("Restart it, and free some space on {full}: some keys cannot be read or written until then")
            }
            (false, "", _) if self.is_unknown => format!("Restart it; it is not known yet what {others} can serve"),
            (false, "", _) if self.lacks_leaders => {
                "Restart it; some keys cannot be read or written until their regions have new leaders".to_owned()
            }
            (false, "", true) => format!("Restart it; {others} serve its keys until then"),
            (false, "", false) => format!("Restart it; {others} serve all keys until then"),
            (false, full, _) => format!("Restart it, and free some space on {full}: puts may fail until then"),
        }
    }
}

fn since(cluster_view: &ClusterView<'_>, silent: &[&StoreView], held: usize) -> String {
    let (now_ms, down_ms_max) = (cluster_view.dispatch().now_ms(), cluster_view.settings().config.store_down_ms_max);
    let seconds = silent
        .iter()
        .map(|store| cluster_view.leader_cache.liveness.unresponsive_across_terms(store.id, cluster_view.now).as_secs())
        .min();
    let Some(seconds) = seconds else { return String::new() };
    let begins = format!("It has been unresponsive for {seconds} s");
    let regions = counted(held, "region", "regions");
    let rebuilt =
        format!("the replicas of its {regions} are rebuilt if they have a quorum and a store can accept them");
    if held == 0 {
        begins
    } else if silent.iter().any(|store| store.is_lost(now_ms, down_ms_max)) {
        format!("{begins}, so {rebuilt}")
    } else {
        format!("{begins}; after {} s {rebuilt}", down_ms_max / 1_000)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn what_has_to_be_done_comes_first_and_is_as_urgent_as_what_fails() {
        let of = |stops, full: &str, is_long| OutageImpact {
            stops,
            full: full.to_owned(),
            is_long,
            ..OutageImpact::default()
        };
        for (impact, rank, cure) in [
            (of(false, "", false), FindingSeverity::Warning, "Restart it; the other 2 serve all keys until then"),
            (
                OutageImpact { lacks_leaders: true, ..OutageImpact::default() },
                FindingSeverity::Warning,
                "Restart it; some keys cannot be read or written until their regions have new leaders",
            ),
            (of(false, "", true), FindingSeverity::Error, "Restart it; the other 2 serve all keys until then"),
            (
                of(false, "n2 (s1)", false),
                FindingSeverity::Error,
                "Restart it, and free some space on n2 (s1): puts may fail until then",
            ),
            (of(true, "", true), FindingSeverity::Outage, "Restart it; some keys cannot be read or written until then"),
            (
                of(true, "n2 (s1)", true),
                FindingSeverity::Outage,
                "Restart it, and free some space on n2 (s1): some keys cannot be read or written until then",
            ),
            (
                OutageImpact { others_stop: true, ..OutageImpact::default() },
                FindingSeverity::Warning,
                "Restart it; the other 2 serve its keys until then",
            ),
            (
                OutageImpact { is_unknown: true, ..OutageImpact::default() },
                FindingSeverity::Warning,
                "Restart it; it is not known yet what the other 2 can serve",
            ),
        ] {
            assert_eq!((impact.rank(), impact.remedy("the other 2").as_str()), (rank, cure), "{impact:?}");
        }
    }
}
