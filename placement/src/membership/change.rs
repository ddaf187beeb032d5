//! Changes of members that clients request: checked by etcd's rules, and committed by placement's group.

use std::time::Duration;

use braid_common::version_tracker::PeerRelease;
use braid_control::alarm::UNFINISHED_MOVE;
use braid_control::pb::placement_command::Op;
use braid_proto::election_timing;
use braid_proto::error::{self, EtcdStatus};
use braid_proto::id::{StoreId, Term};
use braid_proto::pb::change_members_request::Change;
use braid_proto::pb::readiness::Known;
use braid_proto::pb::{
    AddMember, ChangeMembersRequest, ClosedBy, EtcdError, JoinRequest, ListedMember, MemberList, RaisedAlarm,
    Readiness, UpdateMember,
};
use braid_world::world;
use futures::future::join_all;
use tokio::sync::OwnedMutexGuard;
use tokio::time::{Instant, sleep, timeout, timeout_at};
use tonic::Code;

use super::{growth, leave, replica_surge};
use crate::context::event_log::admin_changes;
use crate::context::member_list::{self, MEMBERS_MAX, MemberConfig};
use crate::context::{CommitError, NO_MAJORITY, PlacementContext};
use crate::membership::readiness::{self, ProcessRef};
use crate::membership::{join, proxies};
use crate::state::state_machine::ProposeError;

/// How long a change waits for placement's group.
const TIMEOUT: Duration = Duration::from_secs(5);
/// The longest time that a client waits for a member to leave.
const LEAVE_TIMEOUT_MAX: Duration = Duration::from_secs(600);
/// How long a new leader waits for reports on all regions, before it rejects requests that depend on them.
const REGION_REPORTS_TIMEOUT: Duration = Duration::from_secs(10);
/// How often it is checked whether a learner has its data.
const CHECK_INTERVAL: Duration = Duration::from_millis(200);
/// The part of a client's timeout that is kept for the two commits of a promotion.
const PROMOTION_TIME: Duration = Duration::from_secs(1);
/// How many alarms are stored: enough for several for each member.
const ALARMS_MAX: usize = 100;

#[derive(Debug, PartialEq)]
pub enum MemberListChangeError {
    /// The client gets this error.
    Judged(EtcdError),
    /// Another member leads now. Ask that one.
    NotLeader,
    /// The change has certainly not been made. Try again later.
    NotDone(String),
    /// The change may have been made.
    Unknown(String),
}

impl From<EtcdStatus> for MemberListChangeError {
    fn from(status: EtcdStatus) -> Self {
        Self::Judged(status.into())
    }
}

impl From<CommitError> for MemberListChangeError {
    fn from(error: CommitError) -> Self {
        match error {
            CommitError::Refused(why) => Self::NotDone(why),
            CommitError::Propose(why @ ProposeError::Unknown) => Self::Unknown(why.to_string()),
            CommitError::Propose(why) => Self::NotDone(why.to_string()),
        }
    }
}

fn rejected(why: String) -> MemberListChangeError {
    MemberListChangeError::Judged(EtcdError {
        code: Code::FailedPrecondition.into(),
        message: format!("braid: {why}"),
        ..Default::default()
    })
}

/// Does what a client requests. Returns the id of a new member, otherwise 0.
pub async fn change(
    context: &PlacementContext,
    term: Term,
    request: ChangeMembersRequest,
) -> Result<u64, MemberListChangeError> {
    let client_timeout = Duration::from_millis(request.patience_ms.into()).min(LEAVE_TIMEOUT_MAX);
    let (strict, learners_max) = (!request.unchecked, request.learners_max as usize);
    match request.change {
        Some(Change::Add(new)) => return add(context, term, new, strict, learners_max).await,
        Some(Change::Remove(id)) => remove(context, term, id, strict, Instant::now() + client_timeout).await?,
        Some(Change::Promote(id)) => promote(context, term, id, strict, client_timeout).await?,
        Some(Change::Update(update)) => move_to(context, term, update).await?,
        Some(Change::Keep(id)) => cancel_removal(context, term, id).await?,
        Some(Change::SetRestoring(is_restoring)) => set_restoring(context, term, is_restoring).await?,
        Some(Change::Raise(alarm)) => raise(context, term, alarm).await?,
        Some(Change::Lower(meant)) => lower(context, term, meant).await?,
        None => {
            return Err(MemberListChangeError::NotDone(
                "this version does not support the requested change".to_owned(),
            ));
        }
    }
    Ok(0)
}

