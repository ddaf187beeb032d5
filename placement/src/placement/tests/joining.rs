//! Members create the group together, and a member that has lost its directory never returns as the same peer.

use std::sync::atomic::Ordering;

use braid_host::PeerChange;
use braid_proto::id::StoreId;
use braid_proto::pb::JoinRequest;
use braid_proto::pb::members_server::Members as _;

use super::recovery::{allocate, same_state};
use super::*;

impl Group {
    /// Three members with unused directories. Those in `deaf` get no answers from the others.
    async fn start_anew(deaf: &[u64]) -> Self {
        let mut group = Self::start(3).await;
        for id in 1..=3 {
            group.kill(id).await;
            group.lose_folder(id);
        }
        deaf.iter().for_each(|id| group.net.deafen(*id));
        for id in 1..=3 {
            group.open(id).await;
        }
        group
    }

    /// The group's peers according to its leader: member, peer, whether it votes.
    pub(super) async fn peers(&self) -> Vec<(u64, u64, bool)> {
        let region = self.leader().await.host.handle(REGION).expect("it leads").region();
        region.peers.iter().map(|peer| (peer.store_id, peer.id, !peer.learner)).collect()
    }

    /// Gives a stopped member an empty directory. Returns its old one.
    fn lose_folder(&mut self, id: u64) -> TempDir {
        assert!(!self.members.contains_key(&id), "it runs");
        self.dirs.insert(id, TempDir::new().expect("a folder")).expect("it had one")
    }

    /// Gives a stopped member this directory.
    fn put_back(&mut self, id: u64, member_dir: TempDir) {
        assert!(!self.members.contains_key(&id), "it runs");
        self.dirs.insert(id, member_dir);
    }

    /// Changes the group as its leader would.
    async fn change_group(&self, change: PeerChange) {
        eventually("the group changes", async || {
            let handle = self.leader().await.context.peer()?;
            let (sender, receiver) = oneshot::channel();
            let done = Box::new(move |ended| _ = sender.send(ended));
            handle.propose_change(handle.term(), handle.region().region_epoch(), change.clone(), done);
            receiver.await.ok()?.ok()
        })
        .await;
    }

    pub(super) async fn votes_as(&self, id: u64) -> u64 {
        eventually("the member votes", async || {
            let peers = self.peers().await;
            let here = self.members[&id].host.handle(REGION)?.peer();
            peers.contains(&(id, here.id, true)).then_some(here.id)
        })
        .await
    }

    /// A member that does not lead.
    pub(super) async fn follower(&self) -> u64 {
        self.leader().await;
        (1..=3).find(|id| self.members.get(id).is_some_and(|member| !member.leads())).expect("two do not lead")
    }
}

impl PlacementDriver {
    fn members(&self) -> MembersService {
        MembersService::new(Arc::clone(&self.context))
    }
}

#[tokio::test(start_paused = true)]
async fn the_group_begins_when_the_last_member_is_there() {
    let mut group = Group::start(3).await;
    for id in 1..=3 {
        group.kill(id).await;
        group.lose_folder(id);
    }
    for id in [1, 2] {
        group.open(id).await;
    }
    // Long enough for two of three to create the group and elect a leader, if they could.
    tokio::time::sleep(group.tuning.timing.election() * 5).await;
    for id in [1, 2] {
        let member = &group.members[&id];
        assert!(member.host.handle(REGION).is_none() && !member.leads(), "n{id} has created the group without n3");
    }
    group.open(3).await;
    group.all_begin().await;
    assert_eq!(group.peers().await, [(1, 1, true), (2, 2, true), (3, 3, true)]);
    group.stop_all().await;
}

