//! `--force-new-cluster`: a member whose group has lost its majority for good becomes the only member.
//!
//! 1. The request is a file in the member's directory. So if the flag is never removed, it has no effect a second time. A start without the
//!    flag withdraws it.
//! 2. Nothing happens if this member and those that respond are a majority, if one of them knows a leader, has the same request, or has a
//!    newer log (rule G1). A member reports its request before it asks the others, so of two members at least one learns of the other's.
//! 3. The member notes in its directory that entries are lost, and takes its log as the truth (`braid_host`'s `unsafe_recovery`).
//!    `ACCEPT-LOSS` leaves the same note.
//! 4. A leader with that note answers nobody until it has made up for the lost entries (`compensate_loss`). A crash before that only
//!    repeats it.
//!    A follower with that note has its leader do so (`report_loss`): it may have been elected without those entries.
//! 5. Other servers rejoin as long as their stores are not given up (`membership::stale_member`, `membership::join`).

use std::collections::BTreeSet;
use std::fs;
use std::io;
use std::ops::ControlFlow;
use std::path::Path;
use std::sync::atomic::Ordering;
use std::time::Duration;

use braid_common::generation::Generation;
use braid_common::task_monitor::TaskMonitor;
use braid_control::pb::placement_command::Op;
use braid_control::pb::user_change::Change as AuthChange;
use braid_control::pb::{AllocateIds, Compact, HoldPeers, OpenWindow, UserChange};
use braid_control::{alarm, loss};
use braid_host::{Host, PeerHandle, RECOVERY_JUMP};
use braid_proto::id::{StoreId, Term};
use braid_proto::pb::cluster_event::Kind;
use braid_proto::pb::{JoinRequest, MemberList, MemberResponse, RegionEpoch};
use braid_world::backoff::Backoff;
use braid_world::{durable, sabotage, world};
use futures::future::join_all;
use tokio::sync::oneshot;
use tokio::time::Instant;

use super::{change, lost_changes};
use crate::context::event_log::event;
use crate::context::member_list::MemberConfig;
use crate::context::{CommitError, PlacementContext};
use crate::membership::error::PlacementError;
use crate::state::state_machine::REGION;
use crate::state::{IDS_MAX, PlacementState};
use crate::users::token_key::random_key;

/// Contains [`WANTED`] or [`DONE`].
const FILE: &str = "FORCE-NEW-CLUSTER";
const WANTED: &str = "wanted\n";
const DONE: &str = "done\n";
const REMOVED: &str = "this member has been removed from the cluster";
/// The note that entries are lost. Empty.
const LOST: &str = "ENTRIES-LOST";
/// A person has the host go on with a damaged log by this file, which the host removes.
const ACCEPT_LOSS: &str = "ACCEPT-LOSS";
/// Far more sequencers than can have started in the part of a log that a disk loses.
const EPOCHS_LOST: u64 = 1_000;
/// Generations count the seconds from here, in November 2023, so that epochs stay exact in JSON.
const SECONDS_FROM: u64 = 1_700_000_000;
/// So many members can begin different generations in one second.
const RANKS: u64 = 8;
/// The other members are asked for this many election timeouts, because they may be starting too.
const LISTENS: u32 = 5;
/// After so many attempts to lead, the member starts anyway, and campaigns by itself later.
const CAMPAIGNS_MAX: u32 = 100;
/// Pause between two checks, and between two attempts.
const PAUSE: Duration = Duration::from_millis(100);
/// Pause between two reports of a loss.
const REPORT_BACKOFF: Backoff = Backoff::from_millis(10, 10_000);

/// Requests that the member in `dir` becomes the only one of its group at its next start. Returns whether it will: not if that has already
/// happened since the last call of [`clear_request`].
///
/// # Errors
/// The directory cannot be read or written.
pub fn record_request(dir: &Path) -> io::Result<bool> {
    if read(dir)?.as_deref() == Some(DONE) {
        return Ok(false);
    }
    write(dir, WANTED)?;
    Ok(true)
}

