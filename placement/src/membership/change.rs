//! Changes of members that clients request: checked by etcd's rules, and committed by placement's group.

use std::time::Duration;

use braid_proto::alarm::UNFINISHED_RESTORE;
use braid_proto::error::{self, EtcdStatus};
use braid_proto::id::{StoreId, Term};
use braid_proto::pb::change_members_request::Change;
use braid_proto::pb::placement_command::Op;
use braid_proto::pb::readiness::Known;
use braid_proto::pb::{
    AddMember, ChangeMembersRequest, EtcdError, JoinRequest, RaisedAlarm, Readiness, Roll, RollMember, UpdateMember,
};
use braid_world::world;
use futures::future::join_all;
use tokio::time::{Instant, sleep, timeout, timeout_at};
use tonic::Code;

use super::{leave, surge};
use crate::chronicle::changes;
use crate::leader::{CommitError, Shared};
use crate::machine::ProposeError;
use crate::membership::join;
use crate::membership::roll::{self, MEMBERS_MAX, MemberConfig};
use crate::proxies;
use crate::readiness::{self, Process};

/// How long a change waits for placement's group.
const TIMEOUT: Duration = Duration::from_secs(5);
/// The longest time that a client waits for a member to leave.
const LEAVE_TIMEOUT_MAX: Duration = Duration::from_secs(600);
/// How long a new leader waits for reports on all regions, before it refuses requests that depend on them.
const REGION_REPORTS_TIMEOUT: Duration = Duration::from_secs(10);
/// How often it is checked whether a learner has its data.
const CHECK_INTERVAL: Duration = Duration::from_millis(200);
/// How many alarms are stored: enough for several for each member.
const ALARMS_MAX: usize = 100;

#[derive(Debug, PartialEq)]
pub enum Failed {
    /// The client gets this error.
    Judged(EtcdError),
    /// Another member leads now. Ask that one.
    NotLeader,
    /// It has certainly not been done. Try again later.
    NotDone(String),
    /// It may have been done.
    Unknown(String),
}

impl From<EtcdStatus> for Failed {
    fn from(status: EtcdStatus) -> Self {
        Self::Judged(status.into())
    }
}

impl From<CommitError> for Failed {
    fn from(error: CommitError) -> Self {
        match error {
            CommitError::Refused(why) => Self::NotDone(why),
            CommitError::Propose(why @ ProposeError::Unknown) => Self::Unknown(why.to_string()),
            CommitError::Propose(why) => Self::NotDone(why.to_string()),
        }
    }
}

fn refused(why: String) -> Failed {
    Failed::Judged(EtcdError { code: Code::FailedPrecondition.into(), message: format!("braid: {why}") })
}

/// Does what a client requests. Returns the id of a new member, otherwise 0.
pub async fn change(shared: &Shared, term: Term, request: ChangeMembersRequest) -> Result<u64, Failed> {
    let client_timeout = Duration::from_millis(request.patience_ms.into()).min(LEAVE_TIMEOUT_MAX);
    let (strict, learners_max) = (!request.unchecked, request.learners_max as usize);
    match request.change {
        Some(Change::Add(new)) => return add(shared, term, new, strict, learners_max).await,
        Some(Change::Remove(id)) => remove(shared, term, id, strict, Instant::now() + client_timeout).await?,
        Some(Change::Promote(id)) => promote(shared, term, id, strict, client_timeout).await?,
        Some(Change::Update(update)) => move_to(shared, term, update).await?,
        Some(Change::Keep(id)) => keep(shared, term, id).await?,
        Some(Change::Raise(alarm)) => {
            if alarm == UNFINISHED_RESTORE {
                shared.memory(term).presence.note_restore(Instant::now());
            }
            edit(shared, term, |roll| {
                if !roll.alarms.contains(&alarm) && roll.alarms.len() < ALARMS_MAX {
                    roll.alarms.push(alarm);
                    roll.alarms.sort_unstable_by_key(|alarm| (alarm.member_id, alarm.kind));
                }
                Ok(())
            })
            .await?;
        }
        Some(Change::Lower(meant)) => {
            let is_meant = |alarm: &RaisedAlarm| match *alarm == UNFINISHED_RESTORE {
                // Clients do not see it in the list of alarms, so whoever lowers all of them does not mean it.
                true => meant == UNFINISHED_RESTORE,
                false => [0, alarm.member_id].contains(&meant.member_id) && [0, alarm.kind].contains(&meant.kind),
            };
            edit(shared, term, |roll| {
                roll.alarms.retain(|alarm| !is_meant(alarm));
                Ok(())
            })
            .await?;
        }
        None => return Err(Failed::NotDone("this version does not support the requested change".to_owned())),
    }
    Ok(0)
}

