//! Which processes can be spared, from the lists of a cluster.

use braid_proto::pb::{DrainProgress, Region, RegionReport, Store, StoreStats};

use super::*;
use crate::args::types::Url;

/// The servers n1 to n3 and the store n4. r1 is on the servers, and r2 on all but n1. A peer has the id of its store.
fn cluster() -> ClusterLists {
    let member = |id: u64| MemberState {
        member_id: 100 + id,
        name: format!("n{id}"),
        peer_addr: format!("h{id}:1"),
        votes: true,
        ..MemberState::default()
    };
    let store = |id: u64| {
        let store = Some(Store { id, peer_addr: format!("h{id}:1"), ..Store::default() });
        (StoreId(id), StoreState { store, name: format!("n{id}"), state: "up".to_owned(), ..StoreState::default() })
    };
    let region = |id: u64, start: &'static str, end: &'static str| {
        let peers = (id..id + 3).map(|store| Peer::voter(store, store)).collect();
        let region = Some(Region { id, start: start.into(), end: end.into(), peers, ..Region::default() });
        RegionState {
            report: Some(RegionReport { region, ..RegionReport::default() }),
            leader_store: 2,
            operator: None,
        }
    };
    ClusterLists {
        members: (1..=3).map(member).collect(),
        stores: (1..=4).map(store).collect(),
        regions: vec![region(1, "", "m"), region(2, "m", "")],
        replicas: 3,
        without: Vec::new(),
    }
}

impl ClusterLists {
    fn verdict(&self, names: &str) -> StopVerdict {
        self.evaluate(&names.split_whitespace().map(str::to_owned).collect::<Vec<_>>()).unwrap()
    }

    /// The processes that can be stopped alone. `*` stands for any one.
    fn spare(&self) -> String {
        let names = ["*", "n1", "n2", "n3", "n4"].into_iter();
        names.filter(|name| self.verdict(name.trim_matches('*')).can_stop).collect::<Vec<_>>().join(" ")
    }

    fn store(&mut self, id: u64) -> &mut StoreState {
        self.stores.get_mut(&StoreId(id)).unwrap()
    }

    fn fill(&mut self, id: u64) {
        self.store(id).stats = Some(StoreStats { full: Full::Quota.into(), ..StoreStats::default() });
    }

    fn second(&mut self) -> &mut RegionReport {
        self.regions[1].report.as_mut().unwrap()
    }
}

#[test]
fn a_healthy_cluster_can_spare_one_voter_of_each_group() {
    let cluster = cluster();
    assert_eq!(cluster.spare(), "* n1 n2 n3 n4");
    assert_eq!(cluster.verdict("n1 n4").text(), "n1 and n4 can be stopped now\n");
    assert_eq!(cluster.verdict("n2 s4").text(), "1 region would have no quorum, for example r2: r2 has 3 voters\n");
    assert_eq!(cluster.verdict("s1 s2").waits_for[0], "placement would have no quorum: it has 3 voters");
    let unknown = cluster.evaluate(&["n5".to_owned()]).unwrap_err().to_string();
    assert!(unknown.starts_with("there is no server, store or placement member n5;"), "{unknown}");
}

#[test]
fn a_voter_counts_only_if_it_is_healthy_and_stays() {
    type Flaw = fn(&mut ClusterLists);
    let flaws: [(Flaw, &str); 8] = [
        (|it| it.without.push("n4".to_owned()), "will be down"),
        (|it| it.fill(4), "is full"),
        (|it| it.store(4).state = "removed".to_owned(), "is removed, and its replicas are not rebuilt yet"),
        (|it| it.store(4).state = "down".to_owned(), "is unresponsive"),
        (|it| it.store(4).seconds_since_heartbeat = 2, "is unresponsive"),
        (|it| it.store(4).stats = Some(StoreStats { is_stopping: true, ..StoreStats::default() }), "is shutting down"),
        (|it| it.second().down_peers.push(4), "has unresponsive replicas"),
        (|it| it.second().catching_up.push(4), "is catching up"),
    ];
    for (flaw, text) in flaws {
        let mut cluster = cluster();
        flaw(&mut cluster);
        assert_eq!(cluster.spare(), "n1 n4", "{text}");
        let verdict = cluster.verdict("n2");
        assert_eq!(verdict.waits_for, [format!("1 region would have no quorum, for example r2: n4 (s4) {text}")]);
        assert!(!verdict.is_final);
    }
}