/// The flag is no longer set. A request that was rejected or interrupted is withdrawn, and one that was fulfilled can be made again.
///
/// # Errors
/// The directory cannot be read or written.
pub fn clear_request(dir: &Path) -> io::Result<()> {
    match read(dir)?.as_deref() {
        Some(_) => fs::remove_file(dir.join(FILE)).and_then(|()| durable::sync_dir(dir)),
        None => Ok(()),
    }
}

fn read(dir: &Path) -> io::Result<Option<String>> {
    match fs::read_to_string(dir.join(FILE)) {
        Ok(text) if [WANTED, DONE].contains(&text.as_str()) => Ok(Some(text)),
        Ok(_) => Err(io::Error::other(format!(
            "{FILE} is damaged: delete it, and set the flag only if the quorum is still lost"
        ))),
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
        Err(error) => Err(error),
    }
}

fn unusable(dir: &Path, error: &io::Error) -> PlacementError {
    PlacementError::Data(format!("{FILE} or {LOST} in {}: {error}", dir.display()))
}

/// From now on the member reports its request, if there is one, and knows whether entries are lost. Must be called before its host opens.
///
/// # Errors
/// The directory cannot be read or written.
pub(crate) fn announce(context: &PlacementContext) -> Result<(), PlacementError> {
    let dir = context.member_dir.dir();
    let is_forced = read(dir).map_err(|error| unusable(dir, &error))?.as_deref() == Some(WANTED);
    context.recovery.is_forced.store(is_forced, Ordering::Relaxed);
    // It may be the only member already, which leads as soon as it opens.
    context.recovery.has_lost_entries.send_replace(is_forced);
    if dir.join(ACCEPT_LOSS).exists() || dir.join(LOST).exists() {
        note_loss(context)?;
    }
    Ok(())
}

fn note_loss(context: &PlacementContext) -> Result<(), PlacementError> {
    let dir = context.member_dir.dir();
    durable::replace(dir, LOST, &format!("{LOST}.tmp"), b"").map_err(|error| unusable(dir, &error))?;
    context.recovery.has_lost_entries.send_replace(true);
    Ok(())
}

/// Removes the note that entries are lost: a leader has made up for them.
fn clear_loss_marker(context: &PlacementContext) {
    let dir = context.member_dir.dir();
    if dir.join(LOST).exists()
        && let Err(error) = fs::remove_file(dir.join(LOST)).and_then(|()| durable::sync_dir(dir))
    {
        tracing::warn!(%error, file = LOST, "cannot remove this file, so the next start skips revisions again");
    }
    context.recovery.has_lost_entries.send_replace(false);
}

/// Fulfils the announced request, if there is one, before anything relies on the member. Breaks if `stop` has come while it asked the
/// others. After that the request is fulfilled regardless, or the operator could not tell whether it was.
///
/// # Errors
/// The group has its majority, or the member has no replica of it, or the directory cannot be read or written.
pub(crate) async fn execute_request(
    context: &PlacementContext,
    host: &Host,
    stop: impl Future<Output = ()>,
) -> Result<ControlFlow<()>, PlacementError> {
    if !context.recovery.is_forced.load(Ordering::Relaxed) {
        return Ok(ControlFlow::Continue(()));
    }
    let refused = |why: &str| PlacementError::RecoveryRefused(why.to_owned());
    let handle = host.handle(REGION).ok_or_else(|| {
        refused("this member has no placement data; use a member that has it, or create a new cluster from a backup")
    })?;
    if !is_alone(&handle) {
        // The others may still elect it.
        context.recovery.has_lost_entries.send_replace(context.member_dir.dir().join(LOST).exists());
        tokio::select! {
            biased;
            () = stop => return Ok(ControlFlow::Break(())),
            heard = probe_members(context, host, &handle) => heard.map_err(|why| refused(&why))?,
        }
        if context.members().iter().all(|member| member.id != context.member) {
            return Err(refused(REMOVED));
        }
        if let Some(summary) = lost_changes::summary(context) {
            context.recovery.forced_from.get_or_init(|| summary);
        }
        note_loss(context)?;
        become_sole_member(context, &handle).await.map_err(|why| refused(&why))?;
    }
    _ = context.recovery.has_lost_entries.subscribe().wait_for(|has_lost| !has_lost).await;
    tracing::warn!(
        "this member is now the only one of the placement group; keep all surviving servers running with their data directories so that \
         they rejoin"
    );
    let dir = context.member_dir.dir();
    write(dir, DONE).map_err(|error| unusable(dir, &error))?;
    context.recovery.is_forced.store(false, Ordering::Relaxed);
    Ok(ControlFlow::Continue(()))
}

