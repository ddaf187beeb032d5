//! Hosts with several raft workers and apply threads. Of two, regions 1 and 2 have different ones.

use std::sync::Arc;
use std::time::Duration;

use braid_proto::id::RegionId;

use super::cluster::{Cluster, clock, eventually, mpsc, propose, region, transfer};
use crate::ProposalOutcome;
use crate::liveness::stall_detector::HostComponent;
use crate::liveness::store_liveness::MonotonicTime;
use crate::mailbox::WorkerMsg;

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
    clock::use_threads();
    let cluster = Cluster::new(1);
    cluster.create(&[region(1, "", "m", &[1]), region(2, "m", "", &[1])]);
    let (node, (_, handle, term)) = (&cluster.nodes[&1], cluster.leader(1));
    let machine = Arc::clone(&node.kv.regions.get(&1).unwrap());
    let gate = machine.gate.lock();
    let held = propose(&handle, term, "a", "v");
    eventually("the host is unfit", || {
        cluster.put(2, "x", "v");
        (node.host.stall_detector().stalled(MonotonicTime::monotonic()) == Some(HostComponent::Apply(1))).then_some(())
    });
    drop(gate);
    assert_eq!(held.recv(), Ok(ProposalOutcome::Applied));
}

#[test]
fn the_leaders_of_any_worker_that_hangs_are_replaced() {
    clock::use_threads();
    for id in [1, 2] {
        let cluster = Cluster::new(3);
        cluster.create(&[region(id, "", "", &[1, 2, 3])]);
        cluster.put(id, "a", "before");
        let (host, ..) = cluster.leader(id);
        // The worker itself rejects a proposal for an unknown region.
        let (_release, held) = mpsc::channel::<()>();
        let mail =
            WorkerMsg::Propose { region: 99, term: 0, data: "".into(), done: Box::new(move |_| _ = held.recv()) };
        assert!(cluster.nodes[&host].host.core().senders_of(id).mailbox.post(mail).is_ok());
        let others: Vec<u64> = (1..=3).filter(|other| *other != host).collect();
        cluster.put_among(id, "a", "after", &others);
    }
}

#[test]
fn a_follower_that_is_behind_says_so_and_reads_ahead_for_many_regions_at_once() {
    const REGIONS: u64 = 9;
    let mut cluster = Cluster::steady(0);
    cluster.threads = (1, 1);
    (1..=3).for_each(|host| cluster.start(host));
    let regions = (1..=REGIONS).map(|id| region(id, &id.to_string(), &format!("{id}~"), &[1, 2, 3]));
    cluster.create(&regions.collect::<Vec<_>>());
    for id in 1..=REGIONS {
        eventually("another host leads", || {
            let (host, handle, term) = cluster.leader(id);
            if host == 3 {
                _ = transfer(&handle, term, id * 10 + 1);
            }
            (host != 3).then_some(())
        });
    }
    let follower = &cluster.nodes[&3];
    follower.host.db().waits().expect_for(Duration::from_secs(3_600));
    let machine = Arc::clone(&follower.kv.regions.get(&1).unwrap());
    let gate = machine.gate.lock();
    cluster.put(1, "1", "v");
    eventually("it is stuck in the first region", || {
        follower.kv.read_ahead.lock().concat().contains(&"1=v".into()).then_some(())
    });
    // The second entries tell the follower that the first ones are committed.
    for value in ["v", "w"] {
        (2..=REGIONS).for_each(|id| cluster.put(id, &id.to_string(), value));
    }
    eventually("it lags", || (follower.host.pace().apply_lag_ms > 300).then_some(()));
    drop(gate);
    (2..=REGIONS).for_each(|id| cluster.await_value(3, &id.to_string(), "w"));
    eventually("it has caught up", || (follower.host.pace().apply_lag_ms == 0).then_some(()));
    let calls = follower.kv.read_ahead.lock().clone();
    let regions = calls.iter().map(|entries| entries.iter().filter(|entry| entry.ends_with(b"=v")).count()).max();
    assert!(regions > Some(REGIONS as usize / 2), "{calls:?}");
}
