//! Revocations over scripted regions: which requests they get, and what is left afterwards.

#[path = "tests/world.rs"]
mod world;

use std::future::{pending, ready};
use std::time::Duration;

use braid_proto::pb::{AttachedKeysResponse, DecideRequest, Refusal, TooLarge, Unknown, refusal};
use braid_store_client::RequestContext;

use super::*;
use world::{FakeRegions, FakeRegionsState, LEASE, other_txn};

/// How long a revocation that must succeed may take.
const WAIT_TIMEOUT: Duration = Duration::from_secs(20);

fn unknown() -> region_response::Result {
    let why = "the leader is gone".to_owned();
    region_response::Result::Refusal(Refusal {
        reason: Some(refusal::Reason::Unknown(Unknown { why, ..Default::default() })),
    })
}

fn too_large() -> region_response::Result {
    region_response::Result::Refusal(Refusal { reason: Some(refusal::Reason::TooLarge(TooLarge {})) })
}

fn is_revoking() -> BoxFuture<bool> {
    Box::pin(ready(true))
}

impl FakeRegions {
    async fn revoke_within(&self, ranges: &[(&str, &str)], step_timeout: Duration) -> Result<i64, RevokeIncomplete> {
        let ranges: Vec<KeyRange> = ranges.iter().map(|(start, end)| world::range(start, end)).collect();
        let large = Semaphore::new(LARGE_MAX);
        delete_lease_keys(
            &self.cluster,
            &self.hints,
            &large,
            LEASE,
            &ranges,
            &is_revoking,
            RequestContext::internal(step_timeout).reporting_lost_regions(),
        )
        .await
    }

    async fn revoke(&self, ranges: &[(&str, &str)]) -> i64 {
        self.revoke_within(ranges, WAIT_TIMEOUT).await.expect("it is carried out")
    }
}

/// Two regions with a key of the lease each. The second one also has a key without a lease.
fn two_regions() -> FakeRegions {
    FakeRegions::new(&["m"], &[("a", LEASE), ("n", LEASE), ("o", 0)])
}

#[tokio::test(start_paused = true)]
async fn keys_of_one_region_go_by_a_decision_too() {
    let world = FakeRegions::new(&["m"], &[("a", LEASE), ("b", 0), ("c", LEASE), ("d", 9)]);
    assert_eq!(world.revoke(&[("a", "b"), ("c", "e")]).await, 101);
    assert_eq!(world.log(), ["r1 keys", "r1 lock wait a,c", "r1 decide a#0 c#1"]);
    assert_eq!(world.keys(), ["b", "d"]);
}

#[tokio::test(start_paused = true)]
async fn an_answer_that_is_lost_is_asked_for_again() {
    let world = FakeRegions::new(&[], &[("a", LEASE)]);
    world.on("keys", |state, request| {
        state.serve(request);
        Some(unknown())
    });
    assert_eq!(world.revoke(&[("a", "b")]).await, 101);
    assert_eq!(world.log(), ["r1 keys", "r1 keys", "r1 lock wait a", "r1 decide a#0"]);
    assert_eq!(world.keys(), [""; 0]);
}

/// Its leader was replaced, the next one has ended the lease, and the keys belong to a new lease with the same id.
#[tokio::test(start_paused = true)]
async fn revocation_deletes_only_if_confirmed_under_locks() {
    let (world, large, all) = (two_regions(), Semaphore::new(0), [world::range("", "")]);
    let denied = || -> BoxFuture<bool> { Box::pin(ready(world.locked() < 2)) };
    let unanswered = || -> BoxFuture<bool> { Box::pin(pending()) };
    for is_revoking in [&denied as IsRevoking<'_>, &unanswered] {
        let call = RequestContext::internal(WAIT_TIMEOUT);
        let ended = delete_lease_keys(&world.cluster, &world.hints, &large, LEASE, &all, is_revoking, call).await;
        ended.expect_err("it is not confirmed");
        assert_eq!((world.decisions(), world.locked()), (0, 0));
    }
    assert_eq!(world.keys(), ["a", "n", "o"]);
}

