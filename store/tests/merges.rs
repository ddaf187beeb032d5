//! Two regions are merged under clients and watches, on three real stores, while any process that can die in the middle does (rule S4,
//! `docs/decisions/regions.md`).
//!
//! What must be true: nothing that was acknowledged is lost or repeated; transactions over both regions are seen completely or not at all;
//! watches get every event once, and none at or below their frontier; and the keys are served again soon, by one region or by two.

use std::sync::Arc;
use std::time::Duration;

use braid_proto::key::{KeyRange, lease_key, user_key};
use braid_proto::pb::{
    FrozenRequest, GrantLeaseRequest, KeepLeaseRequest, LeaseStateRequest, LockRange, LockRequest, MergeRegionResponse,
    OutcomeRequest, Refusal, Region, RegionEpoch, RegionRequest, RevokeLeaseRequest, TxnId, refusal, region_request,
    region_response,
};
use bytes::Bytes;
use tokio::time::{Instant, sleep};

use crate::transactions::cluster::{Cluster, ClusterHandle, POLL_INTERVAL, anchor};
use crate::transactions::faults::{CLIENT, CallBreakpoint, Link};
use crate::watch::listener::Listener;
use clients::{Clients, WAIT_TIMEOUT, get, put, put_with};

mod clients;

/// The first epoch of regions.
const EPOCH: RegionEpoch = RegionEpoch { conf_ver: 1, version: 1 };
/// Id of the region that a split creates.
const CHILD: u64 = 40;

/// The user keys that begin with a letter.
fn keys_of(letter: char) -> (Bytes, Bytes) {
    let next = char::from_u32(letter as u32 + 1).expect("a letter");
    (anchor(letter), anchor(next))
}

/// All events of a follow, with keys and values as text.
fn events(listener: &Listener, id: u64) -> Vec<(i64, String, String)> {
    let follow = &listener.follows[&id];
    let string = |bytes: &Bytes| String::from_utf8(bytes.to_vec()).expect("text");
    let event = |(place, event): (&(i64, u32), &braid_proto::etcd::mvccpb::Event)| {
        let kv = event.kv.clone().expect("a key");
        (place.0, string(&kv.key), string(&kv.value))
    };
    follow.events.iter().map(event).collect()
}

fn merged(answer: &MergeRegionResponse) -> Region {
    assert_eq!((&answer.failed[..], &answer.refusal), ("", &None), "the regions are merged");
    answer.region.clone().expect("the merged region")
}

/// Repeats placement's order to merge until it is carried out: a leader may be busy with something else.
async fn merge(cluster: &Cluster, source: char, target: char) -> Region {
    let deadline = Instant::now() + WAIT_TIMEOUT;
    loop {
        let answer = cluster.merge(source, target).await;
        if answer.failed.is_empty() && answer.refusal.is_none() {
            return merged(&answer);
        }
        assert!(Instant::now() < deadline, "not merged: {answer:?}");
        sleep(POLL_INTERVAL).await;
    }
}

/// What a store answers to a request with a region's first epoch.
async fn ask_as_it_was(world: &ClusterHandle, store: u64, region_id: u64, key: &str) -> Option<refusal::Reason> {
    let range = braid_proto::etcd::etcdserverpb::RangeRequest { key: clients::text(key), ..Default::default() };
    let read = braid_proto::pb::ReadRequest { range: Some(range), ..Default::default() };
    let op = Some(region_request::Op::Read(read));
    let request =
        RegionRequest { region_id, epoch: Some(EPOCH), timeout_ms: 5_000, holds_locks: false, auth_version: None, op };
    let link = Link { from: CLIENT, to: store, faults: Arc::clone(&world.faults) };
    match braid_proto::service::RegionService::call(&link, request).await.result {
        Some(region_response::Result::Refusal(Refusal { reason })) => reason,
        other => panic!("{other:?}"),
    }
}

