//! How a member leaves: first, data that only its store has is copied elsewhere. Then its peer loses its vote and ends, and the member is
//! taken off the member list. Its process serves until no region depends on its store, and is rejected after that.
//!
//! Each step depends only on replicated state, so the next leader continues where this one stopped. Until its peer has ended, the removal
//! can be cancelled.
//!
//! As soon as a member is off the member list, it may be switched off. So by then every region must be able to continue without it, and
//! also without all members that left earlier and still have replicas. A voter that is switched off still raises its region's quorum,
//! so regions that have all their replicas elsewhere remove it first.

use std::collections::BTreeSet;
use std::time::Duration;

use braid_control::pb::RemoveStore;
use braid_control::pb::placement_command::Op;
use braid_host::{ChangeRejected, PeerChange};
use braid_proto::id::{StoreId, Term};
use braid_proto::pb::ListedMember;
use braid_proto::text::counted;
use tokio::time::{Instant, timeout};

use super::change::{self, MemberListChangeError};
use crate::context::{CommitError, PlacementContext, member_list};
use crate::membership::proxies;
use crate::regions::dispatch::RemovalBlocker;
use crate::state::PlacementState;
use crate::state::state_machine::propose_change;

/// How often it is checked whether a member can leave.
const CHECK_INTERVAL: Duration = Duration::from_millis(200);
/// The same while its voters are being removed, which takes two raft commits for each region.
const VOTER_REMOVAL_INTERVAL: Duration = Duration::from_millis(50);
/// How often the log repeats what members that are leaving wait for.
const REPEAT: Duration = Duration::from_secs(10);

/// Removes the members that are leaving, for as long as it is polled. Each one goes as soon as it is no longer needed; one that is still
/// needed does not delay the others.
pub async fn run(context: &PlacementContext, term: Term) {
    let (mut logged_at, mut rolls) = (Instant::now(), context.replica.member_list());
    loop {
        // Marked as seen before it is read, so that no change is missed. The client that requested the change may have gone.
        rolls.borrow_and_update();
        let leave = |state: &PlacementState| {
            state.member_list().members.iter().filter(|member| member.leaves).cloned().collect()
        };
        let leaving: Vec<ListedMember> = context.replica.read(leave);
        let (mut waits, mut interval) = (Vec::new(), CHECK_INTERVAL);
        for member in &leaving {
            if start_voter_removals(context, term, member) {
                interval = VOTER_REMOVAL_INTERVAL;
            }
            if let Err(why) = remove_member(context, term, member).await {
                waits.push(format!("{}: {why}", member.name));
            }
        }
        if !waits.is_empty() && logged_at.elapsed() >= REPEAT {
            tracing::info!(why = waits.join("; "), "member removals are pending");
            logged_at = Instant::now();
        }
        match leaving.is_empty() {
            false => _ = timeout(interval, rolls.changed()).await,
            true => _ = rolls.changed().await,
        }
    }
}

/// Removes a member, if that harms no region.
async fn remove_member(context: &PlacementContext, term: Term, member: &ListedMember) -> Result<(), String> {
    can_be_spared(context, term, member)?;
    if member.id == context.member {
        return change::hand_over(context, term).await.map_err(|why| why.message.to_owned());
    }
    end_peer(context, term, member).await?;
    for store in context.replica.read(|state| member_list::stores_of(state, member)) {
        let why = "its server was removed from the cluster".to_owned();
        context.commit(term, Op::RemoveStore(RemoveStore { store_id: store.0, why })).await.map_err(text)?;
    }
    let edited = change::edit(context, term, |member_list| {
        member_list.members.retain(|other| other.id != member.id);
        member_list.alarms.retain(|alarm| alarm.member_id != member.id);
        Ok(())
    });
    edited.await.map_err(|failed: MemberListChangeError| format!("{failed:?}"))?;
    // CRASH: the member is off the member list, but still among the proxies. Safe: lists omit servers that are not on the member list.
    proxies::forget(context, term, member.id).await;
    tracing::info!(name = member.name, member = format!("{:016x}", member.id), "a member has left the cluster");
    Ok(())
}