#[tokio::test(start_paused = true)]
async fn keys_of_several_regions_go_at_one_revision() {
    let world =
        FakeRegions::new(&["m", "t"], &[("a", LEASE), ("b", 0), ("c", LEASE), ("n", LEASE), ("o", 9), ("z", LEASE)]);
    assert_eq!(world.revoke(&[("a", "d"), ("m", "")]).await, 101);
    assert_eq!(
        world.log(),
        [
            "r1 keys",
            "r2 keys",
            "r3 keys",
            "r1 lock wait a,c",
            "r2 lock n",
            "r3 lock z",
            "r1 decide a#0 c#1 | n#2 | z#3",
        ]
    );
    assert_eq!(world.keys(), ["b", "o"]);
    assert_eq!(world.deleted(), ["a@101", "c@101", "n@101", "z@101"]);
    assert_eq!(world.locked(), 0);
}

#[tokio::test(start_paused = true)]
async fn only_many_keys_wait_for_a_turn_and_lose_no_time_by_it() {
    let (world, large, all) = (two_regions(), Semaphore::new(0), [world::range("", "")]);
    let revoke = || {
        delete_lease_keys(
            &world.cluster,
            &world.hints,
            &large,
            LEASE,
            &all,
            &is_revoking,
            RequestContext::internal(WAIT_TIMEOUT),
        )
    };
    revoke().await.expect("two keys need no turn");
    for number in 0..=SMALL_KEYS_MAX {
        world.put(&format!("k{number}"), LEASE);
    }
    world.clear_log();
    let mut many = Box::pin(revoke());
    assert!(tokio::time::timeout(2 * WAIT_TIMEOUT, &mut many).await.is_err());
    assert_eq!(world.log(), ["r1 keys", "r2 keys"], "nothing is locked");
    large.add_permits(1);
    many.await.expect("it has its turn");
    assert_eq!(world.keys(), ["o"]);
}

#[tokio::test(start_paused = true)]
async fn a_revocation_that_is_held_up_passes_its_turn_on() {
    let (world, large, all) = (two_regions(), Semaphore::new(0), [world::range("", "")]);
    (0..=SMALL_KEYS_MAX).for_each(|number| world.put(&format!("k{number}"), LEASE));
    let mut many = pin!(delete_lease_keys(
        &world.cluster,
        &world.hints,
        &large,
        LEASE,
        &all,
        &is_revoking,
        RequestContext::internal(4 * TURN_MAX)
    ));
    assert!(timeout(TURN_MAX, &mut many).await.is_err(), "it waits for a turn");
    world.state().lost.insert(2);
    large.add_permits(1);
    for (time, free) in [(TURN_MAX / 2, 0), (TURN_MAX, 1)] {
        assert!(timeout(time, &mut many).await.is_err());
        assert_eq!(large.available_permits(), free);
    }
    world.state().lost.clear();
    many.await.expect("it continues");
    assert_eq!(world.keys(), ["o"]);
}

#[tokio::test(start_paused = true)]
async fn once_a_term_is_known_all_is_locked_at_once() {
    let world = two_regions();
    world.revoke(&[("", "")]).await;
    world.put("b", LEASE);
    world.put("p", LEASE);
    world.clear_log();
    assert_eq!(world.revoke(&[("", "")]).await, 104);
    assert_eq!(world.log(), ["r1 keys", "r2 keys", "r1 lock b", "r2 lock p", "r1 decide b#0 | p#1"]);
    assert_eq!(world.keys(), ["o"]);
}

#[tokio::test(start_paused = true)]
async fn where_nothing_is_attached_nothing_is_locked() {
    let world = FakeRegions::new(&["m"], &[("a", 0), ("n", 9)]);
    world.on("keys", |state, _| {
        state.revision = 120;
        None
    });
    assert_eq!(world.revoke(&[("", "")]).await, 120, "the newest revision in the answers");
    assert_eq!(world.log(), ["r1 keys", "r2 keys"]);
    assert_eq!(world.keys(), ["a", "n"]);
    assert_eq!(world.revoke(&[]).await, 0);
}

