//! Checks whether all replicas of a region have the same data, by asking each of them for its hash at the same bound.
//!
//! 1. Ask placement for the regions, their replicas, and the addresses of the stores. A proxy itself only knows regions that it has sent
//!    requests to, and only until they move.
//! 2. For each region, take a bound and ask the store of every peer, leader or not.
//! 3. If a region has changed in the meantime, look it up again, because it may have been split. If a store has dropped more history than
//!    the bound allowed for, all replicas of the region start again with a newer one.
//! 4. Determine the verdict ([`judge`]). Replicas without a hash are listed with the reason, and the verdict is incomplete.
//!
//! Nothing is repaired: a difference is caused by a fault of the disk, the machine or the program, and a person should look at it before
//! data is thrown away.

use std::sync::Arc;
use std::time::Duration;

use braid_insight::replicas::minority;
use braid_proto::error;
use braid_proto::id::{RegionId, StoreId};
use braid_proto::key::KeyRange;
use braid_proto::pb::checked_region::Verdict;
use braid_proto::pb::refusal::Reason;
use braid_proto::pb::{
    CheckedRegion, CheckedReplica, HashRequest, HashResponse, Refusal, Region, RegionCheckRequest, RegionCheckResponse,
    RouteRequest, region_request, region_response,
};
use braid_store_client::bound;
use braid_store_client::deadline::Patience;
use braid_store_client::regions::NoAnswer;
use braid_store_client::retry;
use braid_store_client::route::Route;
use futures::future::{BoxFuture, join_all};
use futures::stream::{StreamExt, TryStreamExt};
use tokio::time::Instant;
use tonic::Status;

use crate::cluster::admin::refusal;
use crate::cluster::hash_kv::FANOUT;
use crate::shared::Shared;

/// How long to wait for a replica to become reachable and to catch up to the bound.
const CATCH_UP: Duration = Duration::from_secs(5);
/// After this many attempts to reach a store, placement is asked for its address again.
const REFRESH_EVERY: u32 = 4;
/// Regions per request to placement.
const ROUTES_PAGE: u32 = 1_024;

/// Compares the replicas of one region or of all.
///
/// # Errors
/// The list of regions is not available.
pub async fn check(
    shared: &Shared,
    request: RegionCheckRequest,
    patience: Patience,
) -> Result<RegionCheckResponse, Status> {
    let only = RegionId(request.region_id);
    let span = match only.is_valid() {
        false => KeyRange::default(),
        true => match shared.regions.router.locate(only, patience.deadline).await.map_err(refusal)? {
            Some(range) => range,
            None => return Ok(RegionCheckResponse { failed: "there is no such region".to_owned(), regions: vec![] }),
        },
    };
    let mut regions = check_span(shared, span, 0, patience).await?;
    regions.retain(|checked| !only.is_valid() || checked.region.as_ref().is_some_and(|region| region.id == only.0));
    Ok(RegionCheckResponse { regions, failed: String::new() })
}

/// Loads placement's knowledge of the regions and stores in `span`. Newer information from stores is kept.
async fn learn(shared: &Shared, span: &KeyRange, patience: Patience) -> Result<(), Status> {
    let mut key = span.start.clone();
    loop {
        let request = RouteRequest { key: key.clone(), limit: ROUTES_PAGE, stores_version: 0 };
        let answer = shared.placement.get_routes(request, patience.deadline).await.map_err(refusal)?;
        shared.regions.learn_stores(&answer.stores);
        let regions: Vec<Region> = answer.routes.into_iter().filter_map(|route| route.region).collect();
        let end = regions.last().map(|region| region.end.clone()).unwrap_or_default();
        shared.regions.router.learn(regions);
        // An empty end means the last region. Or placement has a gap, which is filled when the routes are used.
        if end <= key || (!span.end.is_empty() && end >= span.end) {
            return Ok(());
        }
        key = end;
    }
}

/// Compares the replicas of every region in `span`. `attempt` counts how often these keys were looked up again.
fn check_span(
    shared: &Shared,
    span: KeyRange,
    attempt: u32,
    patience: Patience,
) -> BoxFuture<'_, Result<Vec<CheckedRegion>, Status>> {
    Box::pin(async move {
        learn(shared, &span, patience).await?;
        let pieces = shared.regions.pieces(&span, patience).await?;
        let checks: Vec<_> = pieces
            .into_iter()
            .map(|(route, piece)| async move {
                match check_region(shared, &route, patience).await {
                    Some(checked) => Ok(vec![checked]),
                    None if patience.is_over() => Ok(vec![unchecked(&route, "the region has changed meanwhile")]),
                    None => {
                        tokio::time::sleep(retry::pause(attempt)).await;
                        check_span(shared, piece, attempt + 1, patience).await
                    }
                }
            })
            .collect();
        // A region is always checked as a whole, even if only a part of it was requested, so after a change it may appear twice.
        let mut regions: Vec<CheckedRegion> = futures::stream::iter(checks).buffered(FANOUT).try_concat().await?;
        regions.dedup_by(|next, before| next.region == before.region);
        Ok(regions)
    })
}