/// Changes the roll and commits it. Only one change at a time, so that none is lost. `change` has to check everything that it relies on:
/// the roll may have changed since the caller last read it.
///
/// # Errors
/// See [`Failed`]. If `change` returns an error, nothing is committed.
pub async fn edit<T>(
    shared: &Shared,
    term: Term,
    change: impl FnOnce(&mut Roll) -> Result<T, Failed>,
) -> Result<T, Failed> {
    let turn = shared.turn().await.map_err(Failed::NotDone)?;
    let before = shared.replica.read(|state| state.roll().clone());
    let mut roll = before.clone();
    let changed = change(&mut roll)?;
    if roll == before {
        return Ok(changed);
    }
    let alarms = roll.alarms.clone();
    match timeout(TIMEOUT, shared.commit_in_turn(turn, term, Op::SetRoll(roll))).await {
        Ok(Ok(_)) => {
            changes::alarms_set(&shared.chronicle, term, &before.alarms, &alarms);
            shared.resync(term);
            Ok(changed)
        }
        Ok(Err(error)) => Err(error.into()),
        Err(_) => Err(Failed::Unknown(
            "the placement group has not responded in time; is a majority of its members up?".to_owned(),
        )),
    }
}

/// Creates the first roll of a cluster whose members have never changed.
pub fn begin(shared: &Shared, roll: &mut Roll) {
    if !roll.members.is_empty() {
        return;
    }
    let scheme = if shared.has_peer_tls { "https" } else { "http" };
    let member = |member: &MemberConfig| {
        let heard = shared.replica.read(|state| state.proxy(member.id).map(|proxy| proxy.peer_urls.clone()));
        let peer_urls =
            heard.filter(|urls| !urls.is_empty()).unwrap_or(vec![format!("{scheme}://{}", member.peer_addr)]);
        RollMember { id: member.id, name: member.name.clone(), peer_urls, ..Default::default() }
    };
    roll.members = shared.founders.iter().map(member).collect();
    roll.members.sort_unstable_by_key(|member| member.id);
    roll.replicas_max = shared.replicas_max as u32;
}

/// The voters that respond now, including this member.
async fn active(shared: &Shared, roll: &Roll) -> Vec<u64> {
    let voters = roll.members.iter().filter(|member| !member.learner).map(|member| member.id);
    let asked = join_all(voters.map(async |id| (id, id == shared.member || shared.ask(id).await.is_ok())));
    asked.await.into_iter().filter(|(_, answers)| *answers).map(|(id, _)| id).collect()
}

fn begun(shared: &Shared) -> Roll {
    let mut roll = shared.replica.read(|state| state.roll().clone());
    begin(shared, &mut roll);
    roll
}

/// The same, if the client wants etcd's checks.
async fn active_if(strict: bool, shared: &Shared, roll: &Roll) -> Option<Vec<u64>> {
    if strict { Some(active(shared, roll).await) } else { None }
}

async fn add(shared: &Shared, term: Term, new: AddMember, strict: bool, learners_max: usize) -> Result<u64, Failed> {
    let url = roll::peer_url(&new.peer_urls)?;
    let active = active_if(strict, shared, &begun(shared)).await;
    let id = world::random_u64().max(1);
    let member = RollMember { id, peer_urls: vec![url.clone()], learner: new.learner, ..Default::default() };
    edit(shared, term, |roll| {
        begin(shared, roll);
        if let Some(active) = &active {
            roll::may_add(roll, new.learner, active).inspect_err(|why| say_refused(*why, active))?;
        }
        if roll.members.len() >= MEMBERS_MAX {
            return Err(refused(format!(
                "a cluster supports at most {MEMBERS_MAX} members; for more capacity and throughput, add `braid store` and `braid proxy`"
            )));
        }
        surge::maybe_start(shared, term, roll, id);
        Ok(roll::add(roll, member, learners_max)?)
    })
    .await?;
    tracing::info!(member = format!("{id:016x}"), url, learner = new.learner, "a member was added");
    Ok(id)
}