#[tokio::test(start_paused = true)]
async fn a_region_without_keys_is_closed_and_not_locked() {
    let world = FakeRegions::new(&["m", "t"], &[("a", LEASE), ("z", LEASE)]);
    assert_eq!(world.revoke(&[("", "")]).await, 101);
    assert_eq!(world.closed(), [1, 2, 3]);
    assert_eq!(world.locks_asked(), ["r1 lock wait a", "r3 lock z"]);
    assert_eq!(world.keys(), [""; 0]);
}

#[tokio::test(start_paused = true)]
async fn a_region_with_more_than_an_entry_takes_wipes_its_own_keys() {
    let world = FakeRegions::new(&[], &[("a", 0), ("b", LEASE), ("c", 9), ("d", LEASE), ("e", 0)]);
    world.state().keys_named_max = 1;
    assert_eq!(world.revoke(&[("", "")]).await, 101);
    assert_eq!(world.log(), ["r1 keys", "r1 lock wait b..d count", "r1 decide wipe b..d#0 of lease 7"]);
    assert_eq!(world.keys(), ["a", "c", "e"]);
}

#[tokio::test(start_paused = true)]
async fn wide_and_listed_regions_are_numbered_in_key_order() {
    let keys = [("a", LEASE), ("n", LEASE), ("o", 0), ("p", LEASE), ("x", 0), ("z", LEASE)];
    let world = FakeRegions::new(&["m", "t"], &keys);
    world.state().keys_named_max = 1;
    assert_eq!(world.revoke(&[("", "")]).await, 101);
    // There are three keys from n to p. Whichever of them are deleted, z comes after them.
    assert_eq!(world.log().last().expect("asked"), "r1 decide a#0 | wipe n..p#1 of lease 7 | z#4");
    assert_eq!(world.keys(), ["o", "x"]);
}

#[tokio::test(start_paused = true)]
async fn values_that_no_answer_holds_are_not_read() {
    let world = two_regions();
    world.on("lock", |_, _| Some(too_large()));
    assert_eq!(world.revoke(&[("", "")]).await, 101);
    assert_eq!(world.log().last().expect("asked"), "r1 decide wipe a..a#0 of lease 7 | wipe n..n#1 of lease 7");
    assert_eq!(world.keys(), ["o"]);
}

#[tokio::test(start_paused = true)]
async fn a_region_that_is_split_before_it_is_closed_is_asked_as_two() {
    let world = two_regions();
    world.put("g", LEASE);
    world.on("keys", |state, _| {
        state.split("f");
        None
    });
    world.revoke(&[("", "")]).await;
    assert_eq!(world.closed(), [1, 2, 3]);
    assert_eq!(world.locks_asked(), ["r1 lock wait a", "r3 lock g", "r2 lock n"]);
    assert_eq!(world.keys(), ["o"]);
}

#[tokio::test(start_paused = true)]
async fn a_region_that_is_split_before_it_is_locked_is_closed_anew() {
    let world = two_regions();
    world.put("g", LEASE);
    world.on("lock", |state, _| {
        state.split("f");
        // The first leader of the new region has not heard of the lease yet, so the lease is not closed there.
        state.closed.remove(&3);
        None
    });
    world.revoke(&[("", "")]).await;
    assert_eq!(world.closed(), [1, 2, 3]);
    assert_eq!(world.deleted(), ["a@102", "g@102", "n@102"]);
    assert_eq!(world.locked(), 0);
}

#[tokio::test(start_paused = true)]
async fn what_was_overwritten_before_it_was_locked_stays() {
    let world = two_regions();
    world.put("p", LEASE);
    world.on("lock", |state, _| {
        state.put("n", 0);
        state.put("p", LEASE);
        None
    });
    let revision = world.revoke(&[("", "")]).await;
    assert_eq!(world.log().last().expect("asked"), "r1 decide a#0 | p#1");
    // The fake region checks that a delete names the version that was there.
    assert_eq!(world.deleted(), [format!("a@{revision}"), format!("p@{revision}")]);
    assert_eq!(world.keys(), ["n", "o"]);
}

#[tokio::test(start_paused = true)]
async fn where_nothing_is_left_under_the_locks_nothing_is_decided() {
    let world = two_regions();
    world.on("lock", |state, _| {
        state.put("a", 0);
        state.put("n", 9);
        None
    });
    assert_eq!(world.revoke(&[("", "")]).await, 102, "not older than what others were told");
    assert_eq!(world.decisions(), 0);
    assert_eq!(world.keys(), ["a", "n", "o"]);
    assert_eq!(world.locked(), 0);
}

