//! The replicated state after crashes: ids are never reused, lagging members catch up by snapshot, and wrong directories and damaged rows
//! are rejected.

use std::collections::BTreeSet;
use std::future::ready;
use std::path::Path;
use std::sync::atomic::Ordering;

use braid_proto::id::StoreId;
use rocksdb::{DB, Options};

use super::*;
use crate::regions::dispatch::id_pool;
use crate::state::rows::StateRow;
use crate::state::state_machine::CF_PLACEMENT;
use crate::state::{IDS_MAX, PlacementState};

/// Allocates ids at the leader. Ids are lost if their leader is replaced at that moment, which does no harm.
pub async fn allocate(group: &Group, count: u64) -> u64 {
    let allocated = async || {
        let leader = group.leader().await;
        let term = leader.context.leader_term()?;
        leader.context.allocate(term, count).await.ok()
    };
    eventually("ids", allocated).await
}

/// Waits until `member` has the same state as the leader.
pub async fn same_state(group: &Group, member: u64) {
    let same = async || {
        let members = [group.leader().await, &group.members[&member]];
        let [leader, member] = members.map(|member| member.context.replica.read(PlacementState::clone));
        (leader == member).then_some(())
    };
    eventually("equal states", same).await;
}

#[tokio::test(start_paused = true)]
async fn one_refill_skips_all_ids_that_are_in_use() {
    let mut group = Group::start(1).await;
    let wanted_afterwards = async || {
        let context = &group.leader().await.context;
        let term = context.leader_term()?;
        let peers = vec![braid_proto::pb::Peer::voter(5 * IDS_MAX, 1)];
        context.leader_cache(term).dispatch.learn(braid_proto::pb::Region {
            id: 4 * IDS_MAX,
            peers,
            ..Default::default()
        });
        id_pool::refill(context, term).await.ok()?;
        Some(context.leader_cache(term).dispatch.planner().ids_wanted())
    };
    assert_eq!(eventually("ids", wanted_afterwards).await, 0);
    assert!(allocate(&group, 1).await > 4 * IDS_MAX);
    group.stop_all().await;
}

#[tokio::test(start_paused = true)]
async fn ids_never_repeat_over_leader_changes() {
    let mut group = Group::start(3).await;
    let mut taken = BTreeSet::new();
    for round in 0..3 {
        let mut ids = vec![group.register(newcomer(&format!("store-{round}"))).await.store_id];
        let first = allocate(&group, 5).await;
        ids.extend(first..first + 5);
        for id in ids {
            assert!(id > 0 && taken.insert(id), "{id} was already allocated: {taken:?}");
        }
        let leader = group.leader().await.id();
        group.kill(leader).await;
        group.leader().await;
        group.open(leader).await;
    }
    assert_eq!(taken.len(), 18);
    group.stop_all().await;
}

#[tokio::test(start_paused = true)]
async fn a_member_that_was_away_for_long_catches_up_by_snapshot() {
    let mut group = Group::start_with(3, |_, tuning| {
        tuning.log_keep_entries = 20;
        tuning.timing.log_gc = Duration::from_millis(100);
        tuning.timing.purge = Duration::from_millis(100);
    })
    .await;
    let away = group.follower().await;
    group.kill(away).await;
    let span = |member: &PlacementDriver| member.host.log_span(REGION);
    let (_, had) = span(group.leader().await).expect("a leader has an entry of its term");
    for round in 0..200 {
        allocate(&group, 1).await;
        if round % 50 == 0 {
            group.register(newcomer(&format!("store-{round}"))).await;
        }
    }
    // On both, because either may lead when the member is back.
    let is_truncated = |member: &PlacementDriver| span(member).is_some_and(|(first, _)| first > had + 10);
    eventually("truncated logs", async || group.members.values().all(is_truncated).then_some(())).await;
    group.open(away).await;
    same_state(&group, away).await;
    assert!(group.net.snapshots.load(Ordering::Acquire) > 0, "the log had been truncated");
    // The state from the snapshot is also in the member's rows.
    group.kill(away).await;
    group.open(away).await;
    same_state(&group, away).await;
    group.stop_all().await;
}

