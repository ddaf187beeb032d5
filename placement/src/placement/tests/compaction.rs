//! Compaction over real raft groups: revisions are checked as in etcd, and every later answer of a sequencer contains the boundary.

use braid_control::pb::backup_state_server::BackupState as _;
use braid_control::pb::{DestinationHoldRequest, HoldHistoryRequest, destination_hold_request};
use braid_proto::error;
use braid_proto::etcd::etcdserverpb::AlarmType;
use braid_proto::pb::change_members_request::Change;
use braid_proto::pb::members_server::Members as _;
use braid_proto::pb::{
    AwaitDroppedRequest, ChangeMembersRequest, CompactRequest, CompactResponse, EtcdError, NumberRequest,
    NumberResponse, RaisedAlarm,
};

use super::*;

mod cursors;

impl PlacementDriver {
    async fn compact(&self, revision: i64) -> CompactResponse {
        let answer = self.service().compact(Request::new(CompactRequest { revision })).await;
        answer.expect("answered").into_inner()
    }
}

impl Group {
    async fn compact(&self, revision: i64) -> Result<i64, EtcdError> {
        self.ask(async |leader| {
            let answer = leader.compact(revision).await;
            (answer.header, answer.error.map_or(Ok(answer.revision), Err))
        })
        .await
    }

    /// The sequencer's answer to client 1.
    async fn number(&self, seq: u64, count: u32) -> NumberResponse {
        let request =
            NumberRequest { client_id: 1, incarnation: 1, seq, count, cluster_id: CLUSTER.0, ..Default::default() };
        let service = self.leader().await.revision_service();
        eventually("an answer", async || {
            Some(service.assign_revisions(&request).await).filter(|answer| answer.refusal.is_none())
        })
        .await
    }

    /// A heartbeat of store 1, which has registered before.
    async fn hear_store(&self, unused: bool) {
        let beat =
            StoreHeartbeatRequest { cluster_id: CLUSTER.0, store_id: 1, incarnation: 1, unused, ..Default::default() };
        assert_eq!(self.beat(beat).await.failed, "");
    }
}

#[tokio::test(start_paused = true)]
async fn revisions_are_judged_in_etcds_order_and_zero_can_be_compacted_once() {
    let mut group = Group::start(1).await;
    let compacted = || Err(EtcdError::from(error::COMPACTED));
    let future = || Err(EtcdError::from(error::FUTURE_REVISION));
    assert_eq!(group.compact(-1).await, compacted());
    assert_eq!(group.compact(2).await, future());
    assert_eq!(group.compact(0).await, Ok(1));
    assert_eq!(group.compact(0).await, compacted());
    assert_eq!(group.compact(1).await, Ok(1), "the newest revision can be compacted");
    assert_eq!(group.compact(1).await, compacted());
    assert_eq!(group.number(1, 9).await.base, 1);
    assert_eq!(group.compact(11).await, future());
    assert_eq!(group.compact(7).await, Ok(10));
    assert_eq!(group.compact(3).await, compacted());
    assert_eq!(group.number(2, 0).await.compacted, 7);
    assert_eq!(group.status().await.compacted, 7);
    group.stop_all().await;
}

#[tokio::test(start_paused = true)]
async fn compacted_revision_survives_sequencer_failover() {
    let mut group = Group::start(3).await;
    group.number(1, 99).await;
    assert_eq!(group.compact(50).await, Ok(100));
    for seq in 2..5 {
        assert_eq!(group.number(seq, 0).await.compacted, 50);
        let leader = group.leader().await.id();
        group.kill(leader).await;
        assert_eq!(group.number(seq, 0).await.compacted, 50, "from the next sequencer");
        assert_eq!(group.compact(50).await, Err(error::COMPACTED.into()));
        group.open(leader).await;
    }
    group.stop_all().await;
    for id in 1..=3 {
        group.open(id).await;
    }
    assert_eq!(group.number(9, 0).await.compacted, 50, "after all members were stopped");
    group.stop_all().await;
}

#[tokio::test(start_paused = true)]
async fn a_wait_for_disks_ends_when_every_live_store_has_reported() {
    let mut group = Group::start(1).await;
    for store in ["s1", "s2"] {
        group.register(newcomer(store)).await;
    }
    group.number(1, 99).await;
    let beat = |store_id, dropped_below| StoreHeartbeatRequest {
        cluster_id: CLUSTER.0,
        store_id,
        incarnation: 1,
        full: true,
        dropped_below,
        ..Default::default()
    };
    assert_eq!(group.beat(beat(1, 0)).await.compacted, 0);
    group.compact(40).await.expect("compacted");
    let answer = group.beat(beat(1, 0)).await;
    assert_eq!((answer.compacted, answer.drop_below), (40, 0));
    let service = group.leader().await.service();
    let wait = tokio::spawn(async move {
        let answer = service.await_dropped(Request::new(AwaitDroppedRequest { revision: 40 })).await;
        answer.expect("answered").into_inner().header.expect("a header").refused
    });
    eventually("stores are told", async || (group.beat(beat(1, 40)).await.drop_below == 40).then_some(())).await;
    group.beat(beat(2, 39)).await;
    assert!(!wait.is_finished(), "store 2 has not discarded enough");
    group.beat(beat(2, 40)).await;
    let refused = tokio::time::timeout(LIMIT, wait).await.expect("the wait ends").expect("no panic");
    assert!(!refused);
    group.stop_all().await;
}