#[tokio::test(start_paused = true)]
async fn a_range_that_has_only_the_keys_of_others_left_takes_no_revision() {
    for (overwritten, decisions) in [(&["a", "c"][..], 0), (&["a"][..], 1)] {
        let world = FakeRegions::new(&["m"], &[("a", LEASE), ("b", 0), ("c", LEASE)]);
        world.state().keys_named_max = 1;
        world.on("lock", move |state, _| {
            overwritten.iter().for_each(|key| state.put(key, 0));
            None
        });
        assert_eq!(world.revoke(&[("", "")]).await, 102);
        assert_eq!((world.decisions(), world.deleted().len(), world.locked()), (decisions, decisions, 0));
    }
}

/// Otherwise two clients that take keys away from both ends could overtake every attempt.
#[tokio::test(start_paused = true)]
async fn a_range_that_has_lost_both_its_ends_is_deleted_under_the_same_lock() {
    let world = FakeRegions::new(&["m"], &[("a", LEASE), ("b", LEASE), ("c", LEASE)]);
    world.state().keys_named_max = 1;
    world.on("lock", |state, _| {
        ["a", "c"].iter().for_each(|key| state.put(key, 0));
        None
    });
    let revision = world.revoke(&[("", "")]).await;
    assert_eq!((world.locks_asked().len(), world.deleted()), (1, vec![format!("b@{revision}")]));
}

#[tokio::test(start_paused = true)]
async fn a_decision_that_has_happened_is_found_done() {
    let world = two_regions();
    world.on("decide", |state, request| {
        state.serve(request);
        Some(unknown())
    });
    assert_eq!(world.revoke(&[("", "")]).await, 101);
    assert_eq!(world.decisions(), 1);
    assert_eq!(world.deleted(), ["a@101", "n@101"]);
}

#[tokio::test(start_paused = true)]
async fn a_decision_that_is_still_coming_is_called_off() {
    let world = two_regions();
    world.on("decide", |state, request| {
        state.late.push(request);
        Some(unknown())
    });
    // The other keys are locked until their region has asked the primary.
    for _ in 0..5 {
        world.on("lock", |_, _| None);
    }
    world.on("lock", |state, _| {
        let late = state.late.pop().expect("the first decision");
        let Some(region_request::Op::Decide(DecideRequest { txn, .. })) = late.op else { panic!("{late:?}") };
        assert!(matches!(state.serve(late), region_response::Result::Decide(response) if response.over));
        state.locks.retain(|held| Some(held.txn) != txn);
        None
    });
    let revision = world.revoke(&[("", "")]).await;
    assert_eq!(revision, 101);
    assert_eq!(world.deleted(), ["a@101", "n@101"], "once, and at one revision");
    assert_eq!(world.locked(), 0);
}

#[tokio::test(start_paused = true)]
async fn a_decision_that_never_comes_is_made_again() {
    let world = two_regions();
    world.on("decide", |state, _| {
        state.locks.clear();
        Some(unknown())
    });
    assert_eq!(world.revoke(&[("", "")]).await, 101);
    assert_eq!(world.decisions(), 2);
    assert_eq!(world.deleted(), ["a@101", "n@101"]);
}

#[tokio::test(start_paused = true)]
async fn a_transaction_that_was_given_up_by_its_primary_begins_again() {
    let world = two_regions();
    world.on("decide", |state, _| {
        state.locks.retain(|held| held.region != 1);
        None
    });
    assert_eq!(world.revoke(&[("", "")]).await, 101);
    assert_eq!(world.decisions(), 2);
    assert_eq!(world.deleted(), ["a@101", "n@101"]);
    assert_eq!(world.locked(), 0);
}

