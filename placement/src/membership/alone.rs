//! `--force-new-cluster`: a member whose group has lost its majority for good becomes the only member.
//!
//! 1. The request is a file in the member's folder. So if the flag is never removed, it has no effect a second time. A start without the
//!    flag withdraws it.
//! 2. Nothing happens if this member and those that respond are a majority, if one of them knows a leader, or if one has the same request.
//!    A member reports its request before it asks the others, so of two members at least one learns of the other's.
//! 3. The member's log is taken as the truth, and some entries are added at once (`braid_host`'s `force`): they skip the revisions and ids
//!    that the others may have assigned, take every store for one that has peers, and leave only this member in the roll and in the
//!    configuration. Other servers rejoin as long as their stores are not given up (`membership::join`).

use std::collections::BTreeSet;
use std::fs;
use std::io;
use std::ops::ControlFlow;
use std::path::Path;
use std::sync::atomic::Ordering;
use std::time::Duration;

use braid_host::{Host, LEAP, PeerHandle};
use braid_proto::pb::placement_command::Op;
use braid_proto::pb::{AllocateIds, HoldPeers, MemberResponse, OpenWindow, PlacementCommand, RegionEpoch, Roll};
use braid_world::durable;
use bytes::Bytes;
use futures::future::join_all;
use prost::Message as _;
use tokio::sync::oneshot;
use tokio::time::Instant;

use super::change;
use crate::error::PlacementError;
use crate::leader::Shared;
use crate::machine::REGION;
use crate::membership::roll::MemberConfig;
use crate::state::{IDS_MAX, State};

/// Contains [`WANTED`] or [`DONE`].
const FILE: &str = "FORCE-NEW-CLUSTER";
const WANTED: &str = "wanted\n";
const DONE: &str = "done\n";
const REMOVED: &str = "this member has been removed from the cluster";
/// How many revisions are skipped: as many as etcd's documentation recommends for a restore.
const REVISIONS: i64 = 1_000_000_000;
/// The other members are asked for this many election timeouts, because they may be starting too.
const LISTENS: u32 = 5;
/// After so many attempts to lead, the member starts anyway, and campaigns by itself later.
const CAMPAIGNS_MAX: u32 = 100;
/// Pause between two checks, and between two attempts.
const PAUSE: Duration = Duration::from_millis(100);

/// Requests that the member in `dir` becomes the only one of its group at its next start. Returns whether it will: not if that has already
/// happened since the last call of [`forget`].
///
/// # Errors
/// The folder cannot be read or written.
pub fn want(dir: &Path) -> io::Result<bool> {
    if read(dir)?.as_deref() == Some(DONE) {
        return Ok(false);
    }
    write(dir, WANTED)?;
    Ok(true)
}

/// The flag is no longer set. A request that was refused or interrupted is withdrawn, and one that was fulfilled can be made again.
///
/// # Errors
/// The folder cannot be read or written.
pub fn forget(dir: &Path) -> io::Result<()> {
    match read(dir)?.as_deref() {
        Some(_) => fs::remove_file(dir.join(FILE)).and_then(|()| durable::sync_dir(dir)),
        None => Ok(()),
    }
}

fn read(dir: &Path) -> io::Result<Option<String>> {
    match fs::read_to_string(dir.join(FILE)) {
        Ok(text) => Ok(Some(text)),
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(None),
        Err(error) => Err(error),
    }
}

fn unusable(dir: &Path, error: &io::Error) -> PlacementError {
    PlacementError::Data(format!("{}: {error}", dir.join(FILE).display()))
}

/// From now on the member reports the request in `dir`, if there is one.
///
/// # Errors
/// The folder cannot be read.
pub(crate) fn announce(shared: &Shared, dir: &Path) -> Result<(), PlacementError> {
    let request = read(dir).map_err(|error| unusable(dir, &error))?;
    shared.is_forced.store(request.as_deref() == Some(WANTED), Ordering::Relaxed);
    Ok(())
}