/// Closes the cluster for a restore, or opens it after one.
pub async fn set_restoring(
    context: &PlacementContext,
    term: Term,
    is_restoring: bool,
) -> Result<(), MemberListChangeError> {
    if is_restoring {
        context.leader_cache(term).liveness.note_restore(Instant::now());
    }
    edit_closed_by(context, term, |closed_by| closed_by.restore = is_restoring).await
}

async fn raise(context: &PlacementContext, term: Term, alarm: RaisedAlarm) -> Result<(), MemberListChangeError> {
    if alarm == UNFINISHED_MOVE {
        return edit_closed_by(context, term, |closed_by| closed_by.migration = true).await;
    }
    edit(context, term, |member_list| {
        if member_list.alarms.contains(&alarm) {
            return Ok(());
        }
        if member_list.alarms.len() >= ALARMS_MAX {
            return Err(rejected(format!("{ALARMS_MAX} alarms are raised, which is the limit; disarm some first")));
        }
        member_list.alarms.push(alarm);
        member_list.alarms.sort_unstable_by_key(|alarm| (alarm.member_id, alarm.kind));
        Ok(())
    })
    .await
}

/// Disarms the listed alarms that match `meant`. A restore is not among them, so the cluster stays closed for it.
async fn lower(context: &PlacementContext, term: Term, meant: RaisedAlarm) -> Result<(), MemberListChangeError> {
    let is_meant =
        |alarm: &RaisedAlarm| [0, alarm.member_id].contains(&meant.member_id) && [0, alarm.kind].contains(&meant.kind);
    edit(context, term, |member_list| {
        member_list.alarms.retain(|alarm| !is_meant(alarm));
        Ok(())
    })
    .await?;
    if is_meant(&UNFINISHED_MOVE) {
        edit_closed_by(context, term, |closed_by| closed_by.migration = false).await?;
    }
    Ok(())
}

async fn edit_closed_by(
    context: &PlacementContext,
    term: Term,
    change: impl FnOnce(&mut ClosedBy),
) -> Result<(), MemberListChangeError> {
    let turn = context.lock_changes().await.map_err(MemberListChangeError::NotDone)?;
    let before = context.replica.read(|state| state.closed_by());
    let mut closed_by = before;
    change(&mut closed_by);
    if closed_by != before {
        commit(context, term, turn, Op::SetClosedBy(closed_by)).await?;
        admin_changes::closed_by_set(&context.event_log, term, before, closed_by);
    }
    Ok(())
}

/// Changes the member list and commits it. Only one change at a time, so that none is lost. `change` has to check everything that it relies
/// on: the member list may have changed since the caller last read it.
///
/// # Errors
/// See [`MemberListChangeError`]. If `change` returns an error, nothing is committed.
pub async fn edit<T>(
    context: &PlacementContext,
    term: Term,
    change: impl FnOnce(&mut MemberList) -> Result<T, MemberListChangeError>,
) -> Result<T, MemberListChangeError> {
    let turn = context.lock_changes().await.map_err(MemberListChangeError::NotDone)?;
    let before = context.replica.read(|state| state.member_list().clone());
    let mut member_list = before.clone();
    let changed = change(&mut member_list)?;
    if member_list == before {
        return Ok(changed);
    }
    let alarms = member_list.alarms.clone();
    commit(context, term, turn, Op::SetMembers(member_list)).await?;
    admin_changes::alarms_set(&context.event_log, term, &before.alarms, &alarms);
    Ok(changed)
}

async fn commit(
    context: &PlacementContext,
    term: Term,
    turn: OwnedMutexGuard<()>,
    op: Op,
) -> Result<(), MemberListChangeError> {
    match timeout(TIMEOUT, context.commit_locked(turn, term, op)).await {
        Ok(Ok(_)) => {
            context.resync(term);
            Ok(())
        }
        Ok(Err(error)) => Err(error.into()),
        Err(_) => Err(MemberListChangeError::Unknown(NO_MAJORITY.to_owned())),
    }
}

