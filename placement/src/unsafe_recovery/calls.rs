//! Recovery after a lost quorum, as administrators request it, and as it goes on without them. `crate::unsafe_recovery` has the rules.

use std::collections::BTreeSet;
use std::time::Duration;

use braid_control::pb::placement_command::Op;
use braid_control::pb::{ChosenCopy, LostRegion, LostStore, RecoverRequest, RecoverResponse, Recovery, RegionCopy};
use braid_planner::{RegionView, UnreportedRange, UnreportedRanges};
use braid_proto::error;
use braid_proto::frozen_text::TOO_EARLY;
use braid_proto::id::{RegionId, StoreId, Term};
use braid_proto::key::KeyRange;
use braid_proto::pb::cluster_event::Kind;
use braid_proto::pb::{CopyRevision, CreateRegionsRequest, Region, StoreHeartbeatRequest, StoreHeartbeatResponse};
use braid_proto::text::counted;
use tokio::time::{Instant, sleep, timeout_at};

use crate::backups::{change_history_id, note_recovery};
use crate::compaction::{self, CompactionFailure};
use crate::context::event_log::event;
use crate::context::{AdminFailure, LeaderCache, PlacementContext, not_committed};
use crate::regions::texts::listed;
use crate::stores::inventory::{ReplicaInventory, has_peer_on};
use crate::unsafe_recovery::decision::{self, RecoveryStage};
use crate::unsafe_recovery::plan::{RecoveryChoice, RecoveryPlan, SurvivingReplica};

/// How long a request waits for the census before it is told to try again: one heartbeat asks for it, and the next one brings it.
const CENSUS_TIMEOUT: Duration = Duration::from_secs(3);
/// Time between two checks of a recovery that nobody asks about.
const TEND_PAUSE: Duration = Duration::from_secs(1);
/// How long a store may take to create empty regions before it is asked again.
const CREATE_TIMEOUT: Duration = Duration::from_secs(5);

/// The response, and the entry for placement's log if there is something new.
type RecoveryCheckResult = (RecoverResponse, Option<Recovery>);

/// What would be done, or what has been done and how far it is.
pub async fn recover(
    context: &PlacementContext,
    term: Term,
    request: &RecoverRequest,
) -> Result<RecoverResponse, AdminFailure> {
    context.leader_cache(term).inventory.request(Instant::now());
    let deadline = Instant::now() + CENSUS_TIMEOUT;
    loop {
        let next_report = context.report_arrived.notified();
        let is_taken = complete_inventory(context, &context.leader_cache(term)).is_ok();
        if is_taken || timeout_at(deadline, next_report).await.is_err() {
            break;
        }
    }
    decide(context, term, Some(request)).await
}

/// Takes what a heartbeat says for recoveries, and answers it.
pub fn on_heartbeat(
    context: &PlacementContext,
    leader_cache: &mut LeaderCache,
    beat: &mut StoreHeartbeatRequest,
    answer: &mut StoreHeartbeatResponse,
) {
    let (store, now) = (StoreId(beat.store_id), Instant::now());
    let missed = beat.holdings.as_mut().map(|holdings| std::mem::take(&mut holdings.missed)).unwrap_or_default();
    let is_fenced = beat.holdings.as_ref().is_some_and(|holdings| holdings.fenced > 0);
    leader_cache.inventory.on_heartbeat(store, beat.incarnation, beat.holdings.take(), now);
    missed.iter().for_each(|replica| leader_cache.dispatch.on_peer_lost(replica));
    let is_open = context.replica.read(|state| {
        let unled = beat.unled.iter().chain(&missed);
        answer.superseded =
            unled.filter_map(|it| decision::superseded(state.recovery(), leader_cache.map(), it)).collect();
        !state.recovery().copies.is_empty()
    });
    if is_open || is_fenced {
        leader_cache.inventory.request(now);
        context.recovering.notify_one();
        let inventory = leader_cache.inventory.of(up(context, leader_cache).into_iter());
        context.replica.read(|state| {
            let is_removed = |store| state.store(store).is_some_and(|record| record.removed.is_some());
            answer.forced = decision::orders(state.recovery(), &inventory, store);
            // Stores would keep compacted events for a while, and open watches would resume from them.
            if !state.recovery().copies.is_empty() && !state.closed_by().restore {
                answer.drop_below = answer.drop_below.max(state.marks().boundary());
            }
            answer.check_leases = decision::carried_out(state.recovery(), &inventory, is_removed).unwrap_or_default();
        });
    }
    answer.wants_census = leader_cache.inventory.is_wanted(now);
}