/// Whether the member is the only one of its group. An earlier start may have ended right after that was decided. Then the decision is in
/// the log, and is applied in a moment.
fn is_alone(handle: &PeerHandle) -> bool {
    handle.region().peers.len() == 1
}

/// Asks the other members for a while. Fails as soon as their answers forbid the request.
pub(crate) async fn probe_members(context: &PlacementContext, host: &Host, handle: &PeerHandle) -> Result<(), String> {
    let begun = Instant::now();
    while !is_alone(handle) && begun.elapsed() < host.election_max() * LISTENS {
        let voters = handle.region().peers.iter().filter(|peer| !peer.learner).map(|peer| peer.store_id).collect();
        let ask = |member: MemberConfig| async move {
            Some((context.fetch_member_status(member.id).await.ok()?, member.name))
        };
        let others = context.other_members().into_iter();
        let answers: Vec<_> = join_all(others.map(ask)).await.into_iter().flatten().collect();
        if let Some(why) = rejection_reason(&context.own_status(), &voters, &answers).filter(|_| !is_alone(handle)) {
            return Err(why);
        }
        tokio::time::sleep(PAUSE).await;
    }
    Ok(())
}

/// Why the member that says `me` must not continue alone. `answers` are those of other members, with their names.
fn rejection_reason(
    me: &MemberResponse,
    voters: &BTreeSet<u64>,
    answers: &[(MemberResponse, String)],
) -> Option<String> {
    let own = me.member_id;
    // A follower still names a leader that has been restarted, and does not lead any more.
    let denies = |id: u64| id == own || answers.iter().any(|(says, _)| says.member_id == id && !says.has_leader);
    if let Some((_, name)) = answers.iter().find(|(says, _)| says.has_leader && !denies(says.leader)) {
        return Some(format!("the cluster has quorum, and {name} knows its leader; start without the flag"));
    }
    if let Some((_, name)) = answers.iter().find(|(says, _)| says.is_forced) {
        return Some(format!("{name} was started with this flag too, and only one member may have it"));
    }
    let up = answers.iter().filter(|(says, _)| says.takes_part && voters.contains(&says.member_id));
    let up: Vec<&str> = up.map(|(_, name)| name.as_str()).collect();
    let votes = up.len() + usize::from(voters.contains(&own));
    if votes * 2 > voters.len() {
        return Some(format!("the cluster has quorum with {}; start without the flag", up.join(", ")));
    }
    sabotage!(G1, return None);
    let copies = || answers.iter().filter(|(says, _)| says.peer_id != 0);
    let age = |says: &MemberResponse| (says.generation, says.log_term, says.log_index);
    let (_, name) = copies().filter(|(says, _)| age(says) > age(me)).max_by_key(|(says, _)| age(says))?;
    Some(format!(
        "{name} has a newer log, so changes of users and settings could be lost: start {name} with the flag, and this \
         member without it"
    ))
}