#[tokio::test(start_paused = true)]
async fn whoever_is_in_the_way_is_waited_for_in_key_order() {
    let world = two_regions();
    world.state().hold("n", other_txn());
    world.on("lock", |_, _| None);
    world.on("lock", |_, _| None);
    // The other transaction ends while this one waits for it.
    world.on("lock", |state, _| {
        state.locks.retain(|held| held.txn != other_txn());
        None
    });
    assert_eq!(world.revoke(&[("", "")]).await, 101);
    assert_eq!(world.locks_asked(), ["r1 lock wait a", "r2 lock n", "r2 lock wait n"]);
    assert_eq!(world.keys(), ["o"]);
    assert_eq!(world.locked(), 0);
}

#[tokio::test(start_paused = true)]
async fn a_revocation_that_cannot_go_on_says_so_in_time_and_goes_on_later() {
    let world = two_regions();
    world.state().hold("n", other_txn());
    let why = world.revoke_within(&[("", "")], Duration::from_millis(300)).await.expect_err("n is locked");
    assert_eq!((why.lease, why.attempts), (LEASE, 1), "{why}");
    assert_eq!(world.keys(), ["a", "n", "o"], "all or nothing");
    world.state().locks.clear();
    assert_eq!(world.revoke(&[("", "")]).await, 101);
    assert_eq!(world.keys(), ["o"]);
}

/// Otherwise nobody would get the lock of a dead client while some other region is lost in which its lease has, or had, a key.
#[tokio::test(start_paused = true)]
async fn revocation_skips_unresponsive_region() {
    let world = FakeRegions::new(&["m", "t"], &[("a", LEASE), ("n", LEASE), ("o", 0), ("z", LEASE)]);
    world.state().lost.insert(2);
    let begun = Instant::now();
    world.revoke_within(&[("", "")], WAIT_TIMEOUT).await.expect_err("r2 does not answer");
    assert!(begun.elapsed() >= lost_after(), "an election takes less");
    assert_eq!(world.keys(), ["n", "o"]);
    assert_eq!(world.deleted(), ["a@101", "z@101"]);
    assert_eq!((world.closed(), world.locked()), (vec![1, 3], 0));
    world.state().lost.clear();
    assert_eq!(world.revoke(&[("", "")]).await, 102);
    assert_eq!(world.keys(), ["o"]);
}

#[tokio::test(start_paused = true)]
async fn revocation_waits_for_regions_that_make_progress() {
    let keys: Vec<String> = (0..8 * CLOSED_AT_ONCE).map(|number| format!("k{number:03}")).collect();
    let keys: Vec<&str> = keys.iter().map(String::as_str).collect();
    // One region with many pages, and many regions with one.
    for cuts in [&keys[1..2], &keys[1..]] {
        let world = FakeRegions::new(cuts, &keys.iter().map(|key| (*key, LEASE)).collect::<Vec<_>>());
        world.state().page_keys = 4;
        world.state().key_time = Duration::from_secs(1);
        assert_eq!(world.revoke(&[("", "")]).await, 101);
        assert_eq!(world.deleted().len(), keys.len());
        assert_eq!(world.state().listed, keys.len());
    }
}

/// Large leases whose keys are mixed wait for each other's wipes.
#[tokio::test(start_paused = true)]
async fn a_long_list_is_not_made_again_while_its_range_is_locked() {
    let world = FakeRegions::new(&["m"], &[]);
    (0..=LISTED_KEYS_MAX).for_each(|number| world.put(&format!("k{number:04}"), LEASE));
    world.state().page_keys = 1_000;
    world.state().hold("k0007", other_txn());
    let mut revocation = pin!(world.revoke(&[("", "")]));
    assert!(timeout(3 * WAIT_TIMEOUT, &mut revocation).await.is_err());
    world.state().locks.clear();
    revocation.await;
    assert_eq!(world.keys(), [""; 0]);
    assert_eq!(world.state().listed, LISTED_KEYS_MAX + 1);
}

#[tokio::test(start_paused = true)]
async fn an_error_of_a_region_ends_it() {
    let world = two_regions();
    world.on("keys", |_, _| Some(region_response::Result::Error(error::CORRUPT.into())));
    let why = world.revoke_within(&[("", "")], WAIT_TIMEOUT).await.expect_err("damaged");
    assert_eq!(why.why.message(), error::CORRUPT.message);
    assert_eq!(world.keys(), ["a", "n", "o"]);
}