/// Ends each surge when it is due, for as long as it is polled.
pub async fn end_surges(shared: &Shared, term: Term) {
    loop {
        let why = surge::wait_for_end(shared, term).await;
        let ended = edit(shared, term, |roll| {
            roll.surge = false;
            Ok(())
        });
        match ended.await {
            Ok(()) => tracing::info!(why, "added servers no longer get replicas beyond the replication factor"),
            Err(error) => tracing::debug!(?error, "failed to end the surge of replicas"),
        }
    }
}

/// Logs what etcd's error does not say.
fn say_refused(why: EtcdStatus, active: &[u64]) {
    tracing::warn!(why = why.message, responding = active.len(), "membership change rejected");
}

async fn remove(shared: &Shared, term: Term, id: u64, strict: bool, deadline: Instant) -> Result<(), Failed> {
    let roll = begun(shared);
    let Some(member) = roll.members.iter().find(|member| member.id == id) else {
        return proxies::remove(shared, term, id).await.map_err(Failed::Judged);
    };
    if !member.leaves {
        let active = active_if(strict, shared, &roll).await;
        let may_leave = |roll: &Roll| {
            let judged = roll::may_remove(roll, id, active.as_deref());
            judged.inspect_err(|why| say_refused(*why, active.as_deref().unwrap_or_default()))
        };
        may_leave(&roll)?;
        if let Err(why) =
            leave::refuse_loss(shared, term, member, deadline.min(Instant::now() + REGION_REPORTS_TIMEOUT)).await
        {
            tracing::warn!(name = member.name, why, "member removal rejected");
            return Err(refused(format!("cannot remove {}: {why}", member.name)));
        }
        if id == shared.member {
            return Err(hand_over(shared, term).await.map_or_else(Failed::from, |()| Failed::NotLeader));
        }
        edit(shared, term, |roll| {
            begin(shared, roll);
            // Again, because other members may have begun to leave.
            may_leave(roll)?;
            roll::find(roll, id)?.leaves = true;
            Ok(())
        })
        .await?;
        tracing::info!(name = member.name, member = format!("{id:016x}"), "a member is being removed");
    }
    // Another member may lead by now and remove it. This one learns of that as well.
    let mut roll = shared.replica.roll();
    let gone = roll.wait_for(|roll| roll.members.iter().all(|member| member.id != id));
    match timeout_at(deadline, gone).await {
        Ok(Ok(_)) => Ok(()),
        Ok(Err(_)) => Err(Failed::Unknown("this member is stopping".to_owned())),
        Err(_) => Err(leave::can_be_spared(shared, term, member).map_or_else(
            |why| {
                let (name, id) = (&member.name, member.id);
                let message = format!(
                    "braid: {name} is being removed, and is waiting: {why}. It leaves as soon as it is no longer needed; `braid admin \
                     member cancel-removal {id:016x}` keeps it"
                );
                Failed::Judged(EtcdError { code: Code::Unavailable.into(), message })
            },
            |()| error::TIMEOUT.into(),
        )),
    }
}