async fn become_sole_member(context: &PlacementContext, handle: &PeerHandle) -> Result<(), String> {
    while !is_alone(handle) {
        let conf_ver = handle.region().region_epoch().conf_ver + RECOVERY_JUMP;
        let (sender, receiver) = oneshot::channel();
        let epoch = RegionEpoch { conf_ver, version: 0 };
        handle.unsafe_recover(epoch, Box::new(move |ended| _ = sender.send(ended)));
        match receiver.await {
            Ok(Ok(())) => break,
            ended => tracing::info!(?ended, "--force-new-cluster is pending: the group still has other members"),
        }
        if context.peer().is_none() {
            return Err(REMOVED.to_owned());
        }
        if !is_alone(handle) && context.hears_leader() {
            return Err("the cluster has quorum; start without the flag".to_owned());
        }
        tokio::time::sleep(PAUSE).await;
    }
    campaign(handle).await;
    Ok(())
}

/// Campaigns until the member leads. The first attempt may come before raft has learned that the member is alone, and is dropped then.
/// Without another one, the member would wait for half a minute.
async fn campaign(handle: &PeerHandle) {
    for _ in 0..CAMPAIGNS_MAX {
        handle.campaign();
        tokio::time::sleep(PAUSE).await;
        if handle.leader().is_some() {
            return;
        }
    }
    tracing::info!("this member is not the leader yet; it will campaign again within 30 s");
}

/// If entries are lost, the leader of `term` makes up for them, and only then begins to work. The only member also begins a generation.
pub(crate) async fn compensate_loss(context: &PlacementContext, term: Term) {
    // Its state may be all that knows the generation that callers will ask for.
    context.generations.observe(context.generation());
    if !*context.recovery.has_lost_entries.borrow() {
        return;
    }
    context.sequencer.step_down(term, String::new());
    let monitor = TaskMonitor::new("recover from lost placement log entries");
    while monitor.record(commit_entries(context, term).await).is_none() {
        tokio::time::sleep(PAUSE * 10).await;
    }
    context.generations.observe(context.generation());
    clear_loss_marker(context);
    if context.leads(term) && context.may_lead() {
        context.sequencer.begin(term);
    }
}

/// Starts the sequencer of `term` after each loss, and makes up for those that followers report, for as long as it is polled.
pub(crate) async fn keep_compensating(context: &PlacementContext, term: Term) {
    loop {
        await_store_reports(context, term).await;
        _ = context.recovery.has_lost_entries.subscribe().wait_for(|has_lost| *has_lost).await;
        compensate_loss(context, term).await;
    }
}

/// The leader takes a follower's loss for its own. Returns when that is made up for.
pub(crate) async fn compensate_for_another(context: &PlacementContext) {
    context.recovery.has_lost_entries.send_replace(true);
    _ = context.recovery.has_lost_entries.subscribe().wait_for(|has_lost| !has_lost).await;
}

/// If entries are lost, asks `leader` to make up for them until it has.
pub(crate) async fn report_loss(context: &PlacementContext, leader: Option<u64>) {
    let mut backoff = REPORT_BACKOFF;
    // A request to continue alone is rejected beside a leader.
    while *context.recovery.has_lost_entries.borrow() && !context.recovery.is_forced.load(Ordering::Relaxed) {
        if let Some(leader) = context.other_members().into_iter().find(|member| Some(member.id) == leader) {
            let (cluster_id, member_id) = (context.cluster_id.0, context.member);
            let peer_id = context.peer().map_or(0, |handle| handle.peer().id);
            let request = JoinRequest { cluster_id, member_id, peer_id, has_lost: true, ..Default::default() };
            if peer_id != 0
                && context.member_client.join(&leader, request).await.is_some_and(|answer| answer.is_made_up_for)
            {
                return clear_loss_marker(context);
            }
        }
        tokio::time::sleep(backoff.advance()).await;
    }
}

