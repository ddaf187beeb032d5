//! `braid admin region check`: compares whole regions without pauses, and says what each replica has. [`super::compare`] decides what
//! counts as a difference. The result counts like that of a pass.

use std::time::Duration;

use braid_control::pb::checked_region::Verdict;
use braid_control::pb::{CheckedRegion, CheckedReplica, RegionCheckResponse};
use braid_proto::frozen_text::NO_SUCH_REGION;
use braid_proto::id::{RegionId, Term};
use braid_proto::key::KeyRange;
use braid_proto::pb::ReplicaDifference;
use futures::{StreamExt as _, stream};
use tokio::time::{Instant, sleep, timeout_at};

use super::compare::{ComparisonAttempt, ComparisonProgress, ReplicaComparer};
use super::{TICK, forget, report};
use crate::context::PlacementContext;

/// Regions that are compared at the same time. A store computes few hashes at once, so this only keeps several stores busy.
const REGIONS_AT_ONCE: usize = 8;
/// How long a new leader may take to learn the regions.
const READY_TIMEOUT: Duration = Duration::from_secs(30);

/// Compares the replicas of the region `only`, or of all regions if that is invalid. Replicas that have not answered by the `deadline`
/// are listed without a hash. `None`: this member no longer leads in `term`.
pub async fn check(
    context: &PlacementContext,
    term: Term,
    only: RegionId,
    deadline: Instant,
) -> Option<RegionCheckResponse> {
    let comparer = ReplicaComparer::on_request(context, term, deadline);
    let deposed = async {
        while context.leads(term) {
            sleep(TICK).await;
        }
    };
    tokio::select! {
        biased;
        () = deposed => None,
        checked = check_regions(&comparer, only, deadline) => Some(match checked {
            Ok(regions) => RegionCheckResponse { regions, failed: String::new() },
            Err(why) => RegionCheckResponse { regions: Vec::new(), failed: why.to_owned() },
        }),
    }
}

async fn check_regions(
    comparer: &ReplicaComparer<'_>,
    only: RegionId,
    deadline: Instant,
) -> Result<Vec<CheckedRegion>, &'static str> {
    if timeout_at(deadline.min(Instant::now() + READY_TIMEOUT), comparer.newest_window()).await.is_err() {
        return Err("the placement leader is not ready: `braid admin health` shows why");
    }
    let mut rest = Some(KeyRange::default());
    if only.is_valid() {
        let leader_cache = comparer.context.leader_cache(comparer.term);
        rest = Some(leader_cache.map().region(only).ok_or(NO_SUCH_REGION)?.reported.region.range());
    }
    let mut parts = Vec::new();
    while let Some(keys) = rest {
        let part = comparer.first_part(&keys);
        rest = after(keys, &part);
        parts.push(check_part(comparer, part));
    }
    let mut regions: Vec<CheckedRegion> = stream::iter(parts).buffered(REGIONS_AT_ONCE).concat().await;
    let id = |checked: &CheckedRegion| checked.region.as_ref().map_or(0, |region| region.id);
    if regions.iter().any(|checked| id(checked) == 0) {
        return Err("no store has reported some of the keys: `braid admin health` lists them");
    }
    // A region that has absorbed its neighbour meanwhile was compared for both parts.
    regions.dedup_by(|next, before| next.region == before.region);
    regions.retain(|checked| !only.is_valid() || id(checked) == only.0);
    Ok(regions)
}

/// Compares the regions that have `keys`: one, unless it is split meanwhile.
async fn check_part(comparer: &ReplicaComparer<'_>, keys: KeyRange) -> Vec<CheckedRegion> {
    let (mut regions, mut rest) = (Vec::new(), Some(keys));
    while let Some(keys) = rest {
        let attempt = comparer.compare_until_conclusive(&keys, &mut ComparisonProgress::default(), false).await;
        rest = after(keys, &attempt.keys);
        let (KeyRange { start, end }, is_partial) = (attempt.keys.clone(), !attempt.missing.is_empty());
        let difference = ReplicaDifference { region_id: attempt.region.id, stores: attempt.differing(), start, end };
        if !difference.stores.is_empty() {
            report(comparer.context, comparer.term, difference, is_partial);
        } else if !is_partial {
            forget(comparer.context, comparer.term, attempt.region.region_id(), &attempt.keys);
        }
        regions.push(checked(attempt));
    }
    regions
}

/// What is left of `keys` after their `first` part.
fn after(keys: KeyRange, first: &KeyRange) -> Option<KeyRange> {
    let rest = KeyRange { start: first.end.clone(), end: keys.end };
    (!rest.start.is_empty() && !rest.is_empty()).then_some(rest)
}

fn checked(attempt: ComparisonAttempt) -> CheckedRegion {
    let (differing_stores, mut flaws) = (attempt.differing(), attempt.flaws());
    let verdict = match (differing_stores.is_empty(), attempt.missing.is_empty()) {
        (false, _) => Verdict::Different,
        (true, true) => Verdict::Same,
        (true, false) => Verdict::Incomplete,
    };
    let hashed = attempt.pieces.into_iter().map(|(store, piece)| (store, piece.hash, String::new()));
    let missing = attempt.missing.into_iter().map(|(store, why)| (store, None, why));
    let mut replicas: Vec<CheckedReplica> = hashed
        .chain(missing)
        .map(|(store_id, hash, failed)| CheckedReplica {
            store_id,
            hash,
            failed,
            flaw: flaws.remove(&store_id).unwrap_or_default(),
        })
        .collect();
    replicas.sort_by_key(|replica| replica.store_id);
    CheckedRegion {
        region: Some(attempt.region),
        revision: attempt.window.revision,
        boundary: attempt.window.boundary,
        replicas,
        verdict: verdict.into(),
        differing_stores,
    }
}
