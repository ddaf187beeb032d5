//! What a host reports to placement about regions without a leader, and about regions that were absorbed.

use std::time::Duration;

use braid_proto::id::RegionId;
use braid_proto::pb::{AbsorbedRegion, LeaderlessReplica};

use super::*;

/// Long enough for an election in these tests, where there is a majority.
const ELECTION_WAIT: Duration = Duration::from_millis(600);

fn named(unled: &[LeaderlessReplica]) -> Vec<u64> {
    unled.iter().map(|replica| replica.region.as_ref().map_or(0, |region| region.id)).collect()
}

#[test]
fn host_reports_leaderless_replicas_and_merged_regions() {
    let mut cluster = Cluster::new(3);
    let all = &[1, 2, 3];
    cluster.create(&[region(1, "", "f", all), region(2, "f", "m", all), region(3, "m", "", all)]);
    (1..=3).for_each(|id| cluster.put(id, ["", "a", "g", "x"][id as usize], "v"));
    let frozen = cluster.freeze(2, 1);
    cluster.await_frozen(2, frozen, all);
    let (source, (_, into, term)) = (cluster.leader(2).1.region(), cluster.leader(1));
    assert_eq!(merge(&into, term, &source), Ok(()));
    all.iter().for_each(|host| cluster.await_merged(2, 1, *host));
    let ended = AbsorbedRegion { region_id: 2, into: 1 };
    assert!(all.iter().all(|host| cluster.nodes[host].host.absorbed(&[3, 2, 99]) == [ended]));
    assert!(
        all.iter()
            .all(|host| cluster.nodes[host].host.leaderless_replicas(ELECTION_WAIT, RegionId::INVALID, 9).is_empty())
    );

    (1..=2).for_each(|host| cluster.stop(host));
    let host = &cluster.nodes[&3].host;
    let both = |after| Some(host.leaderless_replicas(ELECTION_WAIT, after, 9)).filter(|unled| unled.len() == 2);
    let unled = eventually("no region has a leader", || both(RegionId::INVALID));
    assert_eq!(named(&unled), [1, 3]);
    assert_eq!(
        named(&host.leaderless_replicas(ELECTION_WAIT, RegionId(1), 9)),
        [3, 1],
        "it continues after the last one named"
    );
    assert_eq!(named(&host.leaderless_replicas(ELECTION_WAIT, RegionId(3), 1)), [1]);
    for replica in unled {
        let region = replica.region.expect("named");
        let log = host.log().entries(region.id, replica.last_index, replica.last_index + 1, 1).unwrap();
        assert_eq!((log[0].term, region.peer(PeerId(replica.peer_id)).unwrap().store_id), (replica.term, 3));
        assert!(
            replica.applied_index <= replica.last_index && host.log().span(region.id).unwrap().1 == replica.last_index
        );
    }
    cluster.start(1);
    let host = &cluster.nodes[&3].host;
    eventually("they are led again", || {
        host.leaderless_replicas(ELECTION_WAIT, RegionId::INVALID, 9).is_empty().then_some(())
    });
}