async fn commit_entries(context: &PlacementContext, term: Term) -> Result<(), CommitError> {
    let is_alone = context.peer().is_some_and(|handle| is_alone(&handle));
    sabotage!(
        G2,
        if context.members().len() == 1 {
            return Ok(());
        }
    );
    let members = context.members();
    let rank = context.peer().map_or(0, |handle| handle.peer().id);
    let generation = next_generation(context.generations.newest().max(context.generation()), world::unix_ms(), rank);
    let (mut ops, mut member_list) = context.replica.read(|state| {
        let epoch = if is_alone { generation.first_epoch() } else { state.window().epoch.0 + EPOCHS_LOST };
        (compensation_ops(state, epoch, world::unix_ms()), state.member_list().clone())
    });
    if is_alone && members.len() > 1 {
        change::initial_member_list(context, &mut member_list);
        keep_only(&mut member_list, context.member);
        ops.push(Op::SetMembers(member_list));
    }
    for op in ops {
        context.commit(term, op).await?;
    }
    context.users_changed.send_replace(());
    let name = members.iter().find(|member| member.id == context.member).map_or("", |member| &member.name);
    context.event_log.record(event(term, Kind::Recovery), || match is_alone {
        true => format!("placement was recovered from the state of {name}, which became its only member"),
        false => "placement was recovered after a member had lost log entries".to_owned(),
    });
    Ok(())
}

/// A generation after `known`. Members that are recovered without knowing of each other get different ones by `rank`, their peer id (rule
/// G4). Any order of these is safe; the time of day only makes the later one count.
fn next_generation(known: Generation, unix_ms: u64, rank: u64) -> Generation {
    sabotage!(G4, return Generation(known.0 + 1));
    let second = (unix_ms / 1_000).saturating_sub(SECONDS_FROM).max(known.0 / RANKS + 1);
    Generation(second * RANKS + rank % RANKS)
}

/// After lost entries, lets the sequencer of `term` start once every store has reported its newest revision or is unresponsive (rule G2).
/// Waits for at least one store: a server's store opens after its member, and nothing is served without a store.
async fn await_store_reports(context: &PlacementContext, term: Term) {
    while context.replica.read(|state| state.window().follows_a_loss()) {
        let (stores, now) = (context.stores(), Instant::now());
        let are_heard = {
            let leader_cache = context.leader_cache(term);
            let ids = || stores.iter().map(|store| StoreId(store.id));
            let is_heard = |id| leader_cache.liveness.stats(id).is_some();
            (stores.is_empty() || ids().any(is_heard))
                && ids().all(|id| is_heard(id) || !leader_cache.liveness.is_up(id, now))
        };
        if are_heard {
            context.sequencer.on_all_stores_reported();
        }
        tokio::time::sleep(PAUSE).await;
    }
}

/// What makes up for lost entries. Sequencers go on after `epoch`.
fn compensation_ops(state: &PlacementState, epoch: u64, unix_ms: u64) -> Vec<Op> {
    let end = loss::next_revision(state.window().end.0, unix_ms);
    // They are accounted for, so they are not counted as holes.
    let open = OpenWindow { epoch, end, given: end };
    // A second region with the same id would overwrite the first one.
    let skip = AllocateIds { count: IDS_MAX };
    // Such a store may have got peers. If it loses its directory, it must not come back under its id.
    let unused = state.stores().filter(|record| !record.held_peers && record.removed.is_none());
    let hold = unused.map(|record| Op::HoldPeers(HoldPeers { store_id: record.store.id }));
    // Writes may be lost too, so watches end as compacted, and leases end (rule L7). A cluster that is being filled has neither, and needs
    // its history.
    let compact = (!state.closed_by().restore).then_some(Op::Compact(Compact { revision: end }));
    let end_leases = compact.as_ref().and(state.leases_ended_below()).map(|_| Op::EndLeasesBelow(end));
    // The lost entries may have revoked tokens, and have assigned auth revisions that tokens carry.
    let change = Some(AuthChange::VoidTokens(loss::next_auth_revision(state.users().revision(), unix_ms)));
    let void = Op::ChangeUsers(UserChange { change });
    // This may be a rehearsal on a copy, whose original must not accept the tokens that are signed from now on.
    let key = state.users().token_keys().last().map(|_| AuthChange::TokenKey(random_key()));
    let rotate = key.map(|key| Op::ChangeUsers(UserChange { change: Some(key) }));
    [Op::OpenWindow(open), Op::AllocateIds(skip)]
        .into_iter()
        .chain(compact)
        .chain(end_leases)
        .chain([void])
        .chain(rotate)
        .chain(hold)
        .collect()
}