#[tokio::test(start_paused = true)]
async fn a_region_that_counts_keys_and_names_none_is_not_believed() {
    let world = two_regions();
    let nonsense = AttachedKeysResponse { count: 3, ..AttachedKeysResponse::default() };
    world.on("keys", |_, _| Some(region_response::Result::AttachedKeys(nonsense)));
    let why = world.revoke_within(&[("", "")], WAIT_TIMEOUT).await.expect_err("nonsense");
    assert_eq!(why.why.code(), tonic::Code::Internal);
    assert_eq!(world.locks_asked(), [""; 0]);
}

#[tokio::test(start_paused = true)]
async fn whoever_drops_it_leaves_no_locks() {
    let world = two_regions();
    world.state().hold("n", other_txn());
    let waiting = world.reached("r2 lock wait n");
    tokio::select! {
        done = world.revoke(&[("", "")]) => panic!("n is locked, but the revocation ended at @{done}"),
        () = waiting => {}
    }
    world.until(|state| state.locks.iter().all(|held| held.txn == other_txn())).await;
    assert_eq!(world.keys(), ["a", "n", "o"]);
}

#[test]
fn keys_are_listed_while_they_are_few() {
    let closed = |region, count: usize| {
        let keys: Vec<Bytes> = (0..count).map(|n| user_key(format!("{region}{n:06}").as_bytes())).collect();
        let (first, last) = (keys[0].clone(), keys[count - 1].clone());
        let keys = AttachedKeysResponse { count: count as i64, first, last, keys, ..Default::default() };
        ClosedRegion { piece: RegionRanges { region: RegionId(region), ranges: vec![KeyRange::default()] }, keys }
    };
    let wide = |closed: &[ClosedRegion]| -> Vec<bool> {
        parts(closed, false).iter().map(|part| part.reads[0].count_only).collect()
    };
    assert_eq!(wide(&[closed(1, LISTED_KEYS_MAX), closed(2, LISTED_KEYS_MAX + 1)]), [false, true]);
    let many: Vec<ClosedRegion> = (1..=5).map(|region| closed(region, LISTED_KEYS_MAX)).collect();
    assert_eq!(wide(&many), [false, false, false, false, true]);
    let mut large = closed(3, 2);
    large.keys.keys[0] = vec![0; LISTED_BYTES_MAX].into();
    assert_eq!(wide(&[large, closed(4, 1)]), [true, false]);
    let part = &parts(&[closed(1, 2)], true)[0];
    let [range] = &part.ranges[..] else { panic!("{part:?}") };
    assert_eq!((&range.start[..], &range.end[..]), (&b" 1000000"[..], &b" 1000001\0"[..]));
    assert!(part.reads[0].count_only && range.exclusive);
}

impl FakeRegionsState {
    /// Another transaction's lock on one key.
    fn hold(&mut self, key: &str, txn: braid_proto::pb::TxnId) {
        let region = self.region_of(key);
        self.lock_for(region, txn, vec![KeyRange::single(user_key(key.as_bytes()))]);
    }
}

#[tokio::test(start_paused = true)]
async fn very_long_keys_are_locked_by_short_bounds() {
    let [a, c, n, p] = ["a", "c", "n", "p"].map(|letter| letter.repeat(LISTED_BYTES_MAX / 2));
    let world = FakeRegions::new(&["m"], &[(&a, LEASE), ("b", 0), (&c, LEASE), (&n, LEASE), (&p, LEASE)]);
    assert_eq!(world.revoke(&[("", "")]).await, 101);
    assert!(world.keys() == ["b"]);
    assert!(world.log().iter().all(|request| request.len() < 8 * BOUND_BYTES_MAX));
}

#[tokio::test(start_paused = true)]
async fn a_revocation_behind_a_wipe_leaves_its_turn_to_others() {
    let world = FakeRegions::new(&[], &[("a", LEASE)]);
    for _ in 0..40 {
        world.on("lock", |_, _| {
            Some(region_response::Result::Refusal(braid_store_core::pipeline::delete_in_progress()))
        });
    }
    let not_done = world.revoke_within(&[("a", "b")], WAIT_TIMEOUT).await.expect_err("it is retried later");
    assert_eq!(RefusalCause::of(&not_done.why), RefusalCause::LargeDelete);
}