/// Creates the first member list of a cluster whose members have never changed.
pub fn initial_member_list(context: &PlacementContext, member_list: &mut MemberList) {
    if !member_list.members.is_empty() {
        return;
    }
    let scheme = if context.config.has_peer_tls { "https" } else { "http" };
    let member = |member: &MemberConfig| {
        let heard = context.replica.read(|state| state.proxy(member.id).map(|proxy| proxy.peer_urls.clone()));
        let peer_urls =
            heard.filter(|urls| !urls.is_empty()).unwrap_or(vec![format!("{scheme}://{}", member.peer_addr)]);
        ListedMember { id: member.id, name: member.name.clone(), peer_urls, ..Default::default() }
    };
    member_list.members = context.config.founders.iter().map(member).collect();
    member_list.members.sort_unstable_by_key(|member| member.id);
    member_list.replicas_max = context.config.replicas_max as u32;
    member_list.has_fixed_replicas = growth::fixes_replicas(context);
}

/// The voters that respond now, including this member.
async fn active(context: &PlacementContext, member_list: &MemberList) -> Vec<u64> {
    let voters = member_list.members.iter().filter(|member| !member.learner).map(|member| member.id);
    let asked =
        join_all(voters.map(async |id| (id, id == context.member || context.fetch_member_status(id).await.is_ok())));
    asked.await.into_iter().filter(|(_, answers)| *answers).map(|(id, _)| id).collect()
}

fn begun(context: &PlacementContext) -> MemberList {
    let mut member_list = context.replica.read(|state| state.member_list().clone());
    initial_member_list(context, &mut member_list);
    member_list
}

/// The same, if the client wants etcd's checks.
async fn active_if(strict: bool, context: &PlacementContext, member_list: &MemberList) -> Option<Vec<u64>> {
    if strict { Some(active(context, member_list).await) } else { None }
}

async fn add(
    context: &PlacementContext,
    term: Term,
    new: AddMember,
    strict: bool,
    learners_max: usize,
) -> Result<u64, MemberListChangeError> {
    let url = member_list::peer_url(&new.peer_urls)?;
    let active = active_if(strict, context, &begun(context)).await;
    let id = world::random_u64().max(1);
    let member = ListedMember { id, peer_urls: vec![url.clone()], learner: new.learner, ..Default::default() };
    edit(context, term, |member_list| {
        initial_member_list(context, member_list);
        if let Some(active) = &active {
            member_list::may_add(member_list, new.learner, active).inspect_err(|why| log_rejected(*why, active))?;
        }
        if member_list.members.len() >= MEMBERS_MAX {
            return Err(rejected(format!(
                "a cluster supports at most {MEMBERS_MAX} members; for more capacity and throughput, add `braid store` and `braid proxy`"
            )));
        }
        replica_surge::maybe_start(context, term, member_list, id);
        Ok(member_list::add(member_list, member, learners_max)?)
    })
    .await?;
    tracing::info!(member = format!("{id:016x}"), url, learner = new.learner, "a member was added");
    Ok(id)
}

/// Ends each surge when it is due, for as long as it is polled.
pub async fn end_surges(context: &PlacementContext, term: Term) {
    loop {
        let why = replica_surge::wait_for_end(context, term).await;
        let ended = edit(context, term, |member_list| {
            member_list.surge = false;
            Ok(())
        });
        match ended.await {
            Ok(()) => tracing::info!(why, "added servers no longer get replicas beyond the replication factor"),
            Err(error) => tracing::debug!(?error, "failed to end the surge of replicas"),
        }
    }
}

/// Logs what etcd's error does not say.
fn log_rejected(why: EtcdStatus, active: &[u64]) {
    tracing::warn!(why = why.message, responding = active.len(), "membership change rejected");
}