/// Fulfils the announced request, if there is one, before anything relies on the member. Breaks if `stop` has come while it asked the
/// others. After that the request is fulfilled regardless, or the operator could not tell whether it was.
///
/// # Errors
/// The group has its majority, or the member has no replica of it, or the folder cannot be read or written.
pub(crate) async fn fulfil(
    shared: &Shared,
    host: &Host,
    dir: &Path,
    stop: impl Future<Output = ()>,
) -> Result<ControlFlow<()>, PlacementError> {
    if !shared.is_forced.load(Ordering::Relaxed) {
        return Ok(ControlFlow::Continue(()));
    }
    let refused = |why: &str| PlacementError::Config(format!("--force-new-cluster: {why}"));
    let handle = host.handle(REGION).ok_or_else(|| {
        refused(
            "this member has no data of placement's group; use a member that has, or create a new cluster from a backup",
        )
    })?;
    if !is_alone(&handle) {
        tokio::select! {
            biased;
            () = stop => return Ok(ControlFlow::Break(())),
            heard = listen(shared, host, &handle) => heard.map_err(|why| refused(&why))?,
        }
        go_on(shared, &handle).await.map_err(|why| refused(&why))?;
    }
    tracing::warn!(
        "this member is now the only one of placement's group; keep all other servers that are left running with their \
         folders, and they rejoin"
    );
    write(dir, DONE).map_err(|error| unusable(dir, &error))?;
    Ok(ControlFlow::Continue(()))
}

/// Whether the member is the only one of its group. An earlier start may have ended right after that was decided. Then the decision is in
/// the log, and is applied in a moment.
fn is_alone(handle: &PeerHandle) -> bool {
    handle.region().peers.len() == 1
}

/// Asks the other members for a while. Fails as soon as their answers forbid the request.
pub(crate) async fn listen(shared: &Shared, host: &Host, handle: &PeerHandle) -> Result<(), String> {
    let begun = Instant::now();
    while !is_alone(handle) && begun.elapsed() < host.election_max() * LISTENS {
        let voters = handle.region().peers.iter().filter(|peer| !peer.learner).map(|peer| peer.store_id).collect();
        let ask = |member: MemberConfig| async move { Some((shared.ask(member.id).await.ok()?, member.name)) };
        let others = shared.members().into_iter().filter(|member| member.id != shared.member);
        let answers: Vec<_> = join_all(others.map(ask)).await.into_iter().flatten().collect();
        if let Some(why) = objection(shared.member, &voters, &answers).filter(|_| !is_alone(handle)) {
            return Err(why);
        }
        tokio::time::sleep(PAUSE).await;
    }
    Ok(())
}

/// Why the member `own` must not continue alone. `answers` are those of other members, with their names.
fn objection(own: u64, voters: &BTreeSet<u64>, answers: &[(MemberResponse, String)]) -> Option<String> {
    // A follower still names a leader that has been restarted, and does not lead any more.
    let denies = |id: u64| id == own || answers.iter().any(|(says, _)| says.member_id == id && !says.has_leader);
    if let Some((_, name)) = answers.iter().find(|(says, _)| says.has_leader && !denies(says.leader)) {
        return Some(format!("the cluster has its majority, and {name} knows its leader; start without the flag"));
    }
    if let Some((_, name)) = answers.iter().find(|(says, _)| says.is_forced) {
        return Some(format!("{name} was started with this flag too, and only one member may have it"));
    }
    let up = answers.iter().filter(|(says, _)| says.takes_part && voters.contains(&says.member_id));
    let up: Vec<&str> = up.map(|(_, name)| name.as_str()).collect();
    let votes = up.len() + usize::from(voters.contains(&own));
    (votes * 2 > voters.len())
        .then(|| format!("the cluster has its majority with {}; start without the flag", up.join(", ")))
}