/// Merges in one direction, while clients and watches continue.
async fn merge_under_clients(source: char, target: char, ids: (u64, u64)) {
    let cluster = Cluster::start().await;
    let world = Arc::clone(&cluster.world);
    let begun = world.sequencer.bound().await;
    let clients = Clients::start(&world).await;
    // The leaders of the two regions are stores 1 and 2.
    let mut listeners = [Listener::new(cluster.watch(1)), Listener::new(cluster.watch(2))];
    let mut follows = Vec::new();
    for (at, letter) in ['a', 'n'].into_iter().enumerate() {
        let region = (at as u64 + 1, EPOCH);
        follows.push(listeners[at].join(region, keys_of(letter), begun, false).await);
    }
    clients.go_on(10).await;
    let (source_id, target_id) = ids;
    let region = merge(&cluster, source, target).await;
    assert_eq!(region.id, target_id);
    assert_eq!((&region.start[..], &region.end[..]), (&b""[..], &user_key(b"t")[..]));
    let epoch = region.region_epoch();
    assert!(epoch.version >= 3 && epoch.conf_ver == 1, "{epoch}");
    clients.go_on(10).await;

    // A late request for the ended region is told where its keys are. Every store knows that soon.
    for store in 1..=3 {
        let deadline = Instant::now() + WAIT_TIMEOUT;
        loop {
            match ask_as_it_was(&world, store, source_id, &source.to_string()).await {
                Some(refusal::Reason::EpochMismatch(mismatch)) => {
                    if mismatch.current[0].id == target_id {
                        assert!(mismatch.current[0].range().contains(&anchor(source)));
                        break;
                    }
                }
                Some(refusal::Reason::NotLeader(_) | refusal::Reason::Busy(_)) => {}
                other => panic!("{other:?}"),
            }
            assert!(Instant::now() < deadline, "store {store} does not know of the merge");
            sleep(POLL_INTERVAL).await;
        }
    }

    // Watches continue in the merged region from where they were.
    let (_, leader) = world.leader(&anchor('a')).await;
    let mut next = Listener::new(cluster.watch(leader));
    let mut seen = Vec::new();
    let mut later = Vec::new();
    for (at, letter) in ['a', 'n'].into_iter().enumerate() {
        listeners[at].left(follows[at]).await;
        seen.extend(events(&listeners[at], follows[at]));
        let frontier = listeners[at].follows[&follows[at]].frontier;
        seen.retain(|(revision, key, _)| *revision <= frontier || !key.starts_with(letter));
        later.push(next.join((target_id, epoch), keys_of(letter), frontier, false).await);
    }
    // A new watch catches up from before the merge.
    let from_the_start = next.join((target_id, epoch), (anchor('a'), anchor('o')), begun, true).await;
    clients.go_on(10).await;
    // The region is split again at the old border, and everything continues.
    let newest = world.sequencer.bound().await;
    for follow in later.iter().chain([&from_the_start]) {
        next.nudge(newest);
        next.wait_for(*follow, newest).await;
    }
    let split = cluster.split("m", CHILD).await;
    assert!(split.invalid.is_empty() && split.refusal.is_none(), "{split:?}");
    clients.go_on(10).await;
    let log = clients.stop().await;

    let cut =
        |events: Vec<(i64, String, String)>| events.into_iter().filter(|(at, _, _)| *at <= newest).collect::<Vec<_>>();
    let log = log.upto(newest);
    let whole = cut(events(&next, from_the_start));
    log.judge(begun, &whole);
    for follow in later {
        seen.extend(events(&next, follow));
    }
    log.judge(begun, &cut(seen));
    cluster.forgets_all_locks(WAIT_TIMEOUT).await;
}

#[tokio::test(start_paused = true)]
async fn a_region_goes_into_its_left_neighbour_under_clients_and_watches() {
    merge_under_clients('n', 'a', (2, 1)).await;
}

#[tokio::test(start_paused = true)]
async fn a_region_goes_into_its_right_neighbour_under_clients_and_watches() {
    merge_under_clients('a', 'n', (1, 2)).await;
}