/// Does what needs no administrator, for as long as this member leads.
pub async fn run_unattended(context: &PlacementContext, term: Term) {
    loop {
        context.recovering.notified().await;
        if let Err(why) = decide(context, term, None).await {
            tracing::debug!(why, "recovery is pending");
        }
        if let Err(why) = create_empty(context, term).await {
            tracing::warn!(why, "failed to create empty regions for recovery");
        }
        sleep(TEND_PAUSE).await;
    }
}

/// Has a store create the empty regions that were decided. Can be repeated.
async fn create_empty(context: &PlacementContext, term: Term) -> Result<(), String> {
    let empty = context.replica.read(|state| state.recovery().copies.iter().find(|it| it.region_id == 0).cloned());
    // Otherwise a watch on the lost keys could resume there.
    let floor_min = context.replica.read(|state| if state.closed_by().restore { 0 } else { state.marks().boundary() });
    let is_due = |chosen: &ChosenCopy| {
        let leader_cache = context.leader_cache(term);
        let floor = leader_cache.store_floors.get(&StoreId(chosen.store_id)).copied().unwrap_or(0);
        let is_to_create = complete_inventory(context, &leader_cache)
            .is_ok_and(|inventory| decision::is_to_create(&inventory, chosen));
        is_to_create && floor >= floor_min
    };
    let Some(ChosenCopy { store_id, pieces, .. }) = empty.filter(is_due) else { return Ok(()) };
    let Some(store) = context.store(StoreId(store_id)) else { return Ok(()) };
    let request = CreateRegionsRequest { cluster_id: context.cluster_id.0, regions: pieces };
    let answer = context.orders.create_regions(&store, request, CREATE_TIMEOUT).await;
    let failed = answer.map_or_else(|error| error.to_string(), |answer| answer.failed);
    if failed.is_empty() { Ok(()) } else { Err(format!("{}: {failed}", StoreId(store_id))) }
}

/// Commits what [`check`] finds.
async fn decide(
    context: &PlacementContext,
    term: Term,
    request: Option<&RecoverRequest>,
) -> Result<RecoverResponse, AdminFailure> {
    let mut ids = 0;
    let (answer, recovery) = check(context, term, request, &mut ids)?;
    if recovery.is_none() {
        return Ok(answer);
    }
    // CRASH: the restore is set back, but nothing is recovered. Safe: the other order could leave a checkpoint that claims lost keys.
    if recovery.is_some_and(|recovery| !recovery.copies.is_empty()) {
        note_recovery(context, term).await?;
        end_watches_and_leases(context, term).await?;
    }
    let first_id = if ids == 0 { 0 } else { context.allocate(term, ids).await.map_err(not_committed)? };
    let turn = context.lock_changes().await?;
    // Again, because a store may have come back meanwhile, and another request may have given up stores and chosen replicas.
    let mut next_id = first_id;
    let (answer, recovery) = check(context, term, request, &mut next_id)?;
    let Some(recovery) = recovery else { return Ok(answer) };
    if next_id > first_id + ids {
        return Err("the replicas on the stores have just changed; try again".to_owned());
    }
    let given_up = titles(context, recovery.lost.iter().copied().map(StoreId));
    let (regions, empty) = (recovery.copies.len(), recovery.copies.iter().filter(|chosen| chosen.region_id == 0));
    let empty: Vec<KeyRange> = empty.flat_map(|chosen| &chosen.pieces).map(Region::range).collect();
    context.commit_locked(turn, term, Op::Recover(recovery)).await.map_err(not_committed)?;
    if regions > 0 || !given_up.is_empty() {
        tracing::warn!(given_up, regions, "recovering regions from the newest surviving replicas");
        let how = match empty.len() {
            0 => "from the newest surviving replicas".to_owned(),
            ranges => format!("with {} left empty", counted(ranges, "key range", "key ranges")),
        };
        let without = if given_up.is_empty() { String::new() } else { format!(", without {given_up}") };
        context.event_log.record(event(term, Kind::Recovery), || format!("regions were recovered {how}{without}"));
    }
    for keys in empty {
        tracing::warn!(keys = in_words(&[keys]), "no replica survives; creating an empty region for these keys");
    }
    context.resync(term);
    Ok(answer)
}

