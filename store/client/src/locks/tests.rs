//! Tests with three regions whose answers are scripted. They record what they are asked: which locks are waited for, what is released, and
//! under which ids.

use std::collections::VecDeque;

use braid_placement_client::PlacementClient;
use braid_proto::id::{ClusterId, StoreId};
use braid_proto::pb::{
    HoldResponse, OutcomeResponse, Peer, Region, RegionEpoch, RegionRequest, RegionResponse, ReleaseResponse,
};
use braid_proto::service::{BoxFuture, RegionService};
use parking_lot::Mutex;

use super::*;
use crate::deadline::Timeouts;

/// A region's answer to a lock request.
enum ScriptedLockResponse {
    Locked,
    /// Locked. This transaction held the same keys before, and was decided.
    LockedAfter(TxnId),
    Conflict,
    Fails,
    Unattached(&'static [i64]),
}

#[derive(Default)]
struct Script {
    /// How many terms the leaders are past the first one.
    elections: u64,
    /// The next answers to lock requests, whichever region gets them.
    lines: VecDeque<ScriptedLockResponse>,
    /// The answer to a decision; `None`: there is none.
    decision: Option<DecideResponse>,
    asked: Vec<String>,
    txns: Vec<TxnId>,
    /// The age of the transaction at each lock request, as a store computes it.
    ages_ms: Vec<u32>,
}

#[derive(Default)]
struct Store(Mutex<Script>);

impl RegionService for Store {
    fn call(&self, request: RegionRequest) -> BoxFuture<RegionResponse> {
        let mut script = self.0.lock();
        let region = request.region_id;
        let result = match request.op.expect("an operation") {
            region_request::Op::Lock(lock) => {
                let mut how = if lock.wait { " wait".to_owned() } else { String::new() };
                if lock.primary_term > 0 {
                    how += &format!(" in {}", lock.primary_term);
                }
                if !lock.decided.is_empty() {
                    how += &format!(" behind {}", lock.decided.len());
                }
                let leases = if lock.attaches.is_empty() { String::new() } else { format!(" {:?}", lock.attaches) };
                script.asked.push(format!("r{region} lock{how}{leases}"));
                script.txns.push(lock.txn.expect("an id"));
                script.ages_ms.push(lock.txn_timeout_ms.saturating_sub(request.timeout_ms));
                let token = LockToken { region_id: region, term: 4 + script.elections, seq: script.txns.len() as u64 };
                region_response::Result::Lock(match script.lines.pop_front().unwrap_or(ScriptedLockResponse::Locked) {
                    ScriptedLockResponse::Locked => LockResponse { token: Some(token), ..LockResponse::default() },
                    ScriptedLockResponse::LockedAfter(txn) => {
                        LockResponse { token: Some(token), decided: vec![txn], ..LockResponse::default() }
                    }
                    ScriptedLockResponse::Fails => LockResponse { fails: true, ..LockResponse::default() },
                    ScriptedLockResponse::Conflict => LockResponse { conflict: true, ..LockResponse::default() },
                    ScriptedLockResponse::Unattached(ids) => {
                        LockResponse { unattached: ids.to_vec(), ..LockResponse::default() }
                    }
                })
            }
            region_request::Op::Release(release) => {
                assert!(release.txn.is_some_and(|txn| script.txns.contains(&txn)), "a transaction that was locked");
                let one = if release.token.is_some() { " one" } else { "" };
                script.asked.push(format!("r{region} release{one}"));
                region_response::Result::Release(ReleaseResponse {})
            }
            region_request::Op::Hold(_) => region_response::Result::Hold(HoldResponse::default()),
            region_request::Op::Decide(_) => {
                let Some(decision) = script.decision else { return Box::pin(std::future::pending()) };
                region_response::Result::Decide(decision)
            }
            region_request::Op::Outcome(_) => {
                script.asked.push(format!("r{region} outcome"));
                region_response::Result::Outcome(OutcomeResponse::default())
            }
            other => panic!("nobody asks {other:?} here"),
        };
        Box::pin(std::future::ready(RegionResponse { result: Some(result), phases: None }))
    }
}

struct World {
    regions: Arc<RegionClient>,
    hints: LockHints,
    store: Arc<Store>,
}

impl World {
    fn new(lines: impl IntoIterator<Item = ScriptedLockResponse>) -> Self {
        braid_test_clock::ignore_stalls();
        let store = Arc::new(Store::default());
        store.0.lock().lines.extend(lines);
        // Nothing listens there, and nothing needs to.
        let regions = RegionClient::connect(ClusterId(1), Arc::new(PlacementClient::new(vec!["127.0.0.1:1".into()])));
        regions.add_local(StoreId(1), Arc::clone(&store) as Arc<dyn RegionService>);
        let region = |id, start: &'static str, end: &'static str| Region {
            id,
            start: start.into(),
            end: end.into(),
            epoch: Some(RegionEpoch { conf_ver: 1, version: 1 }),
            peers: vec![Peer::voter(id + 10, 1)],
        };
        regions.router.learn(vec![region(1, "", "m"), region(2, "m", "t"), region(3, "t", "")]);
        Self { regions, hints: LockHints::default(), store }
    }