/// Compares the replicas of one region. `None` if it has changed in the meantime.
async fn check_region(shared: &Shared, route: &Arc<Route>, patience: Patience) -> Option<CheckedRegion> {
    let mut attempt = 0;
    loop {
        let bound = match bound::take(&shared.numbers, patience).await {
            Ok(bound) => bound,
            Err(error) => return Some(unchecked(route, error.message)),
        };
        let op = region_request::Op::Hash(HashRequest {
            revision: bound.revision,
            boundary: bound.compacted,
            start: Default::default(),
            end: Default::default(),
            catch_up_ms: CATCH_UP.as_millis() as u32,
            piece_bytes: 0,
        });
        let stores = route.peers.iter().map(|peer| StoreId(peer.store_id));
        let results = join_all(stores.map(|store| ask(shared, route, store, &op, patience))).await;
        if results.iter().any(|result| matches!(result, ReplicaResult::Moved)) {
            return None;
        }
        if results.iter().any(|result| matches!(result, ReplicaResult::Overtaken)) && !patience.is_over() {
            tokio::time::sleep(retry::pause(attempt)).await;
            attempt += 1;
            continue;
        }
        let replicas = route.peers.iter().zip(results).map(|(peer, result)| {
            let (hash, failed) = match result {
                ReplicaResult::Hash(hash) => (Some(hash), String::new()),
                ReplicaResult::Failed(why) => (None, why),
                ReplicaResult::Overtaken | ReplicaResult::Moved => {
                    (None, "a compaction has overtaken the check".to_owned())
                }
            };
            CheckedReplica { store_id: peer.store_id, hash, failed }
        });
        let mut replicas: Vec<CheckedReplica> = replicas.collect();
        replicas.sort_by_key(|replica| replica.store_id);
        let (verdict, differing_stores) = judge(&replicas);
        return Some(CheckedRegion {
            region: Some(region_of(route)),
            revision: bound.revision,
            boundary: bound.compacted,
            replicas,
            verdict: verdict.into(),
            differing_stores,
        });
    }
}

/// The result for one replica.
enum ReplicaResult {
    Hash(HashResponse),
    Failed(String),
    /// The store has dropped more than the bound allowed for.
    Overtaken,
    /// The region has changed.
    Moved,
}

/// Asks the replica on `store`, and retries while that may help.
async fn ask(
    shared: &Shared,
    route: &Arc<Route>,
    store: StoreId,
    op: &region_request::Op,
    patience: Patience,
) -> ReplicaResult {
    let give_up = patience.deadline.min(Instant::now() + CATCH_UP);
    let mut attempt = 0;
    loop {
        let refusal = match shared.regions.ask_replica(route, store, op, patience).await {
            Ok(region_response::Result::Hash(hash)) => return ReplicaResult::Hash(hash),
            Ok(region_response::Result::Error(error)) if error.message == error::COMPACTED.message => {
                return ReplicaResult::Overtaken;
            }
            Ok(region_response::Result::Error(error)) => return ReplicaResult::Failed(error.message),
            Ok(region_response::Result::Refusal(refusal)) => refusal,
            Ok(_) => return ReplicaResult::Failed("it sent a response of the wrong type".to_owned()),
            Err(NoAnswer::Failed(_) | NoAnswer::Spread | NoAnswer::TooLarge) => {
                return ReplicaResult::Failed("it does not answer in time".to_owned());
            }
        };
        let why = match explain(refusal) {
            RefusalEffect::Failed(why) => return ReplicaResult::Failed(why),
            RefusalEffect::Elsewhere(regions) => {
                shared.regions.router.learn(regions);
                if !shared.regions.router.is_current(route, &route.range.start) {
                    return ReplicaResult::Moved;
                }
                "it does not know the latest change of the region yet"
            }
            // The replica or the store may have moved.
            refused @ (RefusalEffect::Absent | RefusalEffect::Unreachable) => {
                // Placement was queried just before the check, so for a store that is merely unreachable it is queried again only from time
                // to time.
                let asks = matches!(refused, RefusalEffect::Absent) || attempt % REFRESH_EVERY == REFRESH_EVERY - 1;
                if asks && let Err(why) = shared.regions.router.refresh(&route.range.start, give_up).await {
                    tracing::debug!(%why, "cannot get a newer route");
                }
                if !shared.regions.router.is_current(route, &route.range.start) {
                    return ReplicaResult::Moved;
                }
                match refused {
                    RefusalEffect::Absent => "the store has no such replica",
                    _ => "the store cannot be reached",
                }
            }
            RefusalEffect::Busy => "the store is busy",
        };
        let pause = retry::pause(attempt);
        if Instant::now() + pause >= give_up {
            return ReplicaResult::Failed(why.to_owned());
        }
        tokio::time::sleep(pause).await;
        attempt += 1;
    }
}