#[tokio::test(start_paused = true)]
async fn a_wait_for_disks_does_not_wait_for_a_store_that_is_gone() {
    let mut group = Group::start(1).await;
    group.register(newcomer("s1")).await;
    group.compact(1).await.expect("compacted");
    let service = group.leader().await.service();
    let answer = service.await_dropped(Request::new(AwaitDroppedRequest { revision: 1 }));
    let answer = tokio::time::timeout(LIMIT, answer).await.expect("the wait ends").expect("answered");
    assert!(!answer.into_inner().header.expect("a header").refused);
    group.stop_all().await;
}

#[tokio::test(start_paused = true)]
async fn a_leader_compacts_by_itself_what_is_older_than_its_window() {
    let window = Duration::from_millis(500);
    let mut group = Group::start_with(1, |config, _| config.auto_compaction = AutoCompaction::Periodic(window)).await;
    let begin = tokio::time::Instant::now();
    group.register(newcomer("s1")).await;
    group.hear_store(false).await;
    group.number(1, 99).await;
    let compacted = async || Some(group.status().await.compacted).filter(|compacted| *compacted > 0);
    let first = eventually("a first compaction", compacted).await;
    assert!(begin.elapsed() >= window / 2 && (1..=100).contains(&first), "{first} after {:?}", begin.elapsed());
    let all = async || (group.status().await.compacted == 100).then_some(());
    eventually("everything but the newest revision", all).await;
    group.stop_all().await;
}

#[tokio::test(start_paused = true)]
async fn a_new_leader_goes_on_with_the_window_of_the_last_one() {
    let window = Duration::from_secs(6);
    let mut group = Group::start_with(3, |config, _| config.auto_compaction = AutoCompaction::Periodic(window)).await;
    group.register(newcomer("s1")).await;
    group.number(1, 99).await;
    let begin = tokio::time::Instant::now();
    eventually("half a window to pass", async || (begin.elapsed() > window / 2).then_some(())).await;
    let leader = group.leader().await.id();
    group.kill(leader).await;
    let compacted = async || {
        group.hear_store(false).await;
        Some(group.status().await.compacted).filter(|compacted| *compacted > 0)
    };
    // The new leader's revisions start far above the last one's, and so would samples that it took only as the leader.
    let first = eventually("a compaction", compacted).await;
    assert!(first <= 100, "compacted at {first}");
    group.stop_all().await;
}

/// Otherwise no backup could be restored into a new cluster that has waited for longer than the window.
#[tokio::test(start_paused = true)]
async fn a_cluster_without_any_write_is_not_compacted_by_itself() {
    let window = Duration::from_millis(500);
    let mut group = Group::start_with(1, |config, _| config.auto_compaction = AutoCompaction::Periodic(window)).await;
    group.register(newcomer("s1")).await;
    group.hear_store(true).await;
    // The newest revision rises all the same, with every change of the leader.
    group.number(1, 99).await;
    let begin = tokio::time::Instant::now();
    eventually("several windows to pass", async || (begin.elapsed() > 3 * window).then_some(())).await;
    assert_eq!(group.status().await.compacted, 0);
    group.hear_store(false).await;
    eventually("a compaction", async || (group.status().await.compacted > 0).then_some(())).await;
    group.stop_all().await;
}

/// `braid restore` and `braid migrate` may still bring changes from below the newest revision.
#[tokio::test(start_paused = true)]
async fn nothing_is_compacted_by_itself_while_changes_are_refused() {
    let window = Duration::from_millis(500);
    let mut group = Group::start_with(1, |config, _| config.auto_compaction = AutoCompaction::Periodic(window)).await;
    let service = MembersService::new(Arc::clone(&group.leader().await.context));
    let change = async |change| {
        let request = ChangeMembersRequest { cluster_id: CLUSTER.0, change: Some(change), ..Default::default() };
        let answer = service.change_members(Request::new(request)).await.expect("answered").into_inner();
        assert_eq!(answer.error, None);
    };
    let corrupt = RaisedAlarm { member_id: 7, kind: AlarmType::Corrupt.into() };
    change(Change::SetRestoring(true)).await;
    group.register(newcomer("s1")).await;
    group.hear_store(false).await;
    group.number(1, 99).await;
    for next in [Change::Raise(corrupt), Change::Lower(corrupt)] {
        let begin = tokio::time::Instant::now();
        eventually("several windows to pass", async || (begin.elapsed() > 3 * window).then_some(())).await;
        assert_eq!(group.status().await.compacted, 0);
        change(next).await;
        change(Change::SetRestoring(false)).await;
    }
    eventually("a compaction", async || (group.status().await.compacted > 0).then_some(())).await;
    group.stop_all().await;
}

#[tokio::test(start_paused = true)]
async fn history_hold_reaches_a_store_that_joins_later() {
    let mut group = Group::start(1).await;
    let hold = HoldHistoryRequest { revision: 1 };
    group.leader().await.backup_service().hold_history(Request::new(hold)).await.expect("it is committed");
    let change = Some(destination_hold_request::Change::Saved(2));
    let hold =
        DestinationHoldRequest { destination: "bucket".to_owned(), change, ttl_ms: 3_600_000, ..Default::default() };
    group.leader().await.backup_service().hold_for_destination(Request::new(hold)).await.expect("it is committed");
    group.register(newcomer("s1")).await;
    let beat = StoreHeartbeatRequest { cluster_id: CLUSTER.0, store_id: 1, incarnation: 1, ..Default::default() };
    assert_eq!(group.beat(beat).await.held.map(|held| (held.active, held.interrupted)), Some((Some(1), Some(2))));
    group.stop_all().await;
}