    /// Locks two regions, each with leases.
    async fn take(&self) -> Result<(TxnLocks, Vec<GrantedLock>), AcquireLocksError> {
        self.take_parts(&[part(1, "a", &[7]), part(2, "n", &[7, 8])]).await
    }

    async fn take_parts(&self, parts: &[RegionLockSpec]) -> Result<(TxnLocks, Vec<GrantedLock>), AcquireLocksError> {
        TxnLocks::take(&self.regions, &self.hints, parts, call()).await
    }

    /// Locks all three regions, and returns what they were asked.
    async fn take_all(&self, lines: impl IntoIterator<Item = ScriptedLockResponse>) -> Vec<String> {
        self.store.0.lock().lines.extend(lines);
        let (locks, taken) =
            self.take_parts(&[part(1, "a", &[]), part(2, "n", &[]), part(3, "u", &[])]).await.expect("locked");
        assert_eq!(taken.iter().map(|lock| lock.token.region_id).collect::<Vec<_>>(), [1, 2, 3]);
        assert_eq!(self.store.0.lock().lines.len(), 0, "the whole script was used");
        self.store.0.lock().decision = Some(DecideResponse { over: false, revision: 9 });
        assert_eq!(locks.decide(shares(&taken), call()).await.expect("decided"), 9);
        self.asked()
    }

    async fn missing(&self) -> Vec<UnattachedLeases> {
        match self.take().await {
            Err(AcquireLocksError::Unattached(missing)) => missing,
            Err(other) => panic!("{other:?}"),
            Ok((_, taken)) => panic!("{taken:?}"),
        }
    }