/// Makes up for a store's `ACCEPT-LOSS`, which needs no decision if it has the only replica. Returns the revision below which the store has to
/// drop its history.
pub async fn on_lost_writes(context: &PlacementContext, term: Term) -> Result<i64, AdminFailure> {
    end_watches_and_leases(context, term).await?;
    note_recovery(context, term).await?;
    change_history_id(context, term).await?;
    Ok(context.replica.read(|state| if state.closed_by().restore { 0 } else { state.marks().boundary() }))
}

/// Compacts above every revision that a client has seen, so that no watch and no backup continues across the writes that are lost.
/// Ends all leases too, because the lost writes may have taken or released locks (rule L7).
///
/// CRASH: both are done, but nothing is recovered. Safe: clients only list again, and grant new leases.
async fn end_watches_and_leases(context: &PlacementContext, term: Term) -> Result<(), AdminFailure> {
    // A cluster that is being filled has no clients, and needs its history.
    if context.replica.read(|state| state.closed_by().restore) {
        return Ok(());
    }
    // A watch resumes at the revision after the last one that it has seen, and may begin at the compacted one.
    let revision = context.sequencer.waste(2).ok_or_else(|| format!("the sequencer is not ready; {TOO_EARLY}"))?;
    if context.replica.read(|state| state.leases_ended_below().is_some()) {
        context.commit(term, Op::EndLeasesBelow(revision.0)).await.map_err(not_committed)?;
    }
    match compaction::compact(context, term, revision).await {
        Ok(_) | Err(CompactionFailure::Judged { error: error::COMPACTED, .. }) => Ok(()),
        Err(CompactionFailure::NotYet(why) | CompactionFailure::Unknown(why)) => {
            Err(format!("the compaction that ends all watches has failed ({why}); {TOO_EARLY}"))
        }
        Err(CompactionFailure::NotLeader | CompactionFailure::Judged { .. }) => {
            Err(format!("the placement leader has changed; {TOO_EARLY}"))
        }
    }
}

/// Checks the current state. New regions take their ids from `next_id`.
fn check(
    context: &PlacementContext,
    term: Term,
    request: Option<&RecoverRequest>,
    next_id: &mut u64,
) -> Result<RecoveryCheckResult, AdminFailure> {
    context.resync(term);
    let before = context.replica.read(|state| state.recovery().clone());
    let leader_cache = context.leader_cache(term);
    leader_cache.dispatch.ready()?;
    match request {
        Some(request) => requested(context, &leader_cache, &before, request, next_id),
        None => Ok((RecoverResponse::default(), unattended(context, &leader_cache, &before, next_id)?)),
    }
}

