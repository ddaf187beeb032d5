//! Recovery after a lost quorum, as administrators see and request it. `crate::recovery` does the work.

use std::collections::{BTreeMap, BTreeSet};
use std::time::Duration;

use braid_proto::elections::{self, Elections};
use braid_proto::id::{RegionId, StoreId, Term};
use braid_proto::pb::placement_command::Op;
use braid_proto::pb::{
    ChosenCopy, LostRegion as ToldRegion, LostStore, RecoverRequest, RecoverResponse, Recovery, RegionCopy,
};
use tokio::time::Instant;

use super::texts::listed;
use super::{Failed, not_committed};
use crate::leader::{Memory, Shared};
use crate::planner::map::Copy;
use crate::recovery::{LostRegion, Plan, is_back};

/// See [`said`].
const SAID: Duration = Duration::from_secs(15);

/// In this time after its leader was lost, a replica has reported itself to placement. It stays with the leader for up to one election
/// timeout, then waits some seconds and for as long as an election may take, and reports itself with one of the next heartbeats.
fn said(elections: Elections) -> Duration {
    elections.outlast(SAID) + (elections.timeout() - elections::TIMEOUT)
}

/// What would be done, or what has been done and how far it is.
pub async fn recover(shared: &Shared, term: Term, request: &RecoverRequest) -> Result<RecoverResponse, Failed> {
    shared.resync(term);
    let (answer, recovery) = look(shared, term, request)?;
    if !request.go || recovery.is_none() {
        return Ok(answer);
    }
    shared.members_know(|says| says.knows_recovery).await?;
    let turn = shared.turn().await?;
    // Again, because a store may have come back meanwhile, and another request may have given up stores and chosen replicas.
    shared.resync(term);
    let (answer, recovery) = look(shared, term, request)?;
    let Some(recovery) = recovery else { return Ok(answer) };
    let stores = recovery.lost.iter().map(|id| StoreId(*id).to_string()).collect::<Vec<_>>().join(", ");
    let regions = recovery.copies.len();
    shared.commit_in_turn(turn, term, Op::Recover(recovery)).await.map_err(not_committed)?;
    tracing::warn!(stores, regions, "stores are given up for good, and regions continue from what is left");
    shared.resync(term);
    Ok(answer)
}

/// Checks the current state. Returns the response, and the entry for placement's log if there is something new.
fn look(shared: &Shared, term: Term, request: &RecoverRequest) -> Result<(RecoverResponse, Option<Recovery>), Failed> {
    let before = shared.replica.read(|state| state.recovery().clone());
    let memory = shared.memory(term);
    memory.dispatch.ready()?;
    let map = memory.map();
    let back = before.copies.iter().filter(|chosen| is_back(map, chosen)).count();
    let is_under_way = back < before.copies.len();
    let lost = given_up(shared, &memory, &request.lost)?;
    let plan = Plan::new(map, &lost, &before);
    let spoken_of: BTreeSet<RegionId> =
        plan.waiting.values().flatten().copied().chain(plan.regions.iter().map(|lost| lost.region.id())).collect();
    let gaps = map.gaps(|id| !spoken_of.contains(&id)).map(|gaps| gaps.to_string());
    // While regions are recovering, reports on them may be missing now and then.
    objection(shared, &memory, &lost, &plan, gaps.is_some() && !is_under_way)?;
    if plan.regions.is_empty() && !is_under_way && !request.go {
        return Err(needless(shared, &lost, &plan, gaps.as_deref()));
    }

    let chosen = plan.chosen();
    let is_replaced = |old: &ChosenCopy| chosen.iter().any(|new| new.region_id == old.region_id);
    if chosen.is_empty() && !plan.regions.is_empty() && !is_under_way && !request.go {
        let nothing_left = listed(plan.regions.iter().map(|lost| lost.region.id()));
        return Err(format!("no store that is up has a copy of {nothing_left}: only a backup brings their keys back"));
    }
    let open = before.copies.iter().filter(|old| !is_back(map, old) && !is_replaced(old)).copied();
    let mut copies: Vec<ChosenCopy> = open.chain(chosen.iter().copied()).collect();
    copies.sort_unstable_by_key(|chosen| chosen.region_id);
    let answer = RecoverResponse {
        lost: lost.iter().map(|store| lost_store(shared, &memory, *store)).collect(),
        regions: plan.regions.iter().map(told).collect(),
        without_copy: gaps.unwrap_or_default(),
        decided: before.copies.len() as u32,
        back: back as u32,
        ..RecoverResponse::default()
    };
    let is_news = !chosen.is_empty() || lost.iter().any(|store| !before.lost.contains(&store.0));
    let lost = lost.into_iter().map(|store| store.0).collect();
    Ok((answer, is_news.then_some(Recovery { lost, copies })))
}