/// What a refusal means for the check.
enum RefusalEffect {
    /// The time is over.
    Failed(String),
    /// The regions that the store knows.
    Elsewhere(Vec<Region>),
    Absent,
    Unreachable,
    Busy,
}

fn explain(refusal: Refusal) -> RefusalEffect {
    match refusal.reason {
        Some(Reason::TimedOut(late)) => RefusalEffect::Failed(late.what),
        Some(Reason::EpochMismatch(mismatch)) => RefusalEffect::Elsewhere(mismatch.current),
        Some(Reason::RegionNotFound(_)) => RefusalEffect::Absent,
        Some(Reason::NotLeader(_) | Reason::Unknown(_)) => RefusalEffect::Unreachable,
        Some(Reason::Busy(_) | Reason::DiskFull(_) | Reason::TooLarge(_)) | None => RefusalEffect::Busy,
    }
}

/// A region whose replicas were not asked.
fn unchecked(route: &Route, why: &str) -> CheckedRegion {
    let replica =
        |peer: &braid_proto::pb::Peer| CheckedReplica { store_id: peer.store_id, hash: None, failed: why.to_owned() };
    CheckedRegion {
        region: Some(region_of(route)),
        replicas: route.peers.iter().map(replica).collect(),
        verdict: Verdict::Incomplete.into(),
        ..CheckedRegion::default()
    }
}

fn region_of(route: &Route) -> Region {
    Region {
        id: route.region.0,
        start: route.range.start.clone(),
        end: route.range.end.clone(),
        epoch: Some(route.epoch),
        peers: route.peers.clone(),
    }
}

/// The verdict for the hashes, and the stores that differ from the majority; all of them if there is none.
fn judge(replicas: &[CheckedReplica]) -> (Verdict, Vec<u64>) {
    let hashes: Vec<_> = replicas.iter().filter_map(|replica| Some((replica.store_id, replica.hash?))).collect();
    let differing = minority(&hashes);
    match hashes.len() == replicas.len() {
        _ if !differing.is_empty() => (Verdict::Different, differing),
        true => (Verdict::Same, differing),
        false => (Verdict::Incomplete, differing),
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// One replica for each letter, on stores 1, 2, ...: its hash, or '-' for none.
    fn judged(letters: &str) -> (Verdict, Vec<u64>) {
        let replica = |(store_id, letter): (u64, char)| {
            let hash = (letter != '-').then(|| HashResponse { crc: letter.into(), ..HashResponse::default() });
            CheckedReplica { store_id, hash, failed: String::new() }
        };
        judge(&(1..).zip(letters.chars()).map(replica).collect::<Vec<_>>())
    }

    #[test]
    fn the_minority_differs_and_without_a_majority_everybody() {
        let different = |stores: &[u64]| (Verdict::Different, stores.to_vec());
        assert_eq!(judged("aaa"), (Verdict::Same, vec![]));
        assert_eq!(judged("a"), (Verdict::Same, vec![]));
        assert_eq!(judged("aab"), different(&[3]));
        assert_eq!(judged("baa"), different(&[1]));
        assert_eq!(judged("abc"), different(&[1, 2, 3]));
        assert_eq!(judged("ab"), different(&[1, 2]));
        assert_eq!(judged("aabba"), different(&[3, 4]));
        assert_eq!(judged("aabbc"), different(&[1, 2, 3, 4, 5]));
    }

    #[test]
    fn a_missing_answer_leaves_the_verdict_open_unless_others_differ() {
        assert_eq!(judged("aa-"), (Verdict::Incomplete, vec![]));
        assert_eq!(judged("a--"), (Verdict::Incomplete, vec![]));
        assert_eq!(judged("---"), (Verdict::Incomplete, vec![]));
        assert_eq!(judged("ab-"), (Verdict::Different, vec![1, 2]));
        assert_eq!(judged("aab-"), (Verdict::Different, vec![3]));
    }

    #[test]
    fn the_same_checksum_of_another_length_differs() {
        let replica = |store_id, bytes| CheckedReplica {
            store_id,
            hash: Some(HashResponse { crc: 7, bytes, keys: 1, versions: 1 }),
            failed: String::new(),
        };
        assert_eq!(judge(&[replica(1, 5), replica(2, 5), replica(3, 6)]), (Verdict::Different, vec![3]));
    }
}