/// What an administrator's request leads to.
fn requested(
    context: &PlacementContext,
    leader_cache: &LeaderCache,
    before: &Recovery,
    request: &RecoverRequest,
    next_id: &mut u64,
) -> Result<RecoveryCheckResult, AdminFailure> {
    let lost = given_up(context, leader_cache, request)?;
    let inventory = complete_inventory(context, leader_cache)?;
    let is_new = |store: &StoreId| !before.lost.contains(&store.0);
    let silent =
        stores(context).into_iter().filter(|id| !inventory.contains_key(id) && !lost.contains(id) && is_new(id));
    let mut plan = RecoveryPlan::new(&inventory, &silent.collect());
    if !plan.doubtful.is_empty() {
        return Err(format!(
            "keys without a quorum may have newer replicas on unresponsive stores: {}: start them, or add them to --lost to remove them \
             permanently",
            titles(context, plan.doubtful.iter().copied())
        ));
    }
    let is_open = |chosen: &&ChosenCopy| {
        !lost.contains(&StoreId(chosen.store_id)) && decision::stage(&inventory, chosen) != RecoveryStage::Over
    };
    let open: Vec<&ChosenCopy> = before.copies.iter().filter(is_open).collect();
    // Stores make their lists at different moments, so a region that was moving may be in none.
    let leaders = plan.gaps.iter().flat_map(|keys| leader_cache.map().overlapping(keys)).map(RegionView::leader_store);
    plan.unsettled.extend(leaders.filter(|store| inventory.contains_key(store)));
    let (gives_up, is_early) = (lost.iter().any(is_new), open.is_empty() && !plan.unsettled.is_empty());
    if is_early && (gives_up || !request.go) {
        return Err(missing_reports_error(context, plan.unsettled.iter().copied()));
    }
    // Damaged replicas may be copies of these keys.
    let takes_empty = |store: &StoreId| !is_removed(context, *store);
    let home = inventory.keys().copied().filter(takes_empty).min_by_key(|store| inventory[store].len());
    let home = home.filter(|_| damaged(context, leader_cache).is_empty());
    let is_agreed = |keys: &&KeyRange| !request.go || request.empty.iter().any(|it| it.range().contains_range(keys));
    let empty: Vec<KeyRange> = plan.gaps.iter().filter(|_| home.is_some()).filter(is_agreed).cloned().collect();
    if plan.choices.is_empty() && open.is_empty() && empty.is_empty() && !request.go {
        return Err(why_not_needed(context, leader_cache, &lost, &plan));
    }
    // One decision at a time: carrying it out changes what the stores hold.
    let waits = is_early || !open.is_empty();
    if waits {
        plan.choices.clear();
    }
    let bounds = |keys: &KeyRange| Region { start: keys.start.clone(), end: keys.end.clone(), ..Region::default() };
    let answer = RecoverResponse {
        lost: lost.iter().map(|store| lost_store(context, leader_cache, *store)).collect(),
        regions: plan.choices.iter().flat_map(describe_choice).collect(),
        without_copy: in_words(&plan.gaps),
        decided: before.copies.len() as u32 + u32::from(is_early),
        back: (before.copies.len() - open.len()) as u32,
        damaged: damaged(context, leader_cache).into_iter().map(|store| title(context, store)).collect(),
        empty: empty.iter().map(bounds).collect(),
        ..RecoverResponse::default()
    };
    let mut recovery = entry(leader_cache, &inventory, before, &plan.choices, next_id);
    if let Some(home) = home.filter(|_| !waits && plan.choices.is_empty() && !empty.is_empty()) {
        let chosen = decision::empty(&empty, home, recovery.epoch.unwrap_or_default(), next_id);
        recovery.revisions = chosen.pieces.iter().map(|it| CopyRevision { region_id: it.id, revision: 0 }).collect();
        recovery.copies.push(chosen);
    }
    let decides = !recovery.copies.is_empty();
    if !decides {
        // The last decision stays open until the leases are checked.
        let is_left = |chosen: &&ChosenCopy| !lost.contains(&StoreId(chosen.store_id));
        recovery.copies = before.copies.iter().filter(is_left).cloned().collect();
    }
    recovery.lost = lost.iter().map(|store| store.0).collect();
    Ok((answer, (request.go && (gives_up || decides)).then_some(recovery)))
}

/// Closes a decision once it is carried out, and chooses among fenced copies. A person has accepted their loss, so there is nothing to ask
/// if every store takes part with all that it has.
fn unattended(
    context: &PlacementContext,
    leader_cache: &LeaderCache,
    before: &Recovery,
    next_id: &mut u64,
) -> Result<Option<Recovery>, AdminFailure> {
    let inventory = complete_inventory(context, leader_cache)?;
    let absent = stores(context).into_iter().filter(|store| !inventory.contains_key(store));
    // Such a store would have been removed by now, but that needs a leader in every region. The census answers the same question.
    let replaced = leader_cache.dispatch.long_replaced_stores(&leader_cache.liveness, Instant::now());
    let obsolete: BTreeSet<StoreId> =
        replaced.map(|(old, _)| old).filter(|old| !has_peer_on(&inventory, *old)).collect();
    let (removed, silent): (BTreeSet<StoreId>, BTreeSet<StoreId>) =
        absent.partition(|store| is_removed(context, *store) || obsolete.contains(store));
    let carried_out = decision::carried_out(before, &inventory, |store| removed.contains(&store));
    if !before.copies.is_empty() && carried_out.is_none() {
        return Ok(None);
    }
    let mut plan = RecoveryPlan::new(&inventory, &silent);
    plan.choices.retain(RecoveryChoice::is_accepted);
    let is_clear = plan.doubtful.is_empty() && plan.unsettled.is_empty() && damaged(context, leader_cache).is_empty();
    // This does not wait for the check of leases, which may need these regions.
    if is_clear && !plan.choices.is_empty() {
        let lost = removed.iter().map(|store| store.0).collect();
        return Ok(Some(Recovery { lost, ..entry(leader_cache, &inventory, before, &plan.choices, next_id) }));
    }
    let mut checked = inventory.keys().filter_map(|store| leader_cache.inventory.report(*store)?.leases_checked);
    Ok(carried_out.filter(|decision| checked.all(|it| it == *decision)).map(|_| Recovery::default()))
}