/// Returns whether any voter removals are due. At the schedulers' usual pace, a hundred would outlast etcdctl's default timeout.
fn start_voter_removals(context: &PlacementContext, term: Term, member: &ListedMember) -> bool {
    context.resync(term);
    let stores = context.replica.read(|state| member_list::stores_of(state, member));
    let are_due = context.leader_cache(term).dispatch.start_voter_removals(&stores);
    context.work.notify_one();
    are_due
}

fn text(error: CommitError) -> String {
    error.to_string()
}

/// Whether every region can continue without the stores of a member, and without all others that are leaving, and whether the
/// voters that would only cost fault tolerance are removed.
///
/// # Errors
/// What the member is waiting for.
pub fn can_be_spared(context: &PlacementContext, term: Term, member: &ListedMember) -> Result<(), String> {
    let (stores, gone) = context.replica.read(|state| (member_list::stores_of(state, member), leaving_stores(state)));
    if stores.is_empty() {
        return Ok(());
    }
    context.resync(term);
    let leader_cache = context.leader_cache(term);
    leader_cache.dispatch.can_spare(&stores, &gone).map_err(|needed| match needed {
        RemovalBlocker::By(regions) => format!("{} has too few replicas elsewhere", regions[0]),
        RemovalBlocker::Unknown(why) => why,
    })?;
    match leader_cache.dispatch.voter_removals_due(&stores) {
        0 => Ok(()),
        due => Err(format!("its store has yet to leave {}", counted(due, "region", "regions"))),
    }
}

/// Stores that can be switched off at any time.
pub fn leaving_stores(state: &PlacementState) -> BTreeSet<StoreId> {
    let removed = state.stores().filter(|record| record.removed.is_some()).map(|record| StoreId(record.store.id));
    member_list::stores_to_empty(state).into_iter().chain(removed).collect()
}

/// Refuses to remove a member if not all its data can be moved: the removal would wait forever. A new leader has until `deadline` to
/// receive reports on all regions.
///
/// # Errors
/// What prevents the removal, and what to do.
pub async fn reject_loss(
    context: &PlacementContext,
    term: Term,
    member: &ListedMember,
    deadline: Instant,
) -> Result<(), String> {
    loop {
        let next_report = context.report_arrived.notified();
        context.resync(term);
        let stores = context.replica.read(|state| member_list::stores_of(state, member));
        let answer = context.leader_cache(term).dispatch.can_empty(&stores);
        match answer {
            Ok(()) => return Ok(()),
            Err(RemovalBlocker::By(stuck)) => {
                return Err(format!(
                    "{}, which has a replica on its store, has no quorum of reachable replicas: start the stores that are down; if they \
                     stay down, `braid admin health` shows the next steps",
                    stuck[0]
                ));
            }
            Err(RemovalBlocker::Unknown(_)) if stores.is_empty() => return Ok(()),
            Err(RemovalBlocker::Unknown(why)) if Instant::now() >= deadline => return Err(why),
            Err(RemovalBlocker::Unknown(_)) => {}
        }
        _ = timeout(CHECK_INTERVAL, next_report).await;
    }
}

/// Takes the vote of a member's peer, and ends the peer, unless the removal was cancelled or the member is needed again.
async fn end_peer(context: &PlacementContext, term: Term, member: &ListedMember) -> Result<(), String> {
    let _one_at_a_time = context.joining.lock().await;
    if !context.replica.read(|state| state.listed_member(member.id).is_some_and(|member| member.leaves)) {
        return Err("its removal was cancelled".to_owned());
    }
    // Again, because other members may have been admitted first, which takes seconds, and stores may have failed meanwhile.
    can_be_spared(context, term, member)?;
    let (member, handle) = (StoreId(member.id), context.peer().ok_or("the placement group is not bootstrapped")?);
    loop {
        let group = handle.region();
        let change = match group.peer_on(member) {
            None => return Ok(()),
            Some(peer) if peer.learner => PeerChange::Remove(member),
            Some(_) => PeerChange::Voters { promote: Vec::new(), demote: vec![member] },
        };
        match propose_change(&handle, term, &group, change).await {
            // The group has changed, so the next step is derived from its new state.
            Ok(()) | Err(ChangeRejected::Epoch) => {}
            Err(why) => return Err(why.to_string()),
        }
    }
}