/// The source's store knows the target only from its own replica.
#[tokio::test(start_paused = true)]
async fn a_region_goes_into_what_was_split_off_it_a_moment_ago() {
    let cluster = Cluster::start().await;
    let world = Arc::clone(&cluster.world);
    assert!(put(&world, "a", "1").await.is_some() && put(&world, "h", "1").await.is_some());
    let split = cluster.split_unheard("g", CHILD).await;
    assert!(split.invalid.is_empty() && split.refusal.is_none(), "{split:?}");
    assert_eq!(merge(&cluster, 'a', 'h').await.id, CHILD);
    for key in ["a", "h"] {
        assert!(get(&world, key).await.is_some(), "{key}");
    }
}

#[tokio::test(start_paused = true)]
async fn leases_live_and_end_in_the_merged_region() {
    let cluster = Cluster::start().await;
    let world = Arc::clone(&cluster.world);
    let ask = async |id: i64, op| world.ask(&lease_key(id), op, WAIT_TIMEOUT).await;
    let (revoked, expires, kept) = (7, 8, 9);
    for (id, ttl) in [(revoked, 3_600), (expires, 6), (kept, 6)] {
        let granted =
            ask(id, region_request::Op::GrantLease(GrantLeaseRequest { id, ttl, ..Default::default() })).await;
        assert!(matches!(granted, region_response::Result::GrantLease(_)), "{granted:?}");
        for letter in ["a", "n", "u"] {
            put_with(&world, &format!("{letter}/{id}"), "leased", id).await.expect("put");
        }
    }
    // The records are in the first region, which is the one that ends.
    let region = merge(&cluster, 'a', 'n').await;
    assert_eq!(region.id, 2);
    let begun = Instant::now();
    // A key in the half that was added, and one in the half that was there. Both puts need the record, which has moved.
    for letter in ["a", "n"] {
        put_with(&world, &format!("{letter}/later/{revoked}"), "leased", revoked).await.expect("put");
    }
    let state = ask(revoked, region_request::Op::LeaseState(LeaseStateRequest { id: revoked, at_once: false })).await;
    assert!(matches!(state, region_response::Result::LeaseState(state) if state.granted_ttl == 3_600));
    let gone = ask(revoked, region_request::Op::RevokeLease(RevokeLeaseRequest { id: revoked })).await;
    assert!(matches!(gone, region_response::Result::RevokeLease(_)), "{gone:?}");
    for key in ["a", "n", "u", "a/later", "n/later"].map(|place| format!("{place}/{revoked}")) {
        assert_eq!(get(&world, &key).await, None, "{key}");
    }
    // One lease is kept alive beyond its time. The other ends, but not too early.
    let mut expired = None;
    while begun.elapsed() < Duration::from_secs(12) || expired.is_none() {
        let keep = ask(kept, region_request::Op::KeepLease(KeepLeaseRequest { id: kept, ids: Vec::new() })).await;
        assert!(matches!(&keep, region_response::Result::KeepLease(keep) if keep.ttl == 6), "{keep:?}");
        if expired.is_none() && get(&world, &format!("n/{expires}")).await.is_none() {
            expired = Some(begun.elapsed());
        }
        assert!(begun.elapsed() < WAIT_TIMEOUT, "a lease does not end");
        sleep(Duration::from_millis(100)).await;
    }
    assert!(expired.is_some_and(|after| after >= Duration::from_secs(5)), "full time after the merge: {expired:?}");
    for letter in ["a", "n", "u"] {
        assert!(get(&world, &format!("{letter}/{kept}")).await.is_some());
        assert_eq!(get(&world, &format!("{letter}/{expires}")).await, None);
    }
}

/// What happens while a message of the merge is held back.
#[derive(Clone, Copy, Debug)]
enum MergeFault {
    /// This store dies.
    Kills(u64),
    /// All stores die at once.
    KillsAll,
    /// This store is cut off from the others, but can still be called.
    Isolates(u64),
}

/// What the result must be.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
enum Expect {
    Merged,
    Apart,
    Either,
}

/// Region 2, led by store 2, is merged into region 1, led by store 1.
struct MergeCrashPoint {
    name: &'static str,
    stop: CallBreakpoint,
    blow: MergeFault,
    /// The result while the stores that were hit are still down.
    expect: Expect,
}

fn absorb(op: &region_request::Op) -> bool {
    matches!(op, region_request::Op::Absorb(_))
}