/// The entry for these choices. Their epoch has to outdate whatever anybody remembers, so the map counts for that.
fn entry(
    leader_cache: &LeaderCache,
    inventory: &ReplicaInventory<'_>,
    before: &Recovery,
    choices: &[RecoveryChoice<'_>],
    next_id: &mut u64,
) -> Recovery {
    let held = inventory.values().flat_map(|all| all.values()).filter_map(|held| held.region.as_ref()?.epoch);
    let known = held.chain(leader_cache.map().regions().filter_map(|known| known.reported.region.epoch));
    let given = before.copies.iter().filter_map(|chosen| chosen.epoch).chain(before.epoch);
    let epoch = decision::epoch_after(known.chain(given));
    let mut copies: Vec<ChosenCopy> = choices.iter().map(|choice| decision::chosen(choice, epoch, next_id)).collect();
    copies.sort_by_key(|chosen| chosen.region_id);
    // 0 is reserved for regions without any copy. No write has revision 1.
    let revision =
        |from: SurvivingReplica<'_>| CopyRevision { region_id: from.region.id, revision: from.held.revision.max(1) };
    let mut revisions: Vec<CopyRevision> = choices.iter().map(|choice| revision(choice.from)).collect();
    revisions.sort_by_key(|copy| (copy.region_id, -copy.revision));
    Recovery { copies, revisions, epoch: Some(epoch), ..Recovery::default() }
}

fn stores(context: &PlacementContext) -> Vec<StoreId> {
    context.replica.read(|state| state.stores().map(|record| StoreId(record.store.id)).collect())
}

fn is_removed(context: &PlacementContext, store: StoreId) -> bool {
    context.record(store).is_some_and(|record| record.removed.is_some())
}

/// The stores that send heartbeats.
fn up(context: &PlacementContext, leader_cache: &LeaderCache) -> Vec<StoreId> {
    let now = Instant::now();
    stores(context).into_iter().filter(|store| leader_cache.liveness.is_heartbeating(*store, now)).collect()
}

/// Stores with damaged replicas whose loss nobody has accepted.
fn damaged(context: &PlacementContext, leader_cache: &LeaderCache) -> Vec<StoreId> {
    let is_damaged = |store: &StoreId| {
        let is_fenced = leader_cache.inventory.report(*store).is_some_and(|report| report.fenced > 0);
        !is_fenced && leader_cache.liveness.stats(*store).is_some_and(|stats| stats.damaged_replicas > 0)
    };
    up(context, leader_cache).into_iter().filter(is_damaged).collect()
}

/// The census, if every store that is up has answered.
fn complete_inventory<'a>(
    context: &PlacementContext,
    leader_cache: &'a LeaderCache,
) -> Result<ReplicaInventory<'a>, AdminFailure> {
    let up = up(context, leader_cache);
    let inventory = leader_cache.inventory.of(up.iter().copied());
    match inventory.len() == up.len() {
        true => Ok(inventory),
        false => Err(missing_reports_error(context, up.into_iter().filter(|store| !inventory.contains_key(store)))),
    }
}

fn missing_reports_error(context: &PlacementContext, stores: impl Iterator<Item = StoreId>) -> AdminFailure {
    format!("{} has not reported its replicas of leaderless regions yet; {TOO_EARLY}", titles(context, stores))
}