#[tokio::test(start_paused = true)]
async fn folders_of_others_and_wrong_configurations_are_refused() {
    let mut group = Group::start(1).await;
    group.leader().await;
    group.stop(1).await;
    let refused = async |change: &dyn Fn(&mut PlacementConfig)| {
        let mut changed = group.config.clone();
        changed.member_id = 1;
        changed.dir = group.dirs[&1].path().to_owned();
        change(&mut changed);
        let port = Arc::new(Port(Arc::clone(&group.net)));
        let stores: Arc<dyn StoreOrders> = group.stores.clone();
        match PlacementDriver::open_with(
            changed,
            port,
            |_| stores,
            group.company(1),
            GenerationTracker::default(),
            group.tuning,
        )
        .await
        {
            Ok(_) => panic!("must be refused"),
            Err(error) => error.to_string(),
        }
    };
    let text = refused(&|config| config.cluster_id = ClusterId(78)).await;
    assert!(text.contains("point the process at its own data directory"), "{text}");
    let text = refused(&|config| config.member_id = 2).await;
    assert!(text.contains("not in the list of members"), "{text}");
    let text = refused(&|config| config.members.push(config.members[0].clone())).await;
    assert!(text.contains("ids must be unique"), "{text}");
    let text = refused(&|config| {
        let member = |id| MemberConfig { id, ..config.members[0].clone() };
        config.members = (1..=MEMBERS_MAX as u64 + 1).map(member).collect();
    })
    .await;
    assert!(text.contains("8 placement members; 1 to 7"), "{text}");
    let text = refused(&|config| config.replicas = 0).await;
    assert!(text.contains("0 replicas"), "{text}");
    let text = refused(&|config| config.split_keys.reverse()).await;
    assert!(text.contains("greater than the one before"), "{text}");
    group.open(1).await;
    group.leader().await;
    group.stop_all().await;
}

#[tokio::test(start_paused = true)]
async fn a_store_that_joined_after_the_copy_of_the_last_member_keeps_its_id() {
    let mut group = Group::start(3).await;
    let last = group.follower().await;
    group.kill(last).await;
    let known = group.register(newcomer("n7")).await.store_id;
    for lost in (1..=3).filter(|id| *id != last) {
        group.kill(lost).await;
    }
    force_new_cluster::record_request(group.dirs[&last].path()).expect("written");
    group.open(last).await;
    let member = &group.members[&last];
    assert!(member.maybe_force_new_cluster(ready(())).await.expect("it is cancelled").is_break());
    // The signal comes when the decision is made.
    let is_alone = async || member.context.peer().filter(|handle| handle.region().peers.len() == 1).map(drop);
    let went_on = member.maybe_force_new_cluster(eventually("the decision", is_alone)).await;
    assert!(went_on.expect("the others are lost").is_continue());
    assert!(
        !force_new_cluster::record_request(group.dirs[&last].path()).expect("read"),
        "the request is noted as fulfilled"
    );
    let back = RegisterStoreRequest { store_id: known, cluster_id: CLUSTER.0, ..newcomer("n7") };
    let answer = group.register(back).await;
    assert_eq!((answer.store_id, answer.failed.as_str()), (known, ""));
    assert!(group.register(newcomer("n8")).await.store_id > IDS_MAX, "the lost members may have assigned lower ids");
    group.stop_all().await;
}

/// On real threads, because loading fails with a panic, which aborts a simulated test.
#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn a_damaged_row_is_named_and_nothing_is_started() {
    let mut group = Group::start(1).await;
    group.leader().await.register(newcomer("n1")).await;
    group.stop(1).await;
    let kv = group.dirs[&1].path().join("kv");
    let families = DB::list_cf(&Options::default(), &kv).expect("a database");
    let db = DB::open_cf(&Options::default(), &kv, families).expect("it opens");
    let row = StateRow::Store(StoreId(1));
    db.put_cf(db.cf_handle(CF_PLACEMENT).expect("a column family"), row.key(), b"\xff\xff").expect("written");
    drop(db);
    let text = match group.try_open(1).await {
        Ok(_) => panic!("must be refused"),
        Err(error) => error.to_string(),
    };
    assert!(text.contains("row Store(s1) of the placement data is damaged"), "{text}");
}

/// Damages every file with placement's rows in a stopped member's database.
fn damage_rows(kv: &Path) {
    let families = DB::list_cf(&Options::default(), kv).expect("a database");
    let db = DB::open_cf(&Options::default(), kv, families).expect("it opens");
    db.flush_cf(db.cf_handle(CF_PLACEMENT).expect("a column family")).expect("written");
    let mut files = db.live_files().expect("listed");
    drop(db);
    files.retain(|file| file.column_family_name == CF_PLACEMENT);
    assert!(!files.is_empty());
    for file in files {
        let path = kv.join(file.name.trim_start_matches('/'));
        let mut bytes = std::fs::read(&path).expect("a file");
        // In the first block of rows.
        bytes[0] ^= 1;
        std::fs::write(path, bytes).expect("written");
    }
}

/// The table file with placement's rows in a stopped member's database, after all rows were flushed.
fn flush_rows(kv: &Path) -> std::path::PathBuf {
    let families = DB::list_cf(&Options::default(), kv).expect("a database");
    let db = DB::open_cf(&Options::default(), kv, families).expect("it opens");
    let mut files = db.live_files().expect("listed").into_iter();
    let file = files.find(|file| file.column_family_name == CF_PLACEMENT).expect("opening has flushed the rows");
    kv.join(file.name.trim_start_matches('/'))
}