/// The first one asks whether the target is ready, the others whether the source is frozen.
fn asks(op: &region_request::Op) -> bool {
    matches!(op, region_request::Op::Frozen(_))
}

fn at(which: fn(&region_request::Op) -> bool, after: u32, answer: bool) -> CallBreakpoint {
    CallBreakpoint { which, after, answer, twice: false }
}

async fn strike(point: MergeCrashPoint) {
    let name = point.name;
    let mut cluster = Cluster::start().await;
    let world = Arc::clone(&cluster.world);
    let clients = Clients::start(&world).await;
    clients.go_on(5).await;
    let (into, _) = world.leader(&anchor('a')).await;
    assert_eq!(into.region.0, 1, "{name}");
    world.faults.stop(point.stop);
    // The store that has the order may die, and its answer with it.
    tokio::select! {
        biased;
        _ = world.faults.stopped() => {}
        // Its store may have applied the merge before the source's leader is told.
        answer = cluster.merge('n', 'a') => {
            merged(&answer);
            assert!(point.stop.answer, "{name}: merged before a message was held back");
            world.faults.stopped().await;
        }
    }
    match point.blow {
        MergeFault::Kills(store) => cluster.kill(store).await,
        MergeFault::KillsAll => {
            for store in 1..=3 {
                cluster.kill(store).await;
            }
        }
        MergeFault::Isolates(store) => world.faults.isolate(store),
    }
    world.faults.go_on();
    if let MergeFault::KillsAll = point.blow {
        cluster.heal().await;
    }
    // The keys are served again while the store that was hit is still down.
    clients.go_on(5).await;
    let regions = regions(&world).await;
    let expected = match point.expect {
        Expect::Merged => regions.0 == regions.1,
        Expect::Apart => regions.0 != regions.1,
        Expect::Either => true,
    };
    assert!(expected, "{name}: a and n are in regions {regions:?}");
    cluster.heal().await;
    clients.go_on(5).await;
    // If the regions are still separate, they can be merged now.
    if regions.0 != regions.1 {
        merge(&cluster, 'n', 'a').await;
        clients.go_on(5).await;
    }
    let merged = self::regions(&world).await;
    assert_eq!((merged.0, merged.1), (1, 1), "{name}");
    let log = clients.stop().await;
    let (route, leader) = world.leader(&anchor('a')).await;
    let mut listener = Listener::new(cluster.watch(leader));
    let everything = listener.join((1, route.epoch), (anchor('a'), anchor('o')), 1, false).await;
    let newest = world.sequencer.bound().await;
    listener.nudge(newest);
    listener.wait_for(everything, newest).await;
    log.judge(1, &events(&listener, everything));
    // Every replica applies the merge in the end.
    for store in 1..=3 {
        let deadline = Instant::now() + WAIT_TIMEOUT;
        while !matches!(
            ask_as_it_was(&world, store, 2, "n").await,
            Some(refusal::Reason::EpochMismatch(mismatch)) if mismatch.current[0].id == 1
        ) && !matches!(ask_as_it_was(&world, store, 2, "n").await, Some(refusal::Reason::RegionNotFound(_)))
        {
            assert!(Instant::now() < deadline, "{name}: store {store} still has the region that ended");
            sleep(POLL_INTERVAL).await;
        }
    }
    cluster.forgets_all_locks(WAIT_TIMEOUT).await;
}

/// A request that locks a key, for a transaction whose record is, or was, at `primary`.
fn lock_of(key: &str, primary: Bytes) -> LockRequest {
    let KeyRange { start, end } = KeyRange::single(user_key(key.as_bytes()));
    let (txn, ranges) = (Some(TxnId { high: 1, low: 1 }), vec![LockRange { start, end, exclusive: true }]);
    LockRequest { txn, primary, ranges, wait: true, ..LockRequest::default() }
}