/// The stores to give up: those in the request, or all that are down; and removed ones as soon as they are unresponsive.
fn given_up(
    context: &PlacementContext,
    leader_cache: &LeaderCache,
    request: &RecoverRequest,
) -> Result<BTreeSet<StoreId>, AdminFailure> {
    let (liveness, now) = (&leader_cache.liveness, Instant::now());
    let is_gone = |store: StoreId| is_removed(context, store) && !liveness.is_heartbeating(store, now);
    let is_lost = |store: &StoreId| match request.lost.is_empty() {
        _ if request.exactly => false,
        true => is_gone(*store) || liveness.is_down(*store, now),
        false => is_gone(*store) && !context.replica.read(|state| state.is_given_up(*store)),
    };
    let mut lost: BTreeSet<StoreId> = stores(context).into_iter().filter(is_lost).collect();
    for store in request.lost.iter().copied().map(StoreId) {
        if context.record(store).is_none() {
            return Err(format!("there is no store {store}; `braid admin store list` shows the stores"));
        }
        if liveness.is_up(store, now) && !is_gone(store) {
            return Err(format!(
                "{} sent a heartbeat {} s ago, so it is not lost; to remove it permanently, stop its process first",
                title(context, store),
                liveness.unresponsive_for(store, now).as_secs()
            ));
        }
        lost.insert(store);
    }
    Ok(lost)
}

/// Why there is nothing to do.
fn why_not_needed(
    context: &PlacementContext,
    leader_cache: &LeaderCache,
    lost: &BTreeSet<StoreId>,
    plan: &RecoveryPlan<'_>,
) -> AdminFailure {
    if !plan.waiting.is_empty() {
        let regions: BTreeSet<RegionId> = plan.waiting.values().flatten().copied().collect();
        let (count, names) = (regions.len(), listed(regions.into_iter()));
        let stores = titles(context, plan.waiting.keys().copied());
        return format!("{count} regions ({names}) regain quorum as soon as these are back: {stores}: start them");
    }
    if !plan.gaps.is_empty() {
        let help = match titles(context, damaged(context, leader_cache).into_iter()).as_str() {
            "" => "start a store with an empty data directory to host empty regions for them".to_owned(),
            stores => format!(
                "restart {stores} with the file store/ACCEPT-LOSS, so that their damaged replicas can be used; or stop them, and remove \
                 them permanently with --lost"
            ),
        };
        return format!("no store that is up has a replica of {}: {help}", in_words(&plan.gaps));
    }
    let stores = titles(context, lost.iter().copied());
    match lost.is_empty() {
        true => "no store is known to be lost: none is removed or has been unresponsive for a minute".to_owned(),
        false => format!(
            "every region has its quorum without {stores}: `braid admin store remove` removes them permanently, and their replicas are \
             rebuilt"
        ),
    }
}

/// Names the first few of these ranges.
fn in_words(gaps: &[KeyRange]) -> String {
    let gap = |keys: &KeyRange| UnreportedRange { start: keys.start.clone(), end: keys.end.clone(), region: None };
    UnreportedRanges { first: gaps.iter().take(3).map(gap).collect(), count: gaps.len() }.to_string()
}

/// `n3 (s3)`.
fn title(context: &PlacementContext, store: StoreId) -> String {
    store.with_name(&context.record(store).map(|record| record.name).unwrap_or_default())
}

fn titles(context: &PlacementContext, stores: impl Iterator<Item = StoreId>) -> String {
    stores.map(|store| title(context, store)).collect::<Vec<_>>().join(", ")
}

fn lost_store(context: &PlacementContext, leader_cache: &LeaderCache, store: StoreId) -> LostStore {
    LostStore {
        store_id: store.0,
        name: context.record(store).map(|record| record.name).unwrap_or_default(),
        silent_seconds: leader_cache.liveness.unresponsive_across_terms(store, Instant::now()).as_secs(),
        heard_revision: leader_cache.liveness.stats(store).map_or(0, |stats| stats.heard_revision),
        is_removed: context.record(store).is_some_and(|record| record.removed.is_some()),
    }
}

/// One line for each range of a choice.
fn describe_choice(choice: &RecoveryChoice<'_>) -> Vec<LostRegion> {
    let copy = |copy: &SurvivingReplica<'_>| RegionCopy {
        store_id: copy.store.0,
        peer_id: copy.held.peer_id,
        learner: copy.is_learner(),
        term: copy.held.term,
        last_index: copy.held.last_index,
        applied_index: copy.held.applied_index,
        bytes: copy.held.bytes,
        revision: copy.held.revision,
        damaged: copy.held.is_damaged,
    };
    let line = |keys: &KeyRange| LostRegion {
        region: Some(Region { start: keys.start.clone(), end: keys.end.clone(), ..choice.from.region.clone() }),
        copies: [&choice.from].into_iter().chain(&choice.others).map(copy).collect(),
    };
    choice.keys.iter().map(line).collect()
}
