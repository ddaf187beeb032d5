//! Lock requests wait in the order in which their transactions began.

use braid_scripts::rng::TestRng;

use super::*;

const TIMEOUT_MS: u32 = 7_000;

fn txn(id: u32) -> TxnId {
    TxnId { high: 2, low: id.into() }
}

/// The request of transaction `id`, which began `age_ms` ago, for its first lock.
fn aged(id: u32, keys: &[&str], age_ms: u32) -> Command {
    let Command::Lock(request) = lock(txn(id), keys[0], keys, true) else { unreachable!() };
    Command::Lock(LockRequest { txn_timeout_ms: TIMEOUT_MS, timeout_ms: TIMEOUT_MS - age_ms, ..request })
}

/// Releases every lock that is granted to one of `ids`, until none is left. Returns the order of the grants.
fn release_in_turn(script: &mut PipelineFixture, ids: &[u32]) -> Vec<u32> {
    let mut order = Vec::new();
    loop {
        script.settle();
        let is_granted = |id: &u32| script.lock_answer(*id).is_some_and(|response| response.token.is_some());
        let Some(id) = ids.iter().copied().find(is_granted) else { return order };
        order.push(id);
        script.work(1_000, Command::Release(txn(id)));
    }
}

#[test]
fn transaction_that_queues_again_keeps_its_place() {
    let mut script = PipelineFixture::leading(10);
    for (id, now_ms, age_ms) in [(0, 0, 0), (1, 100, 0), (2, 200, 0), (3, 300, 150), (4, 400, 2_000), (5, 400, 0)] {
        script.pipeline.set_time(now_ms);
        script.work(id, aged(id, &["a"], age_ms));
    }
    assert_eq!(release_in_turn(&mut script, &[0, 1, 2, 3, 4, 5]), [0, 4, 1, 3, 2, 5]);
}

#[test]
fn request_without_an_age_is_overtaken_only_by_transactions_that_began_before_it_arrived() {
    let mut script = PipelineFixture::leading(10);
    script.work(0, aged(0, &["a"], 0));
    script.pipeline.set_time(100);
    script.work(1, lock(txn(1), "a", &["a"], true));
    script.pipeline.set_time(200);
    script.work(2, aged(2, &["a"], 50));
    script.work(3, aged(3, &["a"], 150));
    assert_eq!(release_in_turn(&mut script, &[0, 1, 2, 3]), [0, 3, 1, 2]);
}

#[test]
fn older_transaction_does_not_wait_for_a_younger_one_that_is_parked() {
    let mut script = PipelineFixture::leading(10);
    script.locked(0, aged(0, &["a"], 0));
    script.work(1, aged(1, &["a", "b"], 0));
    script.locked(2, aged(2, &["b"], 500));
    script.work(1_000, Command::Release(txn(0)));
    assert!(release_in_turn(&mut script, &[1]).is_empty(), "one of its keys is still locked");
    script.work(1_000, Command::Release(txn(2)));
    assert_eq!(release_in_turn(&mut script, &[1]), [1]);
}

#[test]
fn old_transaction_close_to_its_deadline_goes_last() {
    let mut script = PipelineFixture::leading(10);
    for (id, age_ms) in [(0, 0), (1, 0), (2, TIMEOUT_MS - 300)] {
        script.work(id, aged(id, &["a"], age_ms));
    }
    assert_eq!(release_in_turn(&mut script, &[0, 1, 2]), [0, 1, 2]);
}

#[test]
fn every_request_gets_its_lock_whatever_the_ages() {
    let ids: Vec<u32> = (0..12).collect();
    let key_sets: [&[&str]; 6] = [&["a"], &["b"], &["c"], &["a", "b"], &["b", "c"], &["a", "c"]];
    for seed in 0..300 {
        let (mut random, mut script) = (TestRng::new(seed), PipelineFixture::leading(10));
        for &id in &ids {
            script.pipeline.set_time(10 * u64::from(id));
            let keys = key_sets[random.below(6) as usize];
            script.work(id, aged(id, keys, random.below(200) as u32));
            script.settle();
        }
        let mut served = release_in_turn(&mut script, &ids);
        served.sort_unstable();
        assert_eq!(served, ids, "seed {seed}");
    }
}