    fn asked(&self) -> Vec<String> {
        std::mem::take(&mut self.store.0.lock().asked)
    }
}

fn part(region: u64, key: &'static str, leases: &[i64]) -> RegionLockSpec {
    let KeyRange { start, end } = KeyRange::single(key.into());
    let ranges = vec![LockRange { start, end, exclusive: true }];
    let (reads, attaches, compares) = (Vec::new(), leases.to_vec(), Vec::new());
    RegionLockSpec {
        region: RegionId(region),
        ranges,
        reads,
        puts: true,
        attaches,
        compares,
        early: false,
        deferrable: false,
    }
}

fn call() -> RequestContext {
    RequestContext::internal(Duration::from_secs(5))
}

/// Shares that change nothing.
fn shares(taken: &[GrantedLock]) -> Vec<TxnShare> {
    taken
        .iter()
        .map(|lock| TxnShare { key: lock.key.clone(), token: Some(lock.token), ..TxnShare::default() })
        .collect()
}

/// Another client's transaction.
const OTHER: TxnId = TxnId { high: 1, low: 2 };

#[tokio::test]
async fn a_primary_without_its_lease_is_the_only_one_asked() {
    let world = World::new([ScriptedLockResponse::Unattached(&[7])]);
    assert_eq!(world.missing().await, [UnattachedLeases { part: 0, leases: vec![7] }]);
    assert_eq!(world.asked(), ["r1 lock wait [7]"]);
}

#[tokio::test]
async fn leases_missing_elsewhere_give_up_what_is_locked() {
    let world = World::new([ScriptedLockResponse::Locked, ScriptedLockResponse::Unattached(&[8])]);
    assert_eq!(world.missing().await, [UnattachedLeases { part: 1, leases: vec![8] }]);
    assert_eq!(world.asked(), ["r1 lock wait [7]", "r2 lock [7, 8]", "r1 release"]);
}

#[tokio::test]
async fn leases_missing_in_several_regions_are_told_together() {
    let world = World::new([]);
    drop(world.take().await.expect("both are locked"));
    let both = [ScriptedLockResponse::Unattached(&[7]), ScriptedLockResponse::Unattached(&[7, 8])];
    world.store.0.lock().lines.extend(both);
    let expected = [UnattachedLeases { part: 0, leases: vec![7] }, UnattachedLeases { part: 1, leases: vec![7, 8] }];
    assert_eq!(world.missing().await, expected);
}

#[tokio::test]
async fn leases_come_before_somebody_in_the_way() {
    let world = World::new([]);
    drop(world.take().await.expect("both are locked"));
    world.store.0.lock().lines.extend([ScriptedLockResponse::Conflict, ScriptedLockResponse::Unattached(&[8])]);
    assert_eq!(world.missing().await, [UnattachedLeases { part: 1, leases: vec![8] }]);
}

#[tokio::test]
async fn a_lease_that_is_missing_after_waiting_gives_up_what_is_locked() {
    let world = World::new([
        ScriptedLockResponse::Locked,
        ScriptedLockResponse::Conflict,
        ScriptedLockResponse::Unattached(&[7, 8]),
    ]);
    assert_eq!(world.missing().await, [UnattachedLeases { part: 1, leases: vec![7, 8] }]);
    assert_eq!(world.asked(), ["r1 lock wait [7]", "r2 lock [7, 8]", "r2 lock wait [7, 8]", "r1 release"]);
}

/// A transaction that waits keeps the locks before that point, which costs no extra round.
#[tokio::test]
async fn somebody_in_the_way_is_waited_for_in_key_order() {
    let world = World::new([]);
    let asked = world
        .take_all([
            ScriptedLockResponse::Locked,
            ScriptedLockResponse::Locked,
            ScriptedLockResponse::Conflict,
            ScriptedLockResponse::Locked,
        ])
        .await;
    assert_eq!(asked, ["r1 lock wait", "r2 lock", "r3 lock", "r3 lock wait"]);
    let asked = world
        .take_all([
            ScriptedLockResponse::Locked,
            ScriptedLockResponse::Conflict,
            ScriptedLockResponse::Conflict,
            ScriptedLockResponse::Locked,
            ScriptedLockResponse::Locked,
        ])
        .await;
    assert_eq!(asked, ["r1 lock in 4", "r2 lock", "r3 lock", "r2 lock wait", "r3 lock"]);
    let txns = world.store.0.lock().txns.clone();
    assert!(txns[..4].iter().all(|txn| *txn == txns[0]) && txns[4..].iter().all(|txn| *txn == txns[4]), "{txns:?}");
}

/// The transaction that was waited for at the primary has been decided, so its locks are waited for everywhere at once.
#[tokio::test]
async fn who_has_happened_is_waited_for_everywhere() {
    let world = World::new([]);
    let asked = world
        .take_all([
            ScriptedLockResponse::LockedAfter(OTHER),
            ScriptedLockResponse::Locked,
            ScriptedLockResponse::Locked,
        ])
        .await;
    assert_eq!(asked, ["r1 lock wait", "r2 lock behind 1", "r3 lock behind 1"]);
}

/// A client that was told that its transaction was decided may return before all of its locks are gone.
#[tokio::test]
async fn who_has_happened_here_is_waited_for_at_once() {
    let world = World::new([]);
    world.take_all([]).await;
    world.hints.decided(OTHER);
    assert_eq!(world.take_all([]).await, ["r1 lock in 4 behind 1", "r2 lock behind 1", "r3 lock behind 1"]);
    (0..100).for_each(|_| world.hints.decided(OTHER));
    assert_eq!(world.take_all([]).await[1], "r2 lock behind 16");
}

/// A lock beyond the one in the way cannot be kept while waiting.
#[tokio::test]
async fn what_is_locked_behind_somebody_is_given_back() {
    let world = World::new([]);
    let asked = world
        .take_all([ScriptedLockResponse::Locked, ScriptedLockResponse::Conflict, ScriptedLockResponse::Locked])
        .await;
    assert_eq!(asked, ["r1 lock wait", "r2 lock", "r3 lock", "r3 release one", "r2 lock wait", "r3 lock"]);
    let txns = world.store.0.lock().txns.clone();
    assert!(txns.iter().all(|txn| *txn == txns[0]), "{txns:?}");
}

/// If several transactions want one primary, nothing is locked at the same time as the primary, until the contention is over.
#[tokio::test(start_paused = true)]
async fn a_wanted_primary_is_locked_first() {
    let world = World::new([]);
    world.take_all([ScriptedLockResponse::Locked]).await;
    let alone = ["r1 lock in 4", "r2 lock", "r3 lock"];
    assert_eq!(world.take_all([]).await, alone);
    let asked = world
        .take_all([ScriptedLockResponse::Conflict, ScriptedLockResponse::Locked, ScriptedLockResponse::Conflict])
        .await;
    assert_eq!(asked, [&alone[..], &["r2 release", "r1 lock wait", "r2 lock", "r3 lock"]].concat());
    let in_turn = ["r1 lock wait", "r2 lock", "r3 lock"];
    assert_eq!(world.take_all([]).await, in_turn);
    assert_eq!(world.take_all([]).await, in_turn, "one lock without contention is not enough");
    tokio::time::advance(2 * conflicts::HALF_LIFE).await;
    assert_eq!(world.take_all([]).await, alone);
}

/// If the leader rejects the guessed term, that does not count as contention.
#[tokio::test]
async fn another_leader_costs_one_round() {
    let world = World::new([]);
    world.take_all([]).await;
    world.store.0.lock().elections = 1;
    world
        .take_all([ScriptedLockResponse::Conflict, ScriptedLockResponse::Conflict, ScriptedLockResponse::Conflict])
        .await;
    assert_eq!(world.take_all([]).await, ["r1 lock in 5", "r2 lock", "r3 lock"]);
}

/// A transaction that would change nothing is evaluated again, and has nothing locked meanwhile.
#[tokio::test]
async fn who_would_change_nothing_gives_up_what_is_locked() {
    let world = World::new([ScriptedLockResponse::Fails]);
    assert!(matches!(world.take().await, Err(AcquireLocksError::Again("compare"))));
    assert_eq!(world.asked(), ["r1 lock wait [7]"]);
    world.store.0.lock().lines.extend([ScriptedLockResponse::Locked, ScriptedLockResponse::Fails]);
    assert!(matches!(world.take().await, Err(AcquireLocksError::Again("compare"))));
    assert_eq!(world.asked(), ["r1 lock wait [7]", "r2 lock [7, 8]", "r1 release"]);
}

#[tokio::test(start_paused = true)]
async fn transaction_keeps_its_age_across_attempts() {
    let world = World::new([ScriptedLockResponse::Fails]);
    let call = RequestContext::confirmed(Timeouts::of(&tonic::metadata::MetadataMap::new(), Duration::from_secs(7)));
    let parts = [part(1, "a", &[]), part(2, "n", &[])];
    assert!(TxnLocks::take(&world.regions, &world.hints, &parts, call).await.is_err());
    tokio::time::advance(Duration::from_secs(2)).await;
    assert!(TxnLocks::take(&world.regions, &world.hints, &parts, call).await.is_ok());
    assert_eq!(world.store.0.lock().ages_ms, [0, 2_000, 2_000]);
}

#[tokio::test]
async fn primary_is_asked_however_young_the_locks_seem() {
    let world = World::new([]);
    let (locks, _) = world.take().await.expect("both are locked");
    world.asked();
    assert!(!locks.are_held(call()).await.expect("answered"));
    assert_eq!(world.asked(), ["r1 outcome"]);
}

#[tokio::test]
async fn keys_that_stay_locked_are_waited_for_without_other_locks() {
    let world = World::new([
        ScriptedLockResponse::Locked,
        ScriptedLockResponse::Conflict,
        ScriptedLockResponse::Conflict,
        ScriptedLockResponse::Locked,
    ]);
    assert!(matches!(world.take().await, Err(AcquireLocksError::Again("conflict"))));
    let with_others = ["r1 lock wait [7]", "r2 lock [7, 8]", "r2 lock wait [7, 8]", "r1 release", "r2 release"];
    assert_eq!(world.asked(), [&with_others[..], &["r2 lock wait", "r2 release"]].concat());
    let txns = world.store.0.lock().txns.clone();
    assert_ne!(txns[2], txns[3], "a late release finds nothing");
}

#[tokio::test]
async fn an_aborted_transaction_releases_everything() {
    let world = World::new([]);
    let (locks, taken) = world.take().await.expect("both are locked");
    world.asked();
    world.store.0.lock().decision = Some(DecideResponse { over: true, revision: 0 });
    assert!(matches!(locks.decide(shares(&taken), call()).await, Err(DecideError::Over)));
    assert_eq!(world.asked(), ["r1 release", "r2 release"]);
}

/// The decision may have arrived, so the other locks must stay. The second pair of locks is in one region.
#[tokio::test]
async fn a_decision_that_is_dropped_releases_only_the_primary() {
    for second in [part(2, "n", &[]), part(1, "b", &[])] {
        let world = World::new([]);
        let (locks, taken) = world.take_parts(&[part(1, "a", &[]), second]).await.expect("both are locked");
        world.asked();
        assert!(futures::poll!(Box::pin(locks.decide(shares(&taken), call()))).is_pending());
        // A task releases it, and this runtime runs all others before it returns to the test.
        tokio::task::yield_now().await;
        assert_eq!(world.asked(), ["r1 release one"]);
    }
}

#[tokio::test]
async fn conflict_outside_the_primary_is_remembered() {
    let world = World::new([]);
    world.take_all([ScriptedLockResponse::Locked, ScriptedLockResponse::Locked, ScriptedLockResponse::Conflict]).await;
    let is_contended = |key| world.hints.conflicts.is_contended(&part(0, key, &[]).ranges);
    assert_eq!(["a", "n", "u"].map(is_contended), [false, false, true]);
}
