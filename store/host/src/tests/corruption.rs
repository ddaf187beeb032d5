//! Hosts whose disk has damaged or lost acknowledged data.

use std::fs;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use braid_proto::id::{PeerId, RegionId, StoreId};
use braid_proto::pb::Peer;
use prost::Message as _;
use raft::eraftpb::MessageType;

use super::cluster::{Cluster, eventually, region};
use super::conf_change::voters;
use super::kv::CF;
use super::net::is;
use crate::meta::{HostKey, PeerState, RegionState};
use crate::{Host, OpenError, PeerChange, record_corruption};

/// Every file of the log in `directory`, with its contents.
fn log_of(directory: &Path) -> Vec<(PathBuf, Vec<u8>)> {
    let files = fs::read_dir(directory.join("log")).unwrap().map(|file| file.unwrap().path());
    let mut files: Vec<_> = files.map(|path| (path.clone(), fs::read(&path).unwrap())).collect();
    files.sort();
    files
}

/// Damages one byte of the last record of a stopped host's log.
fn damage_the_last_record(cluster: &Cluster, host: u64) {
    let files = log_of(&cluster.folder(host));
    let last = files.into_iter().rfind(|(path, _)| path.extension().is_some_and(|kind| kind == "raftlog"));
    let (path, mut bytes) = last.unwrap();
    *bytes.last_mut().unwrap() ^= 0x10;
    fs::write(path, bytes).unwrap();
}

#[test]
fn an_acknowledged_write_outlives_the_damage_of_its_record_on_one_of_two_logs() {
    let mut cluster = Cluster::three();
    cluster.put(1, "old", "v");
    cluster.stop(2);
    cluster.put_among(1, "k", "acknowledged", &[1, 3]);
    cluster.await_value(3, "k", "acknowledged");
    cluster.stop(1);
    cluster.stop(3);
    damage_the_last_record(&cluster, 3);

    // Two of the three hosts are up. One of them never had the write, and the other one has lost it, so they must not decide anything.
    cluster.start(2);
    cluster.start(3);
    let lost = cluster.folder(3).join("lost");
    assert!(cluster.handle(3, 1).is_none() && lost.join("log").exists() && lost.join("kv").exists());
    let missed = cluster.nodes[&3].host.lost_peers();
    assert_eq!(missed.iter().map(|(region, peer)| (region.id, *peer)).collect::<Vec<_>>(), [(1, PeerId(13))]);
    let again = cluster.nodes[&3].host.create_regions(vec![region(1, "", "", &[1, 2, 3])]);
    assert!(again.unwrap_err().contains("lost data and was permanently removed"));
    let asked = Arc::new(AtomicUsize::new(0));
    let count = Arc::clone(&asked);
    cluster.net.after(Box::new(move |_, to, message| {
        if to == 3 && is(message, MessageType::MsgRequestPreVote) {
            count.fetch_add(1, Ordering::AcqRel);
        }
    }));
    eventually("the other host requests votes", || (asked.load(Ordering::Acquire) > 3).then_some(()));
    assert!(cluster.handle(2, 1).unwrap().leader().is_none(), "it is not elected");

    cluster.start(1);
    cluster.put_among(1, "new", "v", &[1, 2]);
    for host in [1, 2] {
        cluster.await_value(host, "k", "acknowledged");
    }
    // A restart does not bring the peer back.
    cluster.stop(3);
    cluster.start(3);
    assert!(cluster.handle(3, 1).is_none());

    // The region continues without this peer, and gets a new one on this host.
    cluster.change(1, &voters(&[], &[3]));
    cluster.change(1, &PeerChange::Remove(StoreId(3)));
    cluster.change(1, &PeerChange::AddLearner(Peer::learner(43, 3)));
    cluster.await_value(3, "k", "acknowledged");
    eventually("the lost peer is not missed any more", || cluster.nodes[&3].host.lost_peers().is_empty().then_some(()));
    eventually("the folder that was set aside is removed", || (!lost.exists()).then_some(()));
    cluster.change(1, &voters(&[3], &[]));
    cluster.stop(1);
    cluster.put_among(1, "k", "by both", &[2, 3]);
}