/// A transaction has locked keys of the target, and depends on a region that does not respond.
#[tokio::test(start_paused = true)]
async fn impossible_merge_freezes_no_region() {
    let cluster = Cluster::start().await;
    let world = Arc::clone(&cluster.world);
    world.faults.questions(false);
    let lock = region_request::Op::Lock(lock_of("n/locked", anchor('a')));
    let locked = world.ask(&anchor('n'), lock, WAIT_TIMEOUT).await;
    assert!(matches!(locked, region_response::Result::Lock(_)), "{locked:?}");
    let deadline = Instant::now() + WAIT_TIMEOUT;
    let held = loop {
        let answer = world.ask(&anchor('n'), region_request::Op::Frozen(FrozenRequest {}), WAIT_TIMEOUT).await;
        let region_response::Result::Frozen(answer) = answer else { panic!("{answer:?}") };
        if !answer.held.is_empty() {
            break answer.held;
        }
        assert!(Instant::now() < deadline, "the lock is not reported");
        sleep(POLL_INTERVAL).await;
    };
    assert!(held.contains("r1 responds"), "{held}");
    let before = world.leader(&anchor('u')).await.0.epoch;
    assert_eq!(cluster.merge('u', 'n').await.failed, held);
    assert_eq!(put(&world, "u", "served").await.map(|_| ()), Some(()));
    assert_eq!(world.leader(&anchor('u')).await.0.epoch, before, "it was not frozen");
    // In the other direction, the source reports the lock.
    assert_eq!(cluster.merge('n', 'u').await.failed, held);
    world.faults.questions(true);
    cluster.forgets_all_locks(WAIT_TIMEOUT).await;
    assert_eq!(merge(&cluster, 'u', 'n').await.id, 2);
}

/// Its peers do not count as down yet.
#[tokio::test(start_paused = true)]
async fn a_store_that_has_just_fallen_silent_prevents_a_freeze() {
    let mut cluster = Cluster::start().await;
    let world = Arc::clone(&cluster.world);
    cluster.is_heard(1, true).await;
    cluster.kill(3).await;
    cluster.is_heard(3, false).await;
    let before = world.leader(&anchor('n')).await.0.epoch;
    let refused = cluster.order_merge('n', 'a').await.refusal.and_then(|refusal| refusal.reason);
    let Some(refusal::Reason::Busy(busy)) = refused else { panic!("{refused:?}") };
    assert_eq!(busy.what, "s3 has a peer of r2, and is unresponsive");
    assert_eq!(world.leader(&anchor('n')).await.0.epoch, before, "it was not frozen");
    cluster.heal().await;
    assert_eq!(merge(&cluster, 'n', 'a').await.id, 1);
}

/// A store whose database is stuck answers raft and reports the same fitness, but would never apply the freeze.
#[tokio::test(start_paused = true)]
async fn unfit_store_prevents_a_freeze() {
    let cluster = Cluster::start().await;
    for store in 1..=3 {
        cluster.is_heard(store, true).await;
    }
    cluster.drain(3).await;
    let before = cluster.world.leader(&anchor('n')).await.0.epoch;
    let refused = cluster.order_merge('n', 'a').await.refusal.and_then(|refusal| refusal.reason);
    let Some(refusal::Reason::Busy(busy)) = refused else { panic!("{refused:?}") };
    assert_eq!(busy.what, "s3 has a peer of r2, and cannot finish requests or is shutting down");
    assert_eq!(cluster.world.leader(&anchor('n')).await.0.epoch, before, "it was not frozen");
}

/// A transaction is over. Its primary was in the source, and the target has not heard of the outcome: only the frozen region can tell.
#[tokio::test(start_paused = true)]
async fn a_target_learns_from_the_frozen_source_what_became_of_a_transaction() {
    let cluster = Cluster::start().await;
    let world = Arc::clone(&cluster.world);
    let op = region_request::Op::Lock(lock_of("u/locked", anchor('n')));
    assert!(matches!(world.ask(&anchor('u'), op, WAIT_TIMEOUT).await, region_response::Result::Lock(_)));
    assert_eq!(merged(&cluster.merge('n', 'u').await).id, 3);
    cluster.forgets_all_locks(WAIT_TIMEOUT).await;
}

