//! While the database's syncs hang, regions go on, and only the steps wait that must follow a sync.

use std::sync::Arc;

use braid_proto::id::{RegionId, StoreId};
use braid_proto::pb::Peer;
use parking_lot::RwLock;
use raft::eraftpb::MessageType;

use super::cluster::{Cluster, eventually, mpsc, propose, region};
use super::net::is;
use crate::memory_disk::MemoryDisk;
use crate::{PeerChange, ProposalOutcome, SplitSpec};

#[test]
fn slow_database_sync_does_not_block_other_regions() {
    let mut cluster = Cluster::steady(0);
    cluster.threads = (1, 1);
    let disks = [1, 2].map(|host| {
        let disk = MemoryDisk::default();
        disk.mount(&cluster.folder(host));
        cluster.start(host);
        disk
    });
    let regions = [(1, "", "c", 1), (2, "c", "g", 1), (3, "g", "k", 1), (4, "k", "p", 2), (5, "p", "", 2)];
    cluster.create(&regions.map(|(id, start, end, host)| region(id, start, end, &[host])));
    cluster.put(4, "k", "v");
    cluster.put(5, "p", "v");
    cluster.change(4, &PeerChange::AddLearner(Peer::learner(41, 1)));
    cluster.await_value(1, "k", "v");
    cluster.put(4, "l", "by the log");
    cluster.await_value(1, "l", "by the log");
    let host = &cluster.nodes[&1].host;

    let gate = Arc::new(RwLock::new(()));
    let (passage, held) = (Arc::clone(&gate), gate.write());
    disks[0].rows.watch(Arc::new(move |is_synced| {
        if is_synced {
            drop(passage.read());
        }
    }));
    let goes_on = |step: &str| cluster.put(1, "a", step);

    cluster.change(1, &PeerChange::AddLearner(Peer::learner(12, 2)));
    goes_on("change of peers");

    let ((_, parent, term), (sender, ended)) = (cluster.leader(2), mpsc::channel());
    let spec = SplitSpec { key: "e".into(), child_id: RegionId(6), child_peer_ids: vec![61] };
    parent.propose_split(term, spec, Box::new(move |outcome| _ = sender.send(outcome)));
    assert_eq!(eventually("the split is applied", || ended.try_recv().ok()), ProposalOutcome::Applied);
    cluster.put(2, "c", "the parent goes on too");
    assert_eq!(host.log().raft_state(6).unwrap(), None, "a power failure could undo the split");

    let (_, source, term) = cluster.leader(3);
    source.propose_freeze(term, (*cluster.handle(1, 6).unwrap().region()).clone(), Box::new(|_| ()));
    eventually("it is frozen", || source.frozen());
    goes_on("freeze");
    assert_eq!(source.frozen_durably(), None);

    cluster.change(4, &PeerChange::Remove(StoreId(1)));
    eventually("the peer has ended", || cluster.handle(1, 4).is_none().then_some(()));
    goes_on("tombstone");
    assert!(host.log_span(RegionId(4)).is_some() && cluster.get(1, "k").is_some(), "it could come back");

    cluster.change(5, &PeerChange::AddLearner(Peer::learner(51, 1)));
    let is_intended = || disks[0].replicas().iter().any(|replica| replica.region.id == 5);
    eventually("the intent of a raft snapshot is being synced", || is_intended().then_some(()));
    goes_on("intent");
    assert_eq!(cluster.get(1, "p"), None);

    drop(held);
    cluster.put(6, "e", "v");
    eventually("the freeze is confirmed", || source.frozen_durably());
    eventually("the peer's data is deleted", || cluster.get(1, "k").is_none().then_some(()));
    cluster.await_value(1, "p", "v");
}

#[test]
fn committed_data_is_applied_while_the_next_entry_is_synced() {
    let mut cluster = Cluster::steady(0);
    let disks = [1, 2].map(|host| {
        let disk = MemoryDisk::default();
        disk.mount(&cluster.folder(host));
        cluster.start(host);
        disk
    });
    cluster.create(&[region(1, "", "", &[1, 2])]);
    cluster.put(1, "a", "v");
    let (leader, handle, term) = cluster.leader(1);
    let follower = 3 - leader;
    // Only the next entry can tell the follower what is committed.
    cluster
        .net
        .filter(Box::new(|_, _, message| !message.entries.is_empty() || is(message, MessageType::MsgAppendResponse)));
    cluster.put(1, "b", "v");

    let gate = Arc::new(RwLock::new(()));
    let (passage, _held) = (Arc::clone(&gate), gate.write());
    disks[follower as usize - 1].log.watch(Arc::new(move |is_synced| {
        if is_synced {
            drop(passage.read());
        }
    }));
    propose(&handle, term, "c", "v");
    cluster.await_value(follower, "b", "v");
}