#[test]
fn the_only_copy_is_refused_unchanged_until_somebody_accepts_the_loss() {
    let mut cluster = Cluster::new(1);
    cluster.create(&[region(1, "", "", &[1])]);
    (0..20).for_each(|n| cluster.put(1, &format!("k{n}"), "value"));
    cluster.stop(1);
    damage_the_last_record(&cluster, 1);
    let before = log_of(&cluster.folder(1));
    for _ in 0..2 {
        let refused = cluster.try_start(1).expect_err("it must be refused");
        let text = refused.to_string();
        assert!(
            matches!(refused, OpenError::Lost { .. }) && text.contains("r1 cannot be rebuilt from other replicas"),
            "{text}"
        );
        assert!(text.contains("ACCEPT-LOSS") && !text.contains('\n'), "{text}");
    }
    assert!(log_of(&cluster.folder(1)) == before, "nothing was changed");
    fs::write(cluster.folder(1).join("ACCEPT-LOSS"), "").unwrap();
    cluster.start(1);
    assert!(!cluster.folder(1).join("ACCEPT-LOSS").exists());
    assert_eq!(cluster.get(1, "k18").as_deref(), Some("value"));
    cluster.put(1, "after", "v");
    cluster.stop(1);
    cluster.start(1);
    assert_eq!(cluster.get(1, "after").as_deref(), Some("v"));
}

#[test]
fn where_all_have_forgotten_nobody_decides_before_the_loss_is_accepted() {
    let mut cluster = Cluster::three();
    cluster.put(1, "k", "v");
    (1..=3).for_each(|host| cluster.await_value(host, "k", "v"));
    (1..=3).for_each(|host| cluster.stop(host));
    (1..=3).for_each(|host| damage_the_last_record(&cluster, host));
    (1..=3).for_each(|host| cluster.start(host));
    assert!((1..=3).all(|host| cluster.handle(host, 1).is_none()));
    (1..=3).for_each(|host| cluster.stop(host));
    // As if the process had ended just before the old database was moved back.
    fs::rename(cluster.folder(1).join("kv"), cluster.folder(1).join("anew.new")).unwrap();
    for host in 1..=3 {
        fs::write(cluster.folder(host).join("ACCEPT-LOSS"), "").unwrap();
        cluster.start(host);
        assert!(!cluster.folder(host).join("lost").exists());
    }
    // They are only copies now, also after a restart, until one is chosen.
    cluster.stop(2);
    cluster.start(2);
    eventually("several election timeouts without a leader", || {
        let is_idle =
            |host: &Host| host.all_replicas(host.election_max() * 4).iter().all(|it| it.is_unled && it.is_fenced);
        cluster.nodes.values().all(|node| is_idle(&node.host)).then_some(())
    });
    cluster.force(2, 1);
    cluster.put_among(1, "after", "v", &[2]);
    assert_eq!(cluster.get(2, "k").as_deref(), Some("v"));
    // Placement orders this, when stores report their fenced peers.
    for host in [1, 3].map(|host| &cluster.nodes[&host].host) {
        let (region, peer) = host.lost_peers().pop().expect("it is reported");
        assert!(host.destroy_peer(region.region_id(), peer, region.region_epoch()));
    }
    eventually("the end of all fences", || {
        cluster.nodes.values().all(|node| node.host.fenced().is_empty()).then_some(())
    });
}

/// The largest table file of a stopped host's database.
fn table_of(cluster: &Cluster, host: u64) -> PathBuf {
    let files = fs::read_dir(cluster.folder(host).join("kv")).unwrap().map(|file| file.unwrap().path());
    let tables = files.filter(|path| path.extension().is_some_and(|kind| kind == "sst"));
    tables.max_by_key(|path| fs::metadata(path).unwrap().len()).unwrap()
}