#[tokio::test(start_paused = true)]
async fn a_member_that_was_there_at_the_beginning_begins_late_with_the_same_folder() {
    let mut group = Group::start_anew(&[3]).await;
    let begun = |id: u64| group.members[&id].host.handle(REGION).is_some();
    eventually("two members with the group", async || (begun(1) && begun(2)).then_some(())).await;
    assert!(!begun(3), "it gets no answers");
    group.kill(3).await;
    group.net.heal();
    allocate(&group, 1).await;
    group.open(3).await;
    assert_eq!(group.votes_as(3).await, 3, "it has the peer that it would have had");
    same_state(&group, 3).await;
    group.stop_all().await;
}

#[tokio::test(start_paused = true)]
async fn a_folder_that_has_lost_its_peer_is_a_lost_folder() {
    let mut group = Group::start(3).await;
    group.leader().await;
    let lost = group.follower().await;
    group.kill(lost).await;
    let dir = group.dirs[&lost].path();
    for part in ["kv", "log", "snap", "IDENT"] {
        let part = dir.join(part);
        if part.is_dir() { std::fs::remove_dir_all(part) } else { std::fs::remove_file(part) }.expect("removed");
    }
    group.open(lost).await;
    assert!(group.votes_as(lost).await > 3);
    same_state(&group, lost).await;
    group.stop_all().await;
}

#[tokio::test(start_paused = true)]
async fn a_member_without_its_folder_takes_part_anew_again_and_again() {
    let mut group = Group::start(3).await;
    let mut known = Vec::new();
    for round in 0..3 {
        allocate(&group, 1).await;
        let lost = group.follower().await;
        group.kill(lost).await;
        group.lose_folder(lost);
        group.open(lost).await;
        let peer = group.votes_as(lost).await;
        assert!(peer > 3 && !known.contains(&peer), "round {round}: peer {peer} after {known:?}");
        known.push(peer);
        same_state(&group, lost).await;
        assert_eq!(group.peers().await.len(), 3);
    }
    assert!(group.net.snapshots.load(Ordering::Acquire) >= 3, "the state came from the others");
    // Its vote counts: together with one other member it is a majority, and it can lead.
    let last = group.follower().await;
    let leader = group.leader().await.id();
    group.kill(leader).await;
    allocate(&group, 1).await;
    same_state(&group, last).await;
    // A directory with a new peer is like any other.
    group.open(leader).await;
    group.kill(last).await;
    group.open(last).await;
    same_state(&group, last).await;
    group.stop_all().await;
}

#[tokio::test(start_paused = true)]
async fn a_leader_without_its_folder_takes_part_anew() {
    let mut group = Group::start(3).await;
    allocate(&group, 5).await;
    let lost = group.leader().await.id();
    group.kill(lost).await;
    group.lose_folder(lost);
    group.open(lost).await;
    assert!(group.votes_as(lost).await > 3);
    same_state(&group, lost).await;
    group.stop_all().await;
}

#[tokio::test(start_paused = true)]
async fn no_second_majority_with_a_member_that_has_forgotten() {
    let mut group = Group::start(3).await;
    group.leader().await;
    // Of the two members that commit this, one forgets it and the other is stopped.
    let behind = group.follower().await;
    group.net.isolate(behind);
    let ids = allocate(&group, 7).await;
    let lost = group.leader().await.id();
    let away = (1..=3).find(|id| *id != lost && *id != behind).expect("three members");
    group.kill(lost).await;
    group.kill(away).await;
    group.net.heal();
    group.lose_folder(lost);
    group.open(lost).await;
    tokio::time::sleep(group.tuning.timing.election() * 10).await;
    let leads = |id: &u64| group.members[id].leads();
    assert!(![lost, behind].iter().any(leads), "a majority of one that has forgotten and one that never knew");
    group.open(away).await;
    assert!(allocate(&group, 1).await >= ids + 7, "ids are not reused");
    assert!(group.votes_as(lost).await > 3);
    group.stop_all().await;
}