fn remove_manifests(kv: &Path) {
    for file in std::fs::read_dir(kv).expect("a directory").map(|file| file.expect("a file")) {
        if file.file_name().to_string_lossy().starts_with("MANIFEST-") {
            std::fs::remove_file(file.path()).expect("removed");
        }
    }
}

/// The missing rows would read as defaults, such as disabled authentication.
#[tokio::test(start_paused = true)]
async fn the_only_member_never_continues_without_a_table_file() {
    let truncate = |table: &Path| {
        let bytes = std::fs::read(table).expect("a file");
        std::fs::write(table, &bytes[..bytes.len() - 1]).expect("written");
    };
    for (is_removed, loses_manifest) in [(true, false), (false, false), (true, true), (false, true)] {
        let mut group = Group::start(1).await;
        allocate(&group, 5).await;
        group.stop(1).await;
        let dir = group.dirs[&1].path().to_owned();
        let table = flush_rows(&dir.join("kv"));
        // This start records the files as they are now.
        group.open(1).await;
        group.stop(1).await;
        if is_removed {
            std::fs::remove_file(&table).expect("removed")
        } else {
            truncate(&table)
        }
        if loses_manifest {
            remove_manifests(&dir.join("kv"));
        }
        // No sequence of attempts leaves a database that opens.
        for accepts in [true, true, false, true] {
            match accepts {
                true => std::fs::write(dir.join("ACCEPT-LOSS"), "").expect("written"),
                false => std::fs::remove_file(dir.join("ACCEPT-LOSS")).expect("removed"),
            }
            let Err(error) = group.try_open(1).await else {
                panic!("{is_removed}, {loses_manifest}: it must be refused")
            };
            assert!(!accepts || error.to_string().contains("restore a backup"), "{error}");
        }
    }
}

#[tokio::test(start_paused = true)]
async fn the_only_member_rebuilds_a_lost_manifest_once_the_loss_is_accepted() {
    let mut group = Group::start(1).await;
    let store = group.register(newcomer("n1")).await.store_id;
    group.stop(1).await;
    let dir = group.dirs[&1].path().to_owned();
    remove_manifests(&dir.join("kv"));
    let Err(error) = group.try_open(1).await else { panic!("it must be refused") };
    assert!(error.to_string().contains("ACCEPT-LOSS and restart"), "{error}");
    std::fs::write(dir.join("ACCEPT-LOSS"), "").expect("written");
    group.open(1).await;
    assert!(group.members[&1].context.replica.read(|state| state.stores().any(|record| record.store.id == store)));
    group.stop_all().await;
}

#[tokio::test(start_paused = true)]
async fn a_member_whose_disk_has_damaged_its_rows_takes_part_anew() {
    let mut group = Group::start(3).await;
    allocate(&group, 5).await;
    let damaged = group.follower().await;
    same_state(&group, damaged).await;
    group.stop(damaged).await;
    let dir = group.dirs[&damaged].path().to_owned();
    damage_rows(&dir.join("kv"));
    let refused = async || {
        let text = match group.try_open(damaged).await {
            Ok(_) => panic!("must be refused"),
            Err(error) => error.to_string(),
        };
        assert!(text.contains("the placement rows cannot be read"), "{text}");
    };
    // Accepting the loss does not help. A real process ends then, and does not restart itself again and again.
    let accept = dir.join("ACCEPT-LOSS");
    std::fs::write(&accept, "").expect("written");
    refused().await;
    assert!(!dir.join("DAMAGED").exists());
    std::fs::remove_file(accept).expect("removed");
    // A real process restarts itself after this.
    refused().await;
    group.open(damaged).await;
    assert!(group.votes_as(damaged).await > 3);
    same_state(&group, damaged).await;
    group.stop_all().await;
}

/// Otherwise it would keep another member from continuing alone.
#[tokio::test(start_paused = true)]
async fn a_follower_that_is_left_alone_reports_no_leader() {
    let mut group = Group::start(3).await;
    let last = group.follower().await;
    eventually("a leader", async || group.members[&last].context.own_status().has_leader.then_some(())).await;
    for lost in (1..=3).filter(|id| *id != last) {
        group.kill(lost).await;
    }
    eventually("no leader", async || (!group.members[&last].context.own_status().has_leader).then_some(())).await;
    group.stop_all().await;
}

/// The start of a member that was told to continue alone has ended after that was decided, and before the member had noted it.
#[tokio::test(start_paused = true)]
async fn a_member_that_already_continues_alone_is_not_taken_for_a_majority() {
    let mut group = Group::start(1).await;
    let leader = group.leader().await;
    let handle = leader.context.peer().expect("it leads");
    assert_eq!(force_new_cluster::probe_members(&leader.context, &leader.host, &handle).await, Ok(()));
    group.stop_all().await;
}