/// The merge may have happened elsewhere already, and the merged region may have the record of the transaction.
#[tokio::test(start_paused = true)]
async fn frozen_source_reports_finished_txn_only_to_target() {
    let cluster = Cluster::start().await;
    let world = Arc::clone(&cluster.world);
    world.faults.stop(at(absorb, 0, false));
    let order = cluster.merge('n', 'a');
    tokio::pin!(order);
    tokio::select! {
        answer = &mut order => panic!("over before a message was held back: {answer:?}"),
        _ = world.faults.stopped() => {}
    }
    let is_told = async |region_id, region_version| {
        let question =
            OutcomeRequest { txn: Some(TxnId { high: 1, low: 1 }), region_id, region_version, ..Default::default() };
        let frozen = Some(RegionEpoch { version: EPOCH.version + 1, ..EPOCH });
        let op = Some(region_request::Op::Outcome(question));
        let request = RegionRequest {
            region_id: 2,
            epoch: frozen,
            timeout_ms: 5_000,
            holds_locks: false,
            auth_version: None,
            op,
        };
        let mut is_told = false;
        for to in 1..=3 {
            let link = Link { from: CLIENT, to, faults: Arc::clone(&world.faults) };
            let answer = braid_proto::service::RegionService::call(&link, request.clone()).await;
            is_told |= matches!(answer.result, Some(region_response::Result::Outcome(_)));
        }
        is_told
    };
    let deadline = Instant::now() + WAIT_TIMEOUT;
    while !is_told(1, EPOCH.version).await {
        assert!(Instant::now() < deadline, "the target is not told");
        sleep(POLL_INTERVAL).await;
    }
    assert!(!is_told(3, EPOCH.version).await, "another region");
    assert!(!is_told(1, EPOCH.version + 2).await, "the target after the merge");
    world.faults.go_on();
}

/// The regions that serve the two letters, according to their leaders.
async fn regions(world: &ClusterHandle) -> (u64, u64) {
    let mut found = Vec::new();
    for letter in ['a', 'n'] {
        get(world, &letter.to_string()).await;
        found.push(world.leader(&anchor(letter)).await.0.region.0);
    }
    (found[0], found[1])
}

#[tokio::test(start_paused = true)]
async fn merge_survives_source_leader_crash_after_freeze() {
    let stop = at(absorb, 0, false);
    strike(MergeCrashPoint { name: "source-dies", stop, blow: MergeFault::Kills(2), expect: Expect::Apart }).await;
}

#[tokio::test(start_paused = true)]
async fn the_targets_leader_dies_before_it_proposes() {
    let stop = at(asks, 2, false);
    strike(MergeCrashPoint { name: "target-dies", stop, blow: MergeFault::Kills(1), expect: Expect::Apart }).await;
}

#[tokio::test(start_paused = true)]
async fn the_targets_leader_dies_when_it_has_merged_and_told_nobody() {
    let stop = at(absorb, 0, true);
    strike(MergeCrashPoint { name: "target-dies-late", stop, blow: MergeFault::Kills(1), expect: Expect::Merged })
        .await;
}

#[tokio::test(start_paused = true)]
async fn the_sources_leader_dies_when_it_is_absorbed_and_not_told() {
    let stop = at(absorb, 0, true);
    strike(MergeCrashPoint { name: "source-dies-late", stop, blow: MergeFault::Kills(2), expect: Expect::Merged })
        .await;
}

#[tokio::test(start_paused = true)]
async fn one_store_is_away_and_the_source_goes_on() {
    let stop = at(absorb, 0, false);
    strike(MergeCrashPoint { name: "one-away", stop, blow: MergeFault::Kills(3), expect: Expect::Apart }).await;
}

#[tokio::test(start_paused = true)]
async fn the_targets_leader_is_cut_off_when_it_asks() {
    let stop = at(asks, 1, false);
    strike(MergeCrashPoint { name: "target-cut-off", stop, blow: MergeFault::Isolates(1), expect: Expect::Either })
        .await;
}

#[tokio::test(start_paused = true)]
async fn everything_stops_with_a_frozen_region_and_the_merge_goes_on_after() {
    let stop = at(absorb, 0, false);
    strike(MergeCrashPoint { name: "all-die", stop, blow: MergeFault::KillsAll, expect: Expect::Either }).await;
}
