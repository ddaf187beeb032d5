//! Which processes can be spared.

use braid_control::pb::DrainProgress;
use braid_proto::pb::StoreStats;
use bytes::Bytes;

use super::*;

type Change = fn(&mut ClusterLists);

/// The servers n1 to n3, whose members have the ids 101 to 103, and the store n4. r1 is on the servers, and r2 on all but n1.
fn cluster() -> ClusterLists {
    let member = |id: u64| MemberState {
        member_id: 100 + id,
        name: format!("n{id}"),
        peer_addr: format!("h{id}:1"),
        votes: true,
        ..MemberState::default()
    };
    let mut cluster = ClusterLists::in_zones("aaaa").with_region(1, &[1, 2, 3]);
    cluster.last_region().start = Bytes::new();
    cluster = cluster.with_region(2, &[2, 3, 4]);
    cluster.last_region().end = Bytes::new();
    ClusterLists { members: (1..=3).map(member).collect(), ..cluster }
}

/// Ids above 100 are those of members.
fn processes(ids: &[u64]) -> Processes {
    let (member_ids, store_ids) = ids.iter().copied().partition(|id| *id > 100);
    Processes { store_ids, member_ids }
}

impl ClusterLists {
    fn try_stop(&self, stopped: &[u64], without: &[u64]) -> Result<Vec<Risk>, String> {
        risks(self, &StopProcesses { stopped: Some(processes(stopped)), without: Some(processes(without)) })
    }

    fn objections(&self, stopped: &[u64], without: &[u64]) -> Vec<String> {
        self.try_stop(stopped, without).unwrap().into_iter().map(|risk| risk.text).collect()
    }

    /// The stores whose processes can be stopped alone. 0 stands for any one.
    fn spare(&self) -> Vec<u64> {
        let can_stop = |id: &u64| self.objections(&Vec::from_iter((*id > 0).then_some(*id)), &[]).is_empty();
        (0..=4).filter(can_stop).collect()
    }

    fn last_region(&mut self) -> &mut Region {
        self.last_report().region.as_mut().unwrap()
    }
}

fn stalled() -> StorePace {
    StorePace { sync_ms: 3_000, ..StorePace::default() }
}

#[test]
fn a_healthy_cluster_can_spare_one_voter_of_each_group() {
    let cluster = cluster();
    assert_eq!(cluster.spare(), [0, 1, 2, 3, 4]);
    assert!(cluster.objections(&[1, 4], &[]).is_empty());
    assert_eq!(cluster.objections(&[2, 4], &[]), ["1 region would have no quorum, for example r2: r2 has 3 voters"]);
    assert_eq!(cluster.objections(&[1, 2], &[])[0], "placement would have no quorum: it has 3 voters");
}

#[test]
fn a_member_stands_for_its_store_and_no_unknown_id_is_ignored() {
    let cluster = cluster();
    assert_eq!(cluster.objections(&[102, 4], &[]), cluster.objections(&[2, 4], &[]));
    for without in [2, 102] {
        let objections = cluster.objections(&[1], &[without]);
        assert_eq!(objections[0], "placement would have no quorum: n2 will be down, but is still a member");
        assert_eq!(objections[1], "1 region would have no quorum, for example r1: n2 (s2) will be down");
    }
    assert!(cluster.try_stop(&[5], &[]).unwrap_err().starts_with("there is no store s5;"));
    assert!(cluster.try_stop(&[1], &[255]).unwrap_err().starts_with("there is no member 00000000000000ff;"));
}

#[test]
fn a_voter_counts_only_if_it_is_healthy_and_stays() {
    let flaws: [(Change, &str); 9] = [
        (|it| it.fill(4), "is full"),
        (|it| it.store(4).state = "removed".to_owned(), "is removed, and its replicas are not rebuilt yet"),
        (|it| it.store(4).state = "down".to_owned(), "is unresponsive"),
        (|it| it.store(4).seconds_since_heartbeat = 2, "is unresponsive"),
        (|it| it.store(4).stats = Some(StoreStats { is_stopping: true, ..StoreStats::default() }), "is shutting down"),
        (|it| it.last_report().down_peers.push(4), "has unresponsive replicas"),
        (|it| it.last_report().catching_up.push(4), "is catching up"),
        (|it| it.store(4).pace = Some(stalled()), "has a stalled disk"),
        (
            |it| it.store(4).pace = Some(StorePace { apply_lag_ms: 5_000, ..StorePace::default() }),
            "lags in applying writes",
        ),
    ];
    for (flaw, text) in flaws {
        let mut cluster = cluster();
        flaw(&mut cluster);
        assert_eq!(cluster.spare(), [1, 4], "{text}");
        let risks = cluster.try_stop(&[2], &[]).unwrap();
        assert_eq!(risks[0].text, format!("1 region would have no quorum, for example r2: n4 (s4) {text}"));
        assert_eq!((risks.len(), risks[0].regions, risks[0].is_permanent), (1, 1, false));
    }
}

#[test]
fn a_slow_disk_does_not_block_maintenance() {
    let mut cluster = cluster();
    cluster.store(4).pace = Some(StorePace { sync_ms: 200, ..StorePace::default() });
    assert_eq!(cluster.spare(), [0, 1, 2, 3, 4]);
}