#[tokio::test(start_paused = true)]
async fn a_member_that_takes_part_cannot_be_replaced() {
    let mut group = Group::start(3).await;
    let follower = group.follower().await;
    let before = group.peers().await;
    let request = JoinRequest { cluster_id: CLUSTER.0, member_id: follower, peer_id: 0, ..Default::default() };
    let answer =
        group.leader().await.members().join(Request::new(request.clone())).await.expect("answered").into_inner();
    assert!(answer.waits.contains("is already peer"), "{answer:?}");
    assert_eq!(group.peers().await, before);
    let stranger = JoinRequest { cluster_id: 1, ..request };
    assert!(group.leader().await.members().join(Request::new(stranger)).await.is_err());
    group.stop_all().await;
}

/// Two members lose their directories, first a follower and then the leader. `first_takes_part`: whether the first one has rejoined before
/// that. Then both directories are back.
async fn two_folders_are_away(first_takes_part: bool) {
    let mut group = Group::start(3).await;
    let mut ids = allocate(&group, 7).await;
    let first = group.follower().await;
    group.kill(first).await;
    let first_folder = group.lose_folder(first);
    group.open(first).await;
    if first_takes_part {
        assert!(group.votes_as(first).await > 3);
        same_state(&group, first).await;
    }
    let before = group.peers().await;
    let second = group.leader().await.id();
    group.kill(second).await;
    let second_folder = group.lose_folder(second);
    group.open(second).await;
    if first_takes_part {
        // The two others continue, and do not give up the directory of the second one.
        ids = allocate(&group, 5).await;
        tokio::time::sleep(group.tuning.timing.election() * 5).await;
        assert_eq!(group.peers().await, before);
        assert!(group.members[&second].host.handle(REGION).is_none(), "it is waiting");
    }
    for (id, member_dir) in [(first, first_folder), (second, second_folder)] {
        group.kill(id).await;
        group.put_back(id, member_dir);
    }
    for id in [first, second] {
        group.open(id).await;
    }
    assert!(allocate(&group, 1).await >= ids + if first_takes_part { 5 } else { 7 }, "ids are not reused");
    assert_eq!(group.votes_as(second).await, second, "it continues as the same peer");
    group.votes_as(first).await;
    for id in [first, second] {
        same_state(&group, id).await;
    }
    // Both votes count: without the third member, which was never away, these two are a majority, whichever of them leads.
    let third = (1..=3).find(|id| *id != first && *id != second).expect("three members");
    group.kill(third).await;
    allocate(&group, 1).await;
    group.open(third).await;
    group.kill(second).await;
    allocate(&group, 1).await;
    group.stop_all().await;
}

#[tokio::test(start_paused = true)]
async fn two_folders_that_were_away_for_a_while_are_back_and_all_is_well() {
    two_folders_are_away(true).await;
}

#[tokio::test(start_paused = true)]
async fn two_folders_that_were_away_at_once_are_back_and_all_is_well() {
    two_folders_are_away(false).await;
}

#[tokio::test(start_paused = true)]
async fn a_replacement_that_was_broken_off_gives_way_to_the_old_folder() {
    let mut group = Group::start(3).await;
    for steps in 1..=3 {
        let (old, other) = (group.follower().await, group.leader().await.id());
        let peer = group.votes_as(old).await;
        group.kill(old).await;
        for step in 1..=steps {
            let conf_ver = group.leader().await.context.peer().expect("it leads").region().region_epoch().conf_ver;
            group
                .change_group(match step {
                    1 => PeerChange::Voters { promote: Vec::new(), demote: vec![StoreId(old)] },
                    2 => PeerChange::Remove(StoreId(old)),
                    _ => PeerChange::AddLearner(Peer::learner(100 + conf_ver, old)),
                })
                .await;
        }
        // Nothing can be committed until one of the two is back.
        group.kill(other).await;
        group.open(old).await;
        group.open(other).await;
        let same = group.votes_as(old).await == peer;
        assert_eq!(same, steps == 1, "a peer that was removed never comes back");
        same_state(&group, old).await;
        allocate(&group, 1).await;
    }
    group.stop_all().await;
}
