//! Finds the stores that send heartbeats, although others cannot connect to them: a wrong advertised address, or a firewall that allows only
//! outgoing connections.
//!
//! 1. A store is suspected if none of its replicas responds to a leader. That includes an empty store, which nobody has a reason to call.
//!    The placement leader connects to such a store itself.
//! 2. A store is also suspected if more stores fail to reach it than one of those, the *witness*, fails to reach. Otherwise the witness may
//!    be the one that is cut off. The leader asks the witness to connect, until that succeeds.
//! 3. A store is unreachable if two checks in a row fail, with a heartbeat in between. So a store that has just stopped is not.
//!
//! Stores that serve are never checked by the leader alone, whose own network or certificate may be at fault (docs/decisions/gray-failures.md).

use std::collections::BTreeMap;
use std::time::Duration;

use braid_planner::{Operator, StoreView};
use braid_proto::election_timing::plus_round_trips;
use braid_proto::id::{RegionId, StoreId, Term};
use futures::StreamExt as _;
use tokio::time::{Instant, sleep};

use crate::context::{LeaderCache, PlacementContext};

/// The pause between two rounds of checks: two heartbeats.
const INTERVAL: Duration = Duration::from_secs(2);
/// Time limit of a check, which takes up to two connections and two calls.
const CHECK_TIMEOUT: Duration = Duration::from_secs(3);
/// How many stores are checked at once.
const CHECKS_MAX: usize = 64;

/// A failed attempt to connect to a store.
#[derive(Debug)]
pub struct FailedCheck {
    /// The store that has tried; `None`: the placement leader.
    pub witness: Option<StoreId>,
    pub why: String,
}

/// Keeps the dispatcher's unreachable stores current for as long as it is polled.
pub async fn run(context: &PlacementContext, term: Term) {
    let mut failed_at: BTreeMap<StoreId, Instant> = BTreeMap::new();
    loop {
        sleep(INTERVAL).await;
        let suspects = suspects(&context.leader_cache(term));
        let checks: Vec<_> = suspects.into_iter().map(|(id, witness)| check(context, id, witness)).collect();
        let results: Vec<_> = futures::stream::iter(checks).buffer_unordered(CHECKS_MAX).collect().await;
        let mut failed: BTreeMap<StoreId, FailedCheck> = results.into_iter().flatten().collect();
        let before = std::mem::replace(&mut failed_at, failed.keys().map(|id| (*id, Instant::now())).collect());
        let mut leader_cache = context.leader_cache(term);
        failed.retain(|id, _| before.get(id).is_some_and(|at| leader_cache.liveness.last_seen_at(*id) > Some(*at)));
        let dispatch = &mut leader_cache.dispatch;
        for (id, FailedCheck { why, .. }) in &failed {
            if !dispatch.unreachable.contains_key(id) {
                tracing::warn!(store = %id, why, "a store sends heartbeats, but cannot be reached, so it gets no replicas");
                let brings = |operator: &Operator| operator.remaining_steps().iter().any(|step| step.brings(*id));
                dispatch.end(&format!("{id} cannot be reached"), brings);
            }
        }
        dispatch.unreachable = failed;
    }
}

async fn check(context: &PlacementContext, id: StoreId, witness: Option<StoreId>) -> Option<(StoreId, FailedCheck)> {
    let connect = |to: StoreId, onward: Option<StoreId>| {
        Some(context.orders.check_connection(&context.store(to)?, onward, plus_round_trips(CHECK_TIMEOUT)))
    };
    let why = connect(witness.unwrap_or(id), witness.map(|_| id))?.await.err()?.why;
    // A failure says nothing about the store if the witness could not be asked.
    if let Some(witness) = witness {
        connect(witness, None)?.await.ok()?;
    }
    Some((id, FailedCheck { witness, why }))
}

/// The stores to check, each with its witness.
fn suspects(leader_cache: &LeaderCache) -> BTreeMap<StoreId, Option<StoreId>> {
    let map = leader_cache.map();
    let is_up = |id: &StoreId| map.store(*id).is_some_and(StoreView::is_up);
    let missed_by = |id: StoreId| {
        let links = leader_cache.liveness.links(id).iter().filter(|link| link.not_reached_seconds > 0);
        (id, links.map(|link| StoreId(link.store_id)).filter(is_up).collect())
    };
    let up = || map.stores().filter(|store| store.is_up());
    let missed: BTreeMap<StoreId, Vec<StoreId>> = up().map(|store| missed_by(store.id)).collect();
    // Nobody reports a link to a store that has lost its replicas meanwhile. So its witness stays, unless that misses other stores too.
    let unreachable = &leader_cache.dispatch.unreachable;
    let is_sound = |id: &StoreId| missed.get(id).is_some_and(|ids| ids.iter().all(|id| unreachable.contains_key(id)));
    let earlier = unreachable.iter().filter_map(|(id, failed)| Some((*id, failed.witness.filter(is_sound)?)));
    let witnesses: BTreeMap<StoreId, StoreId> = earlier.chain(witnesses(&missed)).collect();
    let serves = |store: &StoreView| {
        let responds = |id: &RegionId| {
            map.region(*id).is_some_and(|region| {
                region.reported.region.peer_on(store.id).is_some_and(|peer| region.responds(map, peer))
            })
        };
        store.replicas.iter().any(responds)
    };
    let suspected = up().filter(|store| witnesses.contains_key(&store.id) || !serves(store));
    suspected.map(|store| (store.id, witnesses.get(&store.id).copied())).collect()
}

/// The stores that have a witness, each with one. `missed` has the stores that each store fails to reach.
fn witnesses(missed: &BTreeMap<StoreId, Vec<StoreId>>) -> BTreeMap<StoreId, StoreId> {
    let mut reports: BTreeMap<StoreId, usize> = BTreeMap::new();
    missed.values().flatten().for_each(|id| *reports.entry(*id).or_default() += 1);
    let links = missed.iter().flat_map(|(witness, ids)| ids.iter().map(move |id| (*id, *witness)));
    links.filter(|(id, witness)| reports[id] > missed[witness].len()).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The stores with a witness, if these links from a store to another one are broken.
    fn suspected(links: &[(u64, u64)]) -> Vec<u64> {
        let mut missed: BTreeMap<StoreId, Vec<StoreId>> = BTreeMap::new();
        links.iter().for_each(|(from, to)| missed.entry(StoreId(*from)).or_default().push(StoreId(*to)));
        witnesses(&missed).into_keys().map(|id| id.0).collect()
    }

    #[test]
    fn the_smaller_side_of_a_partition_is_suspected() {
        assert_eq!(suspected(&[(1, 3), (2, 3)]), [3]);
        assert_eq!(suspected(&[(1, 3), (2, 3), (3, 1), (3, 2)]), [3]);
        let across = [1, 2, 3].into_iter().flat_map(|one| [(one, 4), (one, 5), (4, one), (5, one)]);
        assert_eq!(suspected(&Vec::from_iter(across)), [4, 5]);
        assert!(suspected(&[(1, 2), (2, 1)]).is_empty(), "a single link");
        assert!(suspected(&[(1, 2), (1, 3), (1, 4)]).is_empty(), "the first store reaches nobody");
    }
}