fn keep_only(member_list: &mut MemberList, member: u64) {
    member_list.members.retain(|known| known.id == member);
    member_list.alarms.retain(|raised| raised.member_id == member || alarm::closes(raised));
    for known in &mut member_list.members {
        (known.learner, known.leaves) = (false, false);
    }
}

fn write(dir: &Path, word: &str) -> io::Result<()> {
    durable::replace(dir, FILE, &format!("{FILE}.tmp"), word.as_bytes())
}

#[cfg(test)]
mod tests {
    use braid_control::pb::{AdmitStore, FoundCluster};
    use braid_proto::etcd::etcdserverpb::AuthUserAddRequest;
    use braid_proto::pb::RaisedAlarm;

    use super::*;
    use crate::state::PlacementApplyResult;

    #[test]
    fn nothing_that_the_lost_members_have_assigned_is_assigned_again() {
        let mut state = PlacementState::default();
        let admit = Op::AdmitStore(AdmitStore { name: "n1".to_owned(), ..AdmitStore::default() });
        state.apply(admit.clone());
        let before = state.window().end;
        for op in compensation_ops(&state, RECOVERY_JUMP, 0) {
            let (applied, _) = state.apply(op);
            assert!(!matches!(applied, PlacementApplyResult::Refused(_)), "{applied:?}");
        }
        assert_eq!(state.window().end.0, before.0 + loss::SKIPPED);
        assert_eq!(state.marks().compacted, Some(state.window().end), "watches end");
        assert!(
            !compensation_ops(&state, 0, 0).iter().any(|op| matches!(op, Op::EndLeasesBelow(_))),
            "it needs its gate"
        );
        assert!(state.window().follows_a_loss() && state.generation() > Generation::FIRST);
        // The store may have had peers when it lost its directory.
        assert_eq!(state.apply(admit).0, PlacementApplyResult::Store(StoreId(2 + IDS_MAX)));
    }

    #[test]
    fn a_recovered_copy_signs_tokens_with_a_key_that_its_original_lacks() {
        let (mut state, original) = (PlacementState::default(), random_key());
        state.apply(Op::ChangeUsers(UserChange { change: Some(AuthChange::TokenKey(original.clone())) }));
        compensation_ops(&state, RECOVERY_JUMP, 0).into_iter().for_each(|op| _ = state.apply(op));
        assert_ne!(state.users().token_keys().last().expect("it has a key").secret, original.secret);
    }

    #[test]
    fn a_later_recovery_from_the_same_state_reuses_no_revision_and_accepts_no_earlier_token() {
        let recovered = |unix_ms| {
            let mut state = PlacementState::default();
            let version = braid_proto::cluster_version::ClusterVersion::CURRENT.to_wire();
            state.apply(Op::FoundCluster(FoundCluster { cluster_id: 1, version, ..FoundCluster::default() }));
            let add = AuthUserAddRequest { name: "ann".to_owned(), ..AuthUserAddRequest::default() };
            state.apply(Op::ChangeUsers(UserChange { change: Some(AuthChange::AddUser(add)) }));
            compensation_ops(&state, RECOVERY_JUMP, unix_ms).into_iter().for_each(|op| _ = state.apply(op));
            state
        };
        let (first, second) = (recovered(1_800_000_000_000), recovered(1_800_000_060_000));
        assert!(second.window().end.0 > first.window().end.0 + 1_000_000);
        assert_eq!(second.leases_ended_below(), Some(second.window().end.0));
        let token = first.users().revision();
        assert!(first.users().is_token_valid("ann", token) && !second.users().is_token_valid("ann", token + 100));
    }