async fn remove(
    context: &PlacementContext,
    term: Term,
    id: u64,
    strict: bool,
    deadline: Instant,
) -> Result<(), MemberListChangeError> {
    let member_list = begun(context);
    let Some(member) = member_list.members.iter().find(|member| member.id == id) else {
        return proxies::remove(context, term, id).await.map_err(MemberListChangeError::Judged);
    };
    if !member.leaves {
        let active = active_if(strict, context, &member_list).await;
        let may_leave = |member_list: &MemberList| {
            let judged = member_list::may_remove(member_list, id, active.as_deref());
            judged.inspect_err(|why| log_rejected(*why, active.as_deref().unwrap_or_default()))
        };
        may_leave(&member_list)?;
        if let Err(why) =
            leave::reject_loss(context, term, member, deadline.min(Instant::now() + REGION_REPORTS_TIMEOUT)).await
        {
            tracing::warn!(name = member.name, why, "member removal rejected");
            return Err(rejected(format!("cannot remove {}: {why}", member.name)));
        }
        if id == context.member {
            return Err(hand_over(context, term)
                .await
                .map_or_else(MemberListChangeError::from, |()| MemberListChangeError::NotLeader));
        }
        edit(context, term, |member_list| {
            initial_member_list(context, member_list);
            // Again, because other members may have begun to leave.
            may_leave(member_list)?;
            member_list::find(member_list, id)?.leaves = true;
            Ok(())
        })
        .await?;
        tracing::info!(name = member.name, member = format!("{id:016x}"), "a member is being removed");
    }
    // Another member may lead by now and remove it. This one learns of that as well.
    let mut member_list = context.replica.member_list();
    let gone = member_list.wait_for(|member_list| member_list.members.iter().all(|member| member.id != id));
    match timeout_at(deadline, gone).await {
        Ok(Ok(_)) => Ok(()),
        Ok(Err(_)) => Err(MemberListChangeError::Unknown("this member is stopping".to_owned())),
        Err(_) => Err(leave::can_be_spared(context, term, member).map_or_else(
            |why| {
                let (name, id) = (&member.name, member.id);
                let message = format!(
                    "braid: {name} is being removed, and is waiting: {why}. It leaves as soon as it is no longer needed; `braid admin \
                     member cancel-removal {id:016x}` keeps it"
                );
                MemberListChangeError::Judged(EtcdError { code: Code::Unavailable.into(), message, ..Default::default() })
            },
            |()| error::TIMEOUT.into(),
        )),
    }
}

/// Cancels a removal that has not ended yet.
async fn cancel_removal(context: &PlacementContext, term: Term, id: u64) -> Result<(), MemberListChangeError> {
    // Held so that the peer does not end meanwhile.
    let _not_now = context.joining.lock().await;
    let member_list = begun(context);
    let member = member_list.members.iter().find(|member| member.id == id).ok_or(error::MEMBER_NOT_FOUND)?;
    if !member.leaves {
        return Err(rejected(format!("{} is not being removed", member.name)));
    }
    let group = context.peer().ok_or(error::NO_LEADER)?.region();
    if group.peer_on(StoreId(id)).is_none() {
        return Err(rejected(format!("{} has already left the placement group; add it again", member.name)));
    }
    edit(context, term, |member_list| {
        member_list::find(member_list, id)?.leaves = false;
        Ok(())
    })
    .await?;
    tracing::info!(name = member.name, member = format!("{id:016x}"), "the removal of a member was cancelled");
    Ok(())
}

/// Transfers the leadership of placement to another member, preferably one that is not leaving.
///
/// # Errors
/// No other member has taken over.
pub async fn hand_over(context: &PlacementContext, term: Term) -> Result<(), EtcdStatus> {
    let member_list = begun(context);
    let mut heirs = active(context, &member_list).await;
    heirs.retain(|id| *id != context.member);
    heirs.sort_by_key(|id| member_list.members.iter().any(|member| member.id == *id && member.leaves));
    for successor in heirs {
        if proxies::move_leader(context, term, successor).await.is_ok() {
            return Ok(());
        }
    }
    Err(error::TIMEOUT_LEADER_TRANSFER)
}