/// The stores to give up: those in the request, or all that are down, and removed ones as soon as they are silent.
fn given_up(shared: &Shared, memory: &Memory, named: &[u64]) -> Result<BTreeSet<StoreId>, Failed> {
    let (presence, now) = (&memory.presence, Instant::now());
    if named.is_empty() {
        let all = shared.replica.read(|state| {
            let store = |record: &crate::state::StoreRecord| (StoreId(record.store.id), record.removed.is_some());
            state.stores().map(store).collect::<Vec<_>>()
        });
        let is_lost = |(store, removed): &(StoreId, bool)| {
            presence.is_down(*store, now) || (*removed && !presence.is_up(*store, now))
        };
        return Ok(all.into_iter().filter(is_lost).map(|(store, _)| store).collect());
    }
    let mut lost = BTreeSet::new();
    for store in named.iter().copied().map(StoreId) {
        if shared.record(store).is_none() {
            return Err(format!("there is no store {store}; `braid admin store list` shows the stores"));
        }
        if presence.is_up(store, now) {
            return Err(format!(
                "{} was heard {} s ago: what is heard is not lost; stop its process first if it is to be given up",
                title(shared, store),
                presence.silence(store, now).as_secs()
            ));
        }
        lost.insert(store);
    }
    Ok(lost)
}

/// Why there is nothing to do. `gaps`: keys on which there are no reports.
fn needless(shared: &Shared, lost: &BTreeSet<StoreId>, plan: &Plan<'_>, gaps: Option<&str>) -> Failed {
    if !plan.waiting.is_empty() {
        return format!(
            "{}: start them",
            waiting(shared, "have their quorum as soon as these are back", &plan.waiting)
        );
    }
    if let Some(gaps) = gaps.filter(|_| !lost.is_empty()) {
        return format!("no store that is up has a copy of the {gaps}: only a backup brings them back");
    }
    let stores = titles(shared, lost.iter().copied());
    match lost.is_empty() {
        true => "no store is lost, as far as is known: none is removed or has been silent for a minute".to_owned(),
        false => format!(
            "every region has its quorum without {stores}: `braid admin store remove` gives them up, and their replicas are \
             rebuilt"
        ),
    }
}

/// Checks what must be known before anything is given up.
fn objection(
    shared: &Shared,
    memory: &Memory,
    lost: &BTreeSet<StoreId>,
    plan: &Plan<'_>,
    has_gaps: bool,
) -> Result<(), Failed> {
    if !plan.doubtful.is_empty() {
        return Err(format!(
            "{}: start them, or give them up as well with --lost",
            waiting(shared, "may have newer copies on stores that are silent", &plan.doubtful)
        ));
    }
    let up = || memory.map().stores().filter(|store| store.is_up()).map(|store| store.id);
    // Such a store may have the newest replica of a region, but never reports it.
    let older = up().find(|store| memory.presence.is_older(*store));
    if let Some(older) = older.filter(|_| !plan.regions.is_empty() || has_gaps) {
        return Err(format!("{} runs an older version: upgrade it first", title(shared, older)));
    }
    if plan.unsaid.is_empty() && !has_gaps {
        return Ok(());
    }
    let (now, said) = (Instant::now(), said(elections::current()));
    let since = lost.iter().map(|store| memory.presence.silence(*store, now)).min().unwrap_or(said);
    let early: Vec<StoreId> = up().filter(|store| since < said || memory.presence.lived(*store, now) < said).collect();
    match early.is_empty() {
        true => Ok(()),
        false => Err(format!(
            "{} has not said yet what it holds of regions without a leader; try again in {} s",
            titles(shared, early.into_iter()),
            said.as_secs()
        )),
    }
}

fn waiting(shared: &Shared, how: &str, stores: &BTreeMap<StoreId, BTreeSet<RegionId>>) -> String {
    let regions: BTreeSet<RegionId> = stores.values().flatten().copied().collect();
    let (count, names) = (regions.len(), listed(regions.into_iter()));
    format!("{count} regions ({names}) {how}: {}", titles(shared, stores.keys().copied()))
}

/// `n3 (s3)`.
fn title(shared: &Shared, store: StoreId) -> String {
    store.called(&shared.record(store).map(|record| record.name).unwrap_or_default())
}

fn titles(shared: &Shared, stores: impl Iterator<Item = StoreId>) -> String {
    stores.map(|store| title(shared, store)).collect::<Vec<_>>().join(", ")
}

fn lost_store(shared: &Shared, memory: &Memory, store: StoreId) -> LostStore {
    LostStore {
        store_id: store.0,
        name: shared.record(store).map(|record| record.name).unwrap_or_default(),
        silent_seconds: memory.presence.silence(store, Instant::now()).as_secs(),
        heard_revision: memory.presence.stats(store).map_or(0, |stats| stats.heard_revision),
    }
}

fn told(lost: &LostRegion<'_>) -> ToldRegion {
    let region = &lost.region.news.region;
    let copy = |(store, copy): &(StoreId, &Copy)| RegionCopy {
        store_id: store.0,
        peer_id: copy.peer.0,
        learner: region.peer(copy.peer).is_some_and(|peer| peer.learner),
        term: copy.last_term,
        last_index: copy.last_index,
        applied_index: copy.applied_index,
        bytes: copy.bytes,
    };
    ToldRegion { region: Some(region.clone()), copies: lost.copies.iter().map(copy).collect() }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Otherwise a region could continue from an older replica, because the store with the newest one has not reported it yet.
    #[test]
    fn replicas_have_reported_themselves_before_one_is_chosen_however_long_elections_take() {
        for seconds in [1, 4, 10, 50] {
            let elections = Elections::new(Duration::ZERO, Duration::from_secs(seconds));
            // What a store waits for before it reports a replica without a leader, and some heartbeats.
            let reported = elections.timeout() + elections.outlast(Duration::from_secs(5)) + Duration::from_secs(5);
            assert!(said(elections) > reported, "{elections:?}");
        }
    }
}