#[test]
fn placement_needs_its_quorum_and_learners_do_not_count() {
    let flaws: [(Change, &str); 4] = [
        (|it| it.members[0].silent = "no response".to_owned(), "is unresponsive"),
        (|it| it.members[0].lags = true, "lags"),
        (|it| it.members[0].pace = Some(stalled()), "has a stalled disk"),
        (|it| it.members[0].lacks_users = true, "serves no clients, because it has not loaded users and roles"),
    ];
    for (flaw, text) in flaws {
        let mut cluster = cluster();
        cluster.members.push(MemberState { learns: true, ..MemberState::default() });
        assert_eq!(cluster.spare(), [0, 1, 2, 3, 4]);
        flaw(&mut cluster);
        assert_eq!(cluster.spare(), [1, 4], "{text}");
        assert_eq!(cluster.objections(&[3], &[]), [format!("placement would have no quorum: n1 {text}")]);
    }
}

#[test]
fn the_remaining_voters_must_reach_each_other_by_the_reports_of_both() {
    for (reporter, other) in [(3, 4), (4, 3)] {
        let mut cluster = cluster();
        cluster.store(reporter).unreachable_stores.push(other);
        assert_eq!(cluster.spare(), [1, 3, 4], "either end of the broken link can be restarted");
        let text = "1 region would have no quorum, for example r2: n3 (s3) and n4 (s4) are partitioned";
        assert_eq!(cluster.objections(&[2], &[]), [text]);
    }
    let mut cluster = cluster();
    cluster.members[0].unreachable_members = vec![102, 103];
    assert_eq!(cluster.spare(), [1, 4]);
    let text = "placement would have no quorum: n1 and n2 are partitioned; n1 and n3 are partitioned";
    assert_eq!(cluster.objections(&[2], &[]), [text]);
}

#[test]
fn five_voters_need_one_that_reaches_two_others() {
    let mut cluster = ClusterLists::in_zones("aaaaa").with_region(1, &[1, 2, 3, 4, 5]);
    let can_stop = |cluster: &ClusterLists| {
        risk_to_regions(cluster, Stopped::These(&BTreeSet::from([5])), &BTreeSet::new()).is_none()
    };
    cluster.store(1).unreachable_stores = vec![3, 4];
    cluster.store(2).unreachable_stores = vec![3];
    assert!(can_stop(&cluster), "n2 reaches n1 and n4");
    cluster.store(2).unreachable_stores.push(4);
    assert!(!can_stop(&cluster));
}

#[test]
fn the_target_of_a_running_move_counts_as_a_voter() {
    let mut cluster = cluster();
    cluster.last_region().peers.push(Peer::learner(1, 1));
    cluster.last_report().catching_up.push(1);
    assert_eq!(cluster.spare(), [0, 1, 2, 3, 4], "a move does not block a rolling restart");
    let text = "1 region would have no quorum, for example r2: n1 (s1) is receiving a replica";
    assert_eq!(cluster.objections(&[1, 4], &[]), [text]);
    assert_eq!(cluster.objections(&[4], &[1]).len(), 1);
    cluster.store(1).state = "down".to_owned();
    assert!(cluster.objections(&[4], &[]).is_empty(), "a learner that is down gets no vote");
}

#[test]
fn full_stores_can_be_restarted_once_puts_fail() {
    let mut cluster = cluster();
    (1..=4).for_each(|id| cluster.fill(id));
    assert_eq!(cluster.spare(), [0, 1, 2, 3, 4]);
}

#[test]
fn the_outgoing_voters_of_a_change_need_their_majority_too() {
    let mut cluster = cluster();
    cluster.store(4).state = "down".to_owned();
    let peers = &mut cluster.last_region().peers;
    peers[2] = Peer { changing: true, ..Peer::learner(4, 4) };
    peers.push(Peer { changing: true, ..Peer::voter(1, 1) });
    assert_eq!(cluster.spare(), [1, 4]);
}

#[test]
fn keys_without_a_known_leader_may_depend_on_any_store() {
    let gaps: [Change; 5] = [
        |it| _ = it.regions.remove(0),
        |it| _ = it.regions.pop(),
        |it| it.regions.clear(),
        |it| it.regions[0].leader_store = 0,
        |it| it.store(1).unknown = "the leader is new".to_owned(),
    ];
    for gap in gaps {
        let mut cluster = cluster();
        gap(&mut cluster);
        assert!(cluster.spare().is_empty());
    }
}

#[test]
fn waiting_is_pointless_without_redundancy_unless_the_store_is_being_emptied() {
    let mut cluster = ClusterLists { replicas: 1, ..cluster() };
    cluster.last_region().peers.drain(..2);
    let is_permanent = |cluster: &ClusterLists, id| cluster.try_stop(&[id], &[]).unwrap()[0].is_permanent;
    assert!(is_permanent(&cluster, 4));
    cluster.store(4).drain = Some(DrainProgress::default());
    assert!(!is_permanent(&cluster, 4));
    cluster.members.truncate(2);
    assert!(is_permanent(&cluster, 1));
}