/// Makes a learner a voter once it has the log, and its store has its replicas. The store has been getting them since its start,
/// without votes. If they are not complete in time for `client_timeout`, the client gets an error, and nothing depends on the learner.
async fn promote(
    context: &PlacementContext,
    term: Term,
    id: u64,
    strict: bool,
    client_timeout: Duration,
) -> Result<(), MemberListChangeError> {
    let reserve = election_timing::plus_round_trips(PROMOTION_TIME).min(client_timeout / 2);
    let deadline = Instant::now() + (client_timeout - reserve);
    let member = &member_list::learner(&mut begun(context), id)?.clone();
    let handle = context.peer().ok_or(error::NO_LEADER)?;
    let in_sync = || {
        let peer = handle.region().peer_on(StoreId(id)).map(|peer| peer.id);
        peer.filter(|peer| !handle.report().unwrap_or_default().catching_up.contains(peer))
    };
    // A process may serve clients before its member is admitted, because the leader admits one at a time.
    let runs =
        context.replica.read(|state| state.proxy(id).is_some() || !member_list::stores_of(state, member).is_empty());
    if !runs && !member_list::is_started(member) {
        return Err(error::LEARNER_NOT_READY.into());
    }
    let may_promote = |member_list: &MemberList| if strict { member_list::may_promote(member_list) } else { Ok(()) };
    may_promote(&begun(context))?;
    let (peer_id, release) = loop {
        let says = context.fetch_member_status(id).await;
        // The member may have ended since the last check, or be back with an empty directory and another peer.
        let why = match (says, in_sync()) {
            (Err(why), _) => why,
            (Ok(says), Some(peer)) if says.peer_id == peer => match missing_data(context, term, member) {
                None => break (peer, PeerRelease::from_wire(says.release)),
                Some(why) => why,
            },
            (Ok(_), _) => "it does not have the placement log yet".to_owned(),
        };
        if Instant::now() >= deadline {
            tracing::info!(name = member.name, why, "a learner cannot be promoted yet");
            return Err(error::LEARNER_NOT_READY.into());
        }
        // Small regions are copied in less time than a tick takes, and may first need a voter on a server that has just joined.
        context.leader_cache(term).dispatch.start_repairs();
        context.work.notify_one();
        sleep(CHECK_INTERVAL).await;
    };
    edit(context, term, |member_list| {
        // Again, because other members may have been added.
        may_promote(member_list)?;
        let member = member_list::find(member_list, id)?;
        (member.learner, member.promoted, member.is_new) = (false, false, true);
        Ok(())
    })
    .await?;
    // The member would request its vote itself as soon as it has read this entry.
    let request = JoinRequest {
        cluster_id: context.cluster_id.0,
        member_id: id,
        peer_id,
        name: member.name.clone(),
        ..JoinRequest::default()
    };
    let answer = join::join(context, term, request, release).await;
    if !answer.joined {
        return Err(MemberListChangeError::Unknown(format!("it is not a voter yet: {}", answer.waits)));
    }
    // Its replicas get their votes now. That copies nothing, and continues if the client cannot wait for it.
    while readiness_of(context, term, member).known() != Known::Ready && Instant::now() + CHECK_INTERVAL < deadline {
        sleep(CHECK_INTERVAL).await;
    }
    Ok(())
}

/// Records that a new member has been ready. From then on, it waits for no other store's replicas when it restarts.
///
/// # Errors
/// See [`edit`].
pub async fn mark_ready(
    context: &PlacementContext,
    term: Term,
    ready: &ListedMember,
) -> Result<(), MemberListChangeError> {
    edit(context, term, |member_list| {
        let member = member_list::find(member_list, ready.id)?;
        // It may have been promoted since it was found ready.
        member.is_new &= member.learner != ready.learner;
        Ok(())
    })
    .await
}

/// What the store of a learner lacks, or why that is not known.
fn missing_data(context: &PlacementContext, term: Term, member: &ListedMember) -> Option<String> {
    let readiness = readiness_of(context, term, member);
    (readiness.known() != Known::Ready).then_some(readiness.why)
}

/// What the probes of a member's process are told.
fn readiness_of(context: &PlacementContext, term: Term, member: &ListedMember) -> Readiness {
    context.resync(term);
    let leader_cache = context.leader_cache(term);
    context.replica.read(|state| {
        let serves = |id: u64| state.proxy(id).is_some();
        if !serves(member.id) && state.member_list().members.iter().any(|other| serves(other.id)) {
            return Readiness { why: "its server does not serve clients yet".to_owned(), ..Readiness::default() };
        }
        let process = ProcessRef { name: &member.name, peer_urls: &member.peer_urls };
        readiness::evaluate(state, &leader_cache, &process, Instant::now())
    })
}

async fn move_to(context: &PlacementContext, term: Term, update: UpdateMember) -> Result<(), MemberListChangeError> {
    let url = member_list::peer_url(&update.peer_urls)?;
    let id = update.member_id;
    let before = context.replica.read(|state| state.proxy(id).map(|proxy| proxy.peer_urls.clone()));
    edit(context, term, |member_list| {
        initial_member_list(context, member_list);
        member_list::find(member_list, id)?;
        member_list::reject_known_url(member_list, id, std::slice::from_ref(&url))?;
        let member = member_list::find(member_list, id)?;
        let known = std::mem::replace(&mut member.peer_urls, vec![url]);
        member.peer_urls_before = before.filter(|urls| !urls.is_empty()).unwrap_or(known);
        Ok(())
    })
    .await
}