    #[test]
    fn a_member_continues_alone_only_beside_a_minority_that_does_not() {
        let up = |member_id| MemberResponse { member_id, takes_part: true, ..MemberResponse::default() };
        let among_five = |answers: &[MemberResponse]| {
            let named: Vec<_> = answers.iter().map(|says| (says.clone(), format!("n{}", says.member_id))).collect();
            rejection_reason(&up(1), &(1..=5).collect(), &named).unwrap_or_default()
        };
        assert_eq!(among_five(&[up(2), up(6), MemberResponse { takes_part: false, ..up(3) }]), "");
        assert_eq!(among_five(&[up(2), up(3)]), "the cluster has quorum with n2, n3; start without the flag");
        assert!(among_five(&[MemberResponse { has_leader: true, ..up(2) }]).contains("n2 knows its leader"));
        assert_eq!(among_five(&[MemberResponse { has_leader: true, leader: 1, ..up(2) }]), "", "n1 was restarted");
        assert!(
            among_five(&[MemberResponse { is_forced: true, ..up(2) }]).starts_with("n2 was started with this flag")
        );
    }

    #[test]
    fn force_new_cluster_requires_newest_reachable_log() {
        let log = |member_id, generation, log_term, log_index| {
            let says = MemberResponse { member_id, peer_id: member_id, ..MemberResponse::default() };
            (MemberResponse { generation, log_term, log_index, ..says }, format!("n{member_id}"))
        };
        let beside =
            |answers: &[_]| rejection_reason(&log(1, 1, 5, 50).0, &(1..=7).collect(), answers).unwrap_or_default();
        assert_eq!(beside(&[log(2, 1, 5, 50), log(3, 1, 4, 90)]), "");
        assert!(beside(&[log(2, 1, 5, 51), log(3, 1, 6, 40)]).starts_with("n3 has a newer log"));
        assert!(beside(&[log(2, 9, 5, 1)]).starts_with("n2 has a newer log"));
    }

    #[test]
    fn force_new_cluster_keeps_alarms_that_close_the_cluster() {
        let full = |member_id| RaisedAlarm { member_id, kind: 1 };
        let kept = vec![RaisedAlarm { member_id: 7, kind: 2 }, full(1)];
        let mut member_list = MemberList { alarms: [kept.clone(), vec![full(2)]].concat(), ..MemberList::default() };
        keep_only(&mut member_list, 1);
        assert_eq!(member_list.alarms, kept);
    }

    #[test]
    fn generations_increase_despite_clock_skew() {
        let now = (SECONDS_FROM + 500) * 1_000;
        let first = next_generation(Generation::FIRST, now, 2);
        assert_ne!(next_generation(Generation::FIRST, now, 0), first);
        assert!(next_generation(Generation::FIRST, now + 1_000, 0) > first);
        assert!(next_generation(first, 0, 0) > first);
    }

    #[test]
    fn a_wish_is_fulfilled_once_until_it_is_forgotten() {
        let dir = tempfile::tempdir().expect("a folder");
        let dir = dir.path();
        assert!(
            record_request(dir).expect("written") && record_request(dir).expect("written"),
            "the first start was interrupted"
        );
        clear_request(dir).expect("removed");
        assert_eq!(read(dir).expect("read"), None, "a start without the flag forces nothing");
        write(dir, DONE).expect("written");
        assert!(!record_request(dir).expect("read"), "the flag was not removed");
        clear_request(dir).expect("removed");
        assert!(record_request(dir).expect("written"), "the flag was removed and set again");
    }
}