/// Cancels a removal that has not ended yet.
async fn keep(shared: &Shared, term: Term, id: u64) -> Result<(), Failed> {
    // Held so that the peer does not end meanwhile.
    let _not_now = shared.joining.lock().await;
    let roll = begun(shared);
    let member = roll.members.iter().find(|member| member.id == id).ok_or(error::MEMBER_NOT_FOUND)?;
    if !member.leaves {
        return Err(refused(format!("{} is not being removed", member.name)));
    }
    let group = shared.peer().ok_or(error::NO_LEADER)?.region();
    if group.peer_on(StoreId(id)).is_none() {
        return Err(refused(format!("{} has already left the placement group; add it again", member.name)));
    }
    edit(shared, term, |roll| {
        roll::find(roll, id)?.leaves = false;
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
pub async fn hand_over(shared: &Shared, term: Term) -> Result<(), EtcdStatus> {
    let roll = begun(shared);
    let mut heirs = active(shared, &roll).await;
    heirs.retain(|id| *id != shared.member);
    heirs.sort_by_key(|id| roll.members.iter().any(|member| member.id == *id && member.leaves));
    for heir in heirs {
        if proxies::give_way(shared, term, heir).await.is_ok() {
            return Ok(());
        }
    }
    Err(error::TIMEOUT_LEADER_TRANSFER)
}

/// Makes a learner a voter once it has the log, and its store has its replicas. The store gets them from the first request at the latest,
/// without votes. If they are not complete within half of `client_timeout`, the client gets an error, and nothing depends on the learner.
async fn promote(shared: &Shared, term: Term, id: u64, strict: bool, client_timeout: Duration) -> Result<(), Failed> {
    let (deadline, answer_by) = (Instant::now() + client_timeout / 2, Instant::now() + client_timeout * 4 / 5);
    let member = &roll::learner(&mut begun(shared), id)?.clone();
    let handle = shared.peer().ok_or(error::NO_LEADER)?;
    let in_sync = || {
        let peer = handle.region().peer_on(StoreId(id)).map(|peer| peer.id);
        peer.filter(|peer| !handle.report().unwrap_or_default().catching_up.contains(peer))
    };
    // A learner that has a peer is waited for below: it may have caught up since the last report.
    if handle.region().peer_on(StoreId(id)).is_none() {
        return Err(error::LEARNER_NOT_READY.into());
    }
    edit(shared, term, |roll| {
        if strict {
            roll::may_promote(roll)?;
        }
        roll::learner(roll, id)?.promoted = true;
        surge::maybe_start(shared, term, roll, id);
        Ok(())
    })
    .await?;
    let peer_id = loop {
        let says = shared.ask(id).await;
        // The member may have ended since the last check, or be back with an empty folder and another peer.
        let why = match (says, in_sync()) {
            (Err(why), _) => why,
            (Ok(says), Some(peer)) if says.peer_id == peer => match lacks(shared, term, member) {
                None => break peer,
                Some(why) => why,
            },
            (Ok(_), _) => "it does not have the placement log yet".to_owned(),
        };
        if Instant::now() >= deadline {
            tracing::info!(name = member.name, why, "a learner cannot be promoted yet");
            return Err(error::LEARNER_NOT_READY.into());
        }
        sleep(CHECK_INTERVAL).await;
    };
    edit(shared, term, |roll| {
        let member = roll::find(roll, id)?;
        (member.learner, member.promoted) = (false, false);
        Ok(())
    })
    .await?;
    // The member would request its vote itself as soon as it has read this entry.
    let request = JoinRequest {
        cluster_id: shared.cluster_id.0,
        member_id: id,
        peer_id,
        name: member.name.clone(),
        ..JoinRequest::default()
    };
    let answer = join::join(shared, term, request).await;
    if !answer.joined {
        return Err(Failed::Unknown(format!("it is not a voter yet: {}", answer.waits)));
    }
    // Its replicas get their votes now. That copies nothing, and continues if the client cannot wait for it.
    while readiness_of(shared, term, member).known() != Known::Ready && Instant::now() + CHECK_INTERVAL < answer_by {
        sleep(CHECK_INTERVAL).await;
    }
    Ok(())
}

/// What the store of a learner lacks, or why that is not known.
fn lacks(shared: &Shared, term: Term, member: &RollMember) -> Option<String> {
    let readiness = readiness_of(shared, term, member);
    (readiness.known() != Known::Ready).then_some(readiness.why)
}

/// What the probes of a member's process are told.
fn readiness_of(shared: &Shared, term: Term, member: &RollMember) -> Readiness {
    shared.resync(term);
    let memory = shared.memory(term);
    shared.replica.read(|state| {
        let serves = |id: u64| state.proxy(id).is_some();
        if !serves(member.id) && state.roll().members.iter().any(|other| serves(other.id)) {
            return Readiness { why: "its server does not serve clients yet".to_owned(), ..Readiness::default() };
        }
        let process = Process { name: &member.name, peer_urls: &member.peer_urls };
        readiness::judge(state, &memory, &process, Instant::now())
    })
}

async fn move_to(shared: &Shared, term: Term, update: UpdateMember) -> Result<(), Failed> {
    let url = roll::peer_url(&update.peer_urls)?;
    let id = update.member_id;
    let before = shared.replica.read(|state| state.proxy(id).map(|proxy| proxy.peer_urls.clone()));
    edit(shared, term, |roll| {
        begin(shared, roll);
        roll::find(roll, id)?;
        roll::refuse_known_url(roll, id, std::slice::from_ref(&url))?;
        let member = roll::find(roll, id)?;
        let known = std::mem::replace(&mut member.peer_urls, vec![url]);
        member.peer_urls_before = before.filter(|urls| !urls.is_empty()).unwrap_or(known);
        Ok(())
    })
    .await
}
