//! Hosts with several raft workers and apply threads. Of two, regions 1 and 2 have different ones.

use std::sync::{Arc, mpsc};

use braid_proto::id::RegionId;

use super::cluster::{Cluster, eventually, propose, region};
use crate::Outcome;
use crate::fitness::Part;
use crate::mail::Mail;
use crate::support::Now;

#[test]
fn regions_are_spread_evenly_whatever_the_distance_between_their_ids() {
    for (distance, threads) in (1..=8).flat_map(|distance| (1..=8).map(move |threads| (distance, threads))) {
        let mut counts = vec![0; threads];
        (0..100 * threads as u64).for_each(|number| counts[RegionId(number * distance).spread_over(threads)] += 1);
        assert!(counts.iter().all(|count| (90..=110).contains(count)), "{distance} apart: {counts:?}");
    }
}

#[test]
fn an_apply_thread_that_hangs_stops_no_other_and_is_noticed() {
    let cluster = Cluster::new(1);
    cluster.create(&[region(1, "", "m", &[1]), region(2, "m", "", &[1])]);
    let (node, (_, handle, term)) = (&cluster.nodes[&1], cluster.leader(1));
    let machine = Arc::clone(&node.kv.regions.get(&1).unwrap());
    let gate = machine.gate.lock();
    let held = propose(&handle, term, "a", "v");
    eventually("the host is unfit", || {
        cluster.put(2, "x", "v");
        (node.host.vitals().stalled(Now::monotonic()) == Some(Part::Apply(1))).then_some(())
    });
    drop(gate);
    assert_eq!(held.recv(), Ok(Outcome::Applied));
}

#[test]
fn the_leaders_of_any_worker_that_hangs_are_replaced() {
    for id in [1, 2] {
        let cluster = Cluster::new(3);
        cluster.create(&[region(id, "", "", &[1, 2, 3])]);
        cluster.put(id, "a", "before");
        let (host, ..) = cluster.leader(id);
        // The worker itself refuses a proposal for an unknown region.
        let (_release, held) = mpsc::channel::<()>();
        let mail = Mail::Propose { region: 99, term: 0, data: "".into(), done: Box::new(move |_| _ = held.recv()) };
        assert!(cluster.nodes[&host].host.core().post(id).mail.post(mail).is_ok());
        let others: Vec<u64> = (1..=3).filter(|other| *other != host).collect();
        cluster.put_among(id, "a", "after", &others);
    }
}