#[test]
fn placement_needs_its_quorum_and_learners_do_not_count() {
    let mut cluster = cluster();
    cluster.members.push(MemberState { learns: true, ..MemberState::default() });
    assert_eq!(cluster.spare(), "* n1 n2 n3 n4");
    cluster.members[0].silent = "no response".to_owned();
    assert_eq!(cluster.spare(), "n1 n4");
    assert_eq!(cluster.verdict("n3").waits_for, ["placement would have no quorum: n1 is unresponsive"]);
}

#[test]
fn a_server_that_is_to_go_must_have_been_removed_before_the_others_restart() {
    let mut cluster = ClusterLists { without: vec!["n5".to_owned()], ..cluster() };
    assert!(cluster.verdict("").can_stop);
    cluster.members.push(MemberState { name: "n5".to_owned(), votes: true, ..MemberState::default() });
    assert_eq!(
        cluster.verdict("").waits_for,
        ["placement would have no quorum: n5 will be down, but is still a member"]
    );
}

#[test]
fn full_stores_can_be_restarted_once_puts_fail() {
    let mut cluster = cluster();
    (1..=4).for_each(|id| cluster.fill(id));
    assert_eq!(cluster.spare(), "* n1 n2 n3 n4");
}

#[test]
fn the_outgoing_voters_of_a_change_need_their_majority_too() {
    let mut cluster = cluster();
    cluster.store(4).state = "down".to_owned();
    let peers = &mut cluster.second().region.as_mut().unwrap().peers;
    peers[2] = Peer { changing: true, ..Peer::learner(4, 4) };
    peers.push(Peer { changing: true, ..Peer::voter(1, 1) });
    assert_eq!(cluster.spare(), "n1 n4");
}

#[test]
fn keys_without_a_known_leader_may_depend_on_any_store() {
    let gaps: [fn(&mut ClusterLists); 5] = [
        |it| _ = it.regions.remove(0),
        |it| _ = it.regions.pop(),
        |it| it.regions.clear(),
        |it| it.regions[0].leader_store = 0,
        |it| it.store(1).unknown = "the leader is new".to_owned(),
    ];
    for gap in gaps {
        let mut cluster = cluster();
        gap(&mut cluster);
        assert_eq!(cluster.spare(), "");
    }
}

#[test]
fn waiting_is_pointless_without_redundancy_unless_the_store_is_being_emptied() {
    let mut cluster = ClusterLists { replicas: 1, ..cluster() };
    cluster.second().region.as_mut().unwrap().peers.drain(..2);
    let is_final = |cluster: &ClusterLists| cluster.evaluate(&["n4".to_owned()]).unwrap().is_final;
    assert!(is_final(&cluster));
    cluster.store(4).drain = Some(DrainProgress::default());
    assert!(!is_final(&cluster));
    cluster.members.truncate(2);
    assert!(cluster.verdict("n1").is_final);
}

#[tokio::test(start_paused = true)]
async fn the_wait_outlasts_a_cluster_that_does_not_respond_at_first() {
    let silent = tokio::net::TcpListener::bind("127.0.0.1:0").await.unwrap();
    let url = Url::of_address(silent.local_addr().unwrap().to_string());
    let mut connection = AdminSession::to(&[url], Duration::from_secs(10));
    let args = CanStopArgs { names: vec!["n1".to_owned()], without: Vec::new(), wait: true, timeout: Some(30) };
    let error = run(&mut connection, OutputFormat::Json, &args).await.unwrap_err().to_string();
    assert!(error.starts_with("the wait to stop n1 has not finished after 30 s"), "{error}");
}