#[test]
fn a_database_that_does_not_open_is_made_anew_from_the_others() {
    let mut cluster = Cluster::three();
    let harm: [fn(&Cluster); 3] = [
        |cluster| fs::remove_file(table_of(cluster, 3)).unwrap(),
        |cluster| {
            let table = fs::OpenOptions::new().write(true).open(table_of(cluster, 3)).unwrap();
            table.set_len(table.metadata().unwrap().len() / 2).unwrap();
        },
        |cluster| fs::remove_dir_all(cluster.folder(3).join("kv")).unwrap(),
    ];
    for (round, harm) in (0..).zip(harm) {
        (0..20).for_each(|n| cluster.put(1, &format!("k{round} {n}"), "v"));
        cluster.await_value(3, &format!("k{round} 19"), "v");
        let (known, incarnation) = (cluster.handle(3, 1).unwrap().region(), cluster.nodes[&3].host.incarnation());
        {
            let db = cluster.nodes[&3].host.db();
            [CF, "host"].iter().for_each(|family| db.flush_cf(db.cf_handle(family).unwrap()).unwrap());
        }
        cluster.stop(3);
        harm(&cluster);
        cluster.start(3);
        let own = 10 * (round + 1) + 3;
        let host = &cluster.nodes[&3].host;
        assert_eq!(host.lost_peers(), [((*known).clone(), PeerId(own))], "round {round}");
        assert!(host.incarnation() > incarnation && cluster.handle(3, 1).is_none());
        assert!(cluster.folder(3).join("lost/log").exists());
        // The region continues without this peer, and gets a new one on this host.
        cluster.change(1, &voters(&[], &[3]));
        cluster.change(1, &PeerChange::Remove(StoreId(3)));
        cluster.change(1, &PeerChange::AddLearner(Peer::learner(own + 10, 3)));
        cluster.await_value(3, "k0 0", "v");
        cluster.change(1, &voters(&[3], &[]));
        eventually("the lost peer is not missed any more", || {
            cluster.nodes[&3].host.lost_peers().is_empty().then_some(())
        });
    }
    // A peer that was destroyed before never comes back either.
    cluster.change(1, &voters(&[], &[3]));
    cluster.change(1, &PeerChange::Remove(StoreId(3)));
    eventually("it is destroyed", || cluster.handle(3, 1).is_none().then_some(()));
    let tombstoned = |cluster: &Cluster| {
        let db = cluster.nodes[&3].host.db();
        let state = db.get_cf(db.cf_handle("host").unwrap(), HostKey::RegionState(1).encode()).unwrap()?;
        let state = RegionState::decode(&*state).unwrap();
        state.own.filter(|_| state.state() == PeerState::Tombstone && state.replaced.is_none()).map(|own| own.id)
    };
    eventually("and its data deleted", || (tombstoned(&cluster) == Some(43)).then_some(()));
    cluster.stop(3);
    fs::remove_dir_all(cluster.folder(3).join("kv")).unwrap();
    cluster.start(3);
    assert_eq!(tombstoned(&cluster), Some(43));
}

#[test]
fn peers_that_were_given_up_do_not_return_when_the_new_database_is_lost() {
    let mut cluster = Cluster::new(3);
    cluster.create(&[region(1, "", "m", &[1, 2, 3]), region(2, "m", "", &[1, 2, 3])]);
    cluster.put(1, "a", "v");
    cluster.put(2, "x", "v");
    cluster.await_value(3, "a", "v");
    cluster.await_value(3, "x", "v");
    cluster.stop(3);
    damage_the_last_record(&cluster, 3);
    cluster.start(3);
    // Both regions still count on the old peers, so these are still set aside.
    assert_eq!(cluster.nodes[&3].host.lost_peers().len(), 2);
    cluster.stop(3);
    fs::remove_dir_all(cluster.folder(3).join("kv")).unwrap();
    for _ in 0..2 {
        let refused = cluster.try_start(3).unwrap_err().to_string();
        assert!(refused.contains("still contains previously quarantined data"), "{refused}");
        assert!(cluster.folder(3).join("lost/log").exists());
    }
}

#[test]
fn a_host_that_has_lost_its_database_and_its_log_does_not_come_back_without_a_past() {
    let mut cluster = Cluster::three();
    cluster.put(1, "k", "acknowledged");
    cluster.await_value(3, "k", "acknowledged");
    cluster.stop(3);
    damage_the_last_record(&cluster, 3);
    fs::remove_dir_all(cluster.folder(3).join("kv")).unwrap();
    let refused = cluster.try_start(3).unwrap_err().to_string();
    assert!(refused.contains("kv is missing") && refused.contains("was synced and is damaged"), "{refused}");
    fs::remove_dir_all(cluster.folder(3).join("log")).unwrap();
    for _ in 0..2 {
        let refused = cluster.try_start(3).unwrap_err().to_string();
        assert!(refused.contains("regions cannot be determined from the raft log"), "{refused}");
    }
}