async fn go_on(shared: &Shared, handle: &PeerHandle) -> Result<(), String> {
    while !is_alone(handle) {
        let conf_ver = handle.region().region_epoch().conf_ver + LEAP;
        let (sender, receiver) = oneshot::channel();
        let epoch = RegionEpoch { conf_ver, version: 0 };
        handle.force(epoch, entries(shared)?, Box::new(move |ended| _ = sender.send(ended)));
        match receiver.await {
            Ok(Ok(())) => break,
            ended => tracing::info!(?ended, "this member is not the only one of its group yet"),
        }
        if shared.peer().is_none() {
            return Err(REMOVED.to_owned());
        }
        if !is_alone(handle) && shared.hears_leader() {
            return Err("the cluster has its majority; start without the flag".to_owned());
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
    tracing::info!("this member does not lead its group yet; it campaigns again by itself within half a minute");
}

/// The entries that change placement's state.
fn entries(shared: &Shared) -> Result<Vec<Bytes>, String> {
    let (mut ops, mut roll) = shared.replica.read(|state| (after_the_lost(state), state.roll().clone()));
    change::begin(shared, &mut roll);
    keep_only(&mut roll, shared.member);
    if roll.members.is_empty() {
        return Err(REMOVED.to_owned());
    }
    let entry = |op| PlacementCommand { op: Some(op), ..PlacementCommand::default() }.encode_to_vec().into();
    ops.push(Op::SetRoll(roll));
    Ok(ops.into_iter().map(entry).collect())
}

/// What makes up for entries that only the lost members had.
fn after_the_lost(state: &State) -> Vec<Op> {
    let window = state.window();
    let end = window.end.0 + REVISIONS;
    // They are accounted for, so they are not counted as holes.
    let open = OpenWindow { epoch: window.epoch.0 + LEAP, end, given: end };
    // A second region with the same id would overwrite the first one.
    let skip = AllocateIds { count: IDS_MAX };
    // Such a store may have got peers. If it loses its folder, it must not come back under its id.
    let unused = state.stores().filter(|record| !record.held_peers && record.removed.is_none());
    let hold = unused.map(|record| Op::HoldPeers(HoldPeers { store_id: record.store.id }));
    [Op::OpenWindow(open), Op::AllocateIds(skip)].into_iter().chain(hold).collect()
}

fn keep_only(roll: &mut Roll, member: u64) {
    roll.members.retain(|known| known.id == member);
    roll.alarms.retain(|alarm| alarm.member_id == member);
    for known in &mut roll.members {
        (known.learner, known.leaves) = (false, false);
    }
}

fn write(dir: &Path, word: &str) -> io::Result<()> {
    durable::replace(dir, FILE, &format!("{FILE}.tmp"), word.as_bytes())
}

#[cfg(test)]
mod tests {
    use braid_proto::id::StoreId;
    use braid_proto::pb::AdmitStore;

    use super::*;
    use crate::state::Applied;

    #[test]
    fn nothing_that_the_lost_members_have_assigned_is_assigned_again() {
        let mut state = State::default();
        let admit = Op::AdmitStore(AdmitStore { name: "n1".to_owned(), ..AdmitStore::default() });
        state.apply(admit.clone());
        let before = state.window().end;
        for op in after_the_lost(&state) {
            let (applied, _) = state.apply(op);
            assert!(!matches!(applied, Applied::Refused(_)), "{applied:?}");
        }
        assert_eq!(state.window().end.0, before.0 + REVISIONS);
        // The store may have had peers when it lost its folder.
        assert_eq!(state.apply(admit).0, Applied::Store(StoreId(2 + IDS_MAX)));
    }

    #[test]
    fn a_member_continues_alone_only_beside_a_minority_that_does_not() {
        let up = |member_id| MemberResponse { member_id, takes_part: true, ..MemberResponse::default() };
        let among_five = |answers: &[MemberResponse]| {
            let named: Vec<_> = answers.iter().map(|says| (says.clone(), format!("n{}", says.member_id))).collect();
            objection(1, &(1..=5).collect(), &named).unwrap_or_default()
        };
        assert_eq!(among_five(&[up(2), up(6), MemberResponse { takes_part: false, ..up(3) }]), "");
        assert_eq!(among_five(&[up(2), up(3)]), "the cluster has its majority with n2, n3; start without the flag");
        assert!(among_five(&[MemberResponse { has_leader: true, ..up(2) }]).contains("n2 knows its leader"));
        assert_eq!(among_five(&[MemberResponse { has_leader: true, leader: 1, ..up(2) }]), "", "n1 was restarted");
        assert!(
            among_five(&[MemberResponse { is_forced: true, ..up(2) }]).starts_with("n2 was started with this flag")
        );
    }

    #[test]
    fn a_wish_is_fulfilled_once_until_it_is_forgotten() {
        let dir = tempfile::tempdir().expect("a folder");
        let dir = dir.path();
        assert!(want(dir).expect("written") && want(dir).expect("written"), "the first start was interrupted");
        forget(dir).expect("removed");
        assert_eq!(read(dir).expect("read"), None, "a start without the flag forces nothing");
        write(dir, DONE).expect("written");
        assert!(!want(dir).expect("read"), "the flag was not removed");
        forget(dir).expect("removed");
        assert!(want(dir).expect("written"), "the flag was removed and set again");
    }
}