#[test]
fn the_only_copy_of_a_database_that_does_not_open_stays_as_it_is() {
    let mut cluster = Cluster::new(1);
    cluster.create(&[region(1, "", "", &[1])]);
    cluster.put(1, "k", "v");
    cluster.stop(1);
    fs::rename(cluster.folder(1).join("kv/CURRENT"), cluster.folder(1).join("CURRENT")).unwrap();
    for _ in 0..2 {
        let refused = cluster.try_start(1).unwrap_err().to_string();
        assert!(refused.contains("r1 cannot be rebuilt from other replicas"), "{refused}");
    }
    fs::rename(cluster.folder(1).join("CURRENT"), cluster.folder(1).join("kv/CURRENT")).unwrap();
    cluster.start(1);
    assert_eq!(cluster.get(1, "k").as_deref(), Some("v"));

    // If there is no other copy, an administrator can continue without a table file.
    {
        let db = cluster.nodes[&1].host.db();
        let flush = || ["host", CF].iter().for_each(|cf| db.flush_cf(db.cf_handle(cf).unwrap()).unwrap());
        flush();
        let tables = db.live_files().unwrap().into_iter().filter(|file| file.column_family_name == CF);
        let tables: Vec<String> = tables.map(|file| file.name).collect();
        cluster.put(1, "later", "v");
        flush();
        cluster.stop(1);
        let kv = cluster.folder(1).join("kv");
        tables.iter().for_each(|name| fs::remove_file(kv.join(name.trim_start_matches('/'))).unwrap());
    }
    let refused = cluster.try_start(1).unwrap_err().to_string();
    assert!(refused.contains("ACCEPT-LOSS"), "{refused}");
    fs::write(cluster.folder(1).join("ACCEPT-LOSS"), "").unwrap();
    cluster.start(1);
    assert_eq!((cluster.get(1, "k"), cluster.get(1, "later").as_deref()), (None, Some("v")));
    cluster.put(1, "k", "again");
}

/// The database opens, so only a read finds the damage. That read may be one of an entry that every start applies again.
#[test]
fn accepting_the_loss_removes_a_table_file_with_a_damaged_block() {
    let mut cluster = Cluster::new(1);
    cluster.create(&[region(1, "", "", &[1])]);
    cluster.put(1, "k", "v");
    let table = {
        let db = cluster.nodes[&1].host.db();
        db.flush_cf(db.cf_handle(CF).unwrap()).unwrap();
        let table = db.live_files().unwrap().into_iter().find(|file| file.column_family_name == CF).unwrap();
        db.path().join(table.name.trim_start_matches('/'))
    };
    cluster.stop(1);
    let mut bytes = fs::read(&table).unwrap();
    bytes[0] ^= 1;
    fs::write(&table, bytes).unwrap();
    record_corruption(table.parent().unwrap(), "Corruption: block checksum mismatch");
    fs::write(cluster.folder(1).join("ACCEPT-LOSS"), "").unwrap();
    cluster.start(1);
    assert!(!table.exists());
    cluster.put(1, "k", "again");
    assert_eq!(cluster.get(1, "k").as_deref(), Some("again"));
}

#[test]
fn a_database_that_was_found_damaged_is_made_anew_from_the_others() {
    let mut cluster = Cluster::three();
    cluster.put(1, "k", "v");
    cluster.await_value(3, "k", "v");
    let kv = cluster.nodes[&3].host.db().path().to_owned();
    record_corruption(&kv, "IO error: While open a file: Too many open files");
    assert!(!cluster.folder(3).join("DAMAGED").exists(), "this error is temporary");
    record_corruption(&kv, "Corruption: block checksum mismatch");
    cluster.stop(3);
    cluster.start(3);
    assert!(cluster.handle(3, 1).is_none() && cluster.get(3, "k").is_none());
    assert!(!cluster.folder(3).join("DAMAGED").exists());
    let host = &cluster.nodes[&3].host;
    assert_eq!(host.lost_peers().len(), 1);
    // Beside a peer of another region, the old directory could not come back.
    assert_eq!([1, 2].map(|region| host.core().tombstone(region)), [Some(13), Some(u64::MAX)]);
    // Placement reports that the region does not contain the peer any more, so nothing counts on it.
    let known = host.lost_peers()[0].0.region_epoch();
    assert_eq!(host.peers_missing_leader(9), [(RegionId(1), PeerId(13), known)]);
    assert!(host.destroy_peer(RegionId(1), PeerId(13), known));
    eventually("the folder that was set aside is removed", || (!cluster.folder(3).join("lost").exists()).then_some(()));
    assert_eq!(host.core().tombstone(2), None);
}
