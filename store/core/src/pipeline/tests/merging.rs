//! Scripts in which a region is frozen, thawed, or absorbs its neighbour (rule S4).

use braid_proto::pb::{CommitRequest, LeaseRange, LockRange, LockRequest, LockToken, StoredLease, TxnId, TxnShare};

use super::*;
use crate::pipeline::leases::{EXPIRING_MAX, RenewOutcome, extension_ms};
use crate::pipeline::{BarrierCondition, LeaseCommand};

const BUSY: &str = "is being merged";

fn lock(txn: u64, term: u64, k: &str) -> Command {
    let KeyRange { start, end } = KeyRange::single(user_key(k.as_bytes()));
    Command::Lock(LockRequest {
        txn: Some(TxnId { high: 1, low: txn }),
        primary: start.clone(),
        ranges: vec![LockRange { start, end, exclusive: true }],
        primary_region: 7,
        primary_term: term,
        ..Default::default()
    })
}

fn merged(version: u64, start: &str) -> Region {
    let start = if start.is_empty() { Bytes::new() } else { user_key(start.as_bytes()) };
    Region { id: 7, start, epoch: Some(RegionEpoch { version, ..EPOCH }), ..Default::default() }
}

fn lease_row(ttl: i64, revoking: bool) -> StoredLease {
    let ranges = vec![LeaseRange { start: user_key(b"a"), end: user_key(b"b") }];
    StoredLease { ttl, revoking, ranges, ..Default::default() }
}

impl PipelineFixture {
    fn drained(&self) -> bool {
        self.effects.iter().any(|effect| matches!(effect, Effect::Drained(_)))
    }

    /// Locks `k` as the primary of `txn`. Returns whether the lock was granted.
    fn takes(&mut self, id: u32, txn: u64, term: u64, k: &str) -> bool {
        self.work(id, lock(txn, term, k));
        while self.effects.iter().any(|effect| matches!(effect, Effect::Propose { .. })) {
            let proposed = self.proposed();
            self.apply(proposed);
        }
        let response = self.effects.iter().position(|effect| matches!(effect, Effect::Reply { to, .. } if *to == id));
        match self.effects.remove(response.expect("an answer")) {
            Effect::Reply {
                answer: RegionResponse { result: Some(region_response::Result::Lock(lock)), .. }, ..
            } => lock.token.is_some() && !lock.conflict,
            other => panic!("{other:?}"),
        }
    }
}

/// All waiting requests are rejected for now, nothing is served, and proposed work is not forgotten.
#[test]
fn a_frozen_region_refuses_everything_as_busy_whoever_leads() {
    let mut script = PipelineFixture::leading(1);
    assert!(script.pipeline.begin_barrier(BarrierCondition::Empty).is_some());
    script.pump();
    assert!(script.drained());
    script.submit(1, put("a", "1"));
    script.pipeline.freeze(&mut script.effects);
    assert_eq!(script.pipeline.leading(), None);
    assert_eq!(script.pipeline.frozen_term(), Some(Term(5)), "its leader completes the merge");
    script.submit(2, put("b", "2"));
    let responses = script.answers();
    assert!(responses.len() == 2 && responses.iter().all(|response| response.contains(BUSY)), "{responses:?}");
    assert!(matches!(script.pipeline.not_leader().reason, Some(refusal::Reason::Busy(_))));
    assert!(!script.pipeline.is_quiescent() && script.pipeline.begin_barrier(BarrierCondition::Idle).is_none());
    assert!(!script.takes(9, 3, 5, "a"), "a transaction does not wait here while it holds other locks");
    // Now another peer leads, in another term.
    script.pipeline.on_follower(Term(6), Some(Peer::voter(72, 2)), &mut script.effects);
    assert_eq!(script.pipeline.frozen_term(), None);
    let elsewhere =
        |refusal: Refusal| matches!(refusal.reason, Some(refusal::Reason::NotLeader(l)) if l.leader.is_some());
    assert!(
        elsewhere(script.pipeline.not_leader()) && elsewhere(script.pipeline.epoch_mismatch()),
        "it may have missed the end of the merge"
    );
    script.pipeline.on_leader(Term(7), Vec::new(), Vec::new(), &mut script.effects);
    assert_eq!((script.pipeline.leading(), script.pipeline.frozen_term()), (None, Some(Term(7))));
    script.effects.clear();
    script.submit(3, put("c", "3"));
    assert!(script.answers()[0].contains(BUSY));
    assert!(script.asks_nothing());
}

/// The region that will absorb this one may have locks or records that wait for an answer from here.
#[test]
fn frozen_leader_reports_shares_and_txns_finished() {
    let mut script = PipelineFixture::leading(1);
    script.pipeline.freeze(&mut script.effects);
    let commit = |region_id| {
        let token = Some(LockToken { region_id, ..LockToken::default() });
        let share = TxnShare { key: user_key(b"a"), token, ..TxnShare::default() };
        Command::Commit(CommitRequest { share: Some(share), ..CommitRequest::default() })
    };
    script.work(1, commit(7));
    assert!(script.answers()[0].starts_with("1 judged Commit"));
    script.work(1, commit(8));
    assert!(script.answers()[0].contains(BUSY), "the merged region may have granted this lock");
    script.pipeline.submit(2, commit(7), EPOCH, false, &mut script.effects);
    assert!(!script.answers()[0].contains("Commit"), "the key is in another region");
    assert_eq!(script.pipeline.outcome(TxnId { high: 1, low: 1 }), TxnOutcome::Over);
    script.pipeline.thaw(Vec::new(), Vec::new(), &mut script.effects);
    assert!(!script.takes(3, 1, 5, "a"), "somebody was told that it is over");
    assert!(script.takes(4, 2, 5, "a"));
}

/// A split took some keys away from the frozen region. Requests for them get its new range, because the merge may wait for them.
#[test]
fn a_frozen_region_says_how_it_is_cut_to_whoever_knows_it_otherwise() {
    let mut script = PipelineFixture::leading(1);
    script.pipeline.freeze(&mut script.effects);
    let before = RegionEpoch { version: EPOCH.version - 1, ..EPOCH };
    script.pipeline.submit(1, Command::Evaluate(put("a", "1")), before, true, &mut script.effects);
    script.pipeline.submit(2, lock(1, 5, "a"), before, true, &mut script.effects);
    assert_eq!(script.answers(), ["1 epoch mismatch", "2 epoch mismatch"]);
    let cut = |refusal: Refusal| matches!(refusal.reason, Some(refusal::Reason::EpochMismatch(_)));
    assert!(cut(script.pipeline.epoch_mismatch()) && cut(script.pipeline.not_served(before)));
    assert!(!cut(script.pipeline.not_served(EPOCH)));
}

#[test]
fn a_thawed_region_goes_on_in_its_term_and_keeps_what_it_has_said_in_it() {
    let mut script = PipelineFixture::leading(1);
    assert!(matches!(script.pipeline.outcome(TxnId { high: 1, low: 1 }), TxnOutcome::Over));
    let leader_state = script.pipeline.leader_state_id();
    script.pipeline.freeze(&mut script.effects);
    assert_eq!(script.pipeline.leader_state_id(), None);
    let leases = vec![(8, lease_row(10, false)), (9, lease_row(10, true))];
    script.pipeline.set_time(50_000);
    script.pipeline.thaw(Vec::new(), leases, &mut script.effects);
    assert_eq!(script.pipeline.leading(), Some(Term(5)));
    assert_ne!(
        script.pipeline.leader_state_id(),
        leader_state,
        "work for the old leader state must not continue in the new one"
    );
    assert!(matches!(&script.effects[..], [Effect::RevokeLease { lease: 9, .. }]), "{:?}", script.effects);
    script.effects.clear();
    assert!(!script.takes(1, 1, 5, "a"), "somebody was told that it is over");
    assert!(script.takes(2, 2, 5, "b"));
    // Its leases start again, as under a new leader.
    let left = script.pipeline.lease_state(8).expect("a lease").left_ms;
    assert_eq!(left, 10_000 + extension_ms() as i64);
    assert_eq!(script.pipeline.renew_lease(8), RenewOutcome::Alive(10));
    script.submit(3, put("c", "3"));
    let (batch, _) = script.asked();
    script.numbered(batch, 20);
    let entry = script.proposed();
    script.apply(entry);
    assert!(script.answers().contains(&"3 put @21".to_owned()));
}

#[test]
fn a_follower_that_is_thawed_follows_on() {
    let mut script = PipelineFixture::leading(1);
    script.pipeline.on_follower(Term(6), None, &mut script.effects);
    script.pipeline.freeze(&mut script.effects);
    script.pipeline.thaw(Vec::new(), Vec::new(), &mut script.effects);
    assert_eq!(script.pipeline.leading(), None);
    assert!(matches!(script.pipeline.not_leader().reason, Some(refusal::Reason::NotLeader(_))));
}

/// The peer of an absorbed region tells everybody where the keys are.
#[test]
fn a_destroyed_source_refuses_with_what_it_went_into() {
    let mut script = PipelineFixture::leading(1);
    script.pipeline.freeze(&mut script.effects);
    let reason = refusal::Reason::EpochMismatch(pb::EpochMismatch { current: vec![merged(9, "")] });
    script.pipeline.on_destroyed(Refusal { reason: Some(reason.clone()) }, &mut script.effects);
    assert_eq!(script.pipeline.not_leader().reason, Some(reason.clone()));
    assert_eq!(script.pipeline.epoch_mismatch().reason, Some(reason));
    assert_eq!(script.pipeline.frozen_term(), None);
    script.submit(1, put("a", "1"));
    assert_eq!(script.answers(), ["1 epoch mismatch"]);
}

/// S4: a merge also waits for records. Meanwhile everything except new locks continues.
#[test]
fn merge_barrier_waits_for_locks_and_txn_records() {
    let mut script = PipelineFixture::leading(10);
    assert!(script.takes(1, 1, 5, "a"));
    assert!(script.pipeline.begin_barrier(BarrierCondition::Empty).is_some());
    script.pump();
    script.submit(2, put("b", "goes on"));
    let (batch, _) = script.asked();
    script.numbered(batch, 20);
    let entry = script.proposed();
    script.apply(entry);
    assert!(!script.drained());
    // Its coordinator is unresponsive now, so the record is removed after a while.
    for _ in 0..=UNRESPONSIVE_TICKS_MAX {
        script.pipeline.tick(&mut script.effects);
        script.pump();
    }
    while script.effects.iter().any(|effect| matches!(effect, Effect::Propose { .. })) {
        let proposed = script.proposed();
        script.apply(proposed);
    }
    assert!(script.drained());
    assert!(!script.pipeline.has_locks());
}

#[test]
fn a_region_takes_in_its_neighbours_leases_within_its_term() {
    let mut script = PipelineFixture::leading(10);
    script.pipeline.on_region(merged(1, "m"), &mut script.effects);
    script.work(1, LeaseCommand::Grant { id: 5, ttl: 10 }.into());
    let (batch, _) = script.asked();
    script.numbered(batch, 10);
    let entry = script.proposed();
    script.apply(entry);
    script.effects.clear();
    let barrier = script.pipeline.begin_barrier(BarrierCondition::Empty).expect("no other");
    script.pump();
    assert!(script.drained());
    script.effects.clear();
    script.pipeline.set_time(4_000);
    let leader_state = script.pipeline.leader_state_id();
    let theirs = vec![(8, lease_row(20, false)), (9, lease_row(20, true))];
    script.pipeline.absorb(merged(2, ""), theirs, &mut script.effects);
    script.pipeline.end_barrier(barrier);
    assert_eq!(script.pipeline.leader_state_id(), leader_state, "the term and its work continue");
    let revoked =
        |effect: &Effect<u32, u32>| matches!(effect, Effect::RevokeLease { lease: 9, ranges } if ranges.len() == 1);
    assert_eq!(script.effects.iter().filter(|effect| revoked(effect)).count(), 1);
    assert_eq!(script.pipeline.lease_state(5).expect("its own").left_ms, 6_000);
    assert_eq!(script.pipeline.lease_state(8).expect("its neighbour's").left_ms, 20_000 + extension_ms() as i64);
    script.effects.clear();
    // The lease was registered for the region's old range.
    let request = PutRequest { lease: 5, ..put_request("z", "v") };
    script.submit(3, EvalRequest::Put(request));
    assert!(script.answers().contains(&"3 epoch mismatch".to_owned()), "the request names the region before the merge");
    assert!(script.pipeline.is_quiescent());
}

/// Each revocation is a task, which takes far more memory than its lease.
#[test]
fn merge_resumes_a_bounded_number_of_revocations() {
    let mut script = PipelineFixture::leading(10);
    script.pipeline.on_region(merged(1, "m"), &mut script.effects);
    let theirs = (1..=1_000).map(|id| (id, lease_row(20, true))).collect();
    script.pipeline.absorb(merged(2, ""), theirs, &mut script.effects);
    let revoked =
        |effects: &[Effect<u32, u32>]| effects.iter().filter(|it| matches!(it, Effect::RevokeLease { .. })).count();
    assert_eq!(revoked(&script.effects), EXPIRING_MAX);
    script.pipeline.tick(&mut script.effects);
    assert!(revoked(&script.effects) > EXPIRING_MAX, "the others follow");
}

/// M3: a lock that was requested before its key was split off may arrive after the key has come back. Meanwhile another leader may have
/// answered that there is no record, and locks in other regions may have been released because of that.
#[test]
fn a_primary_is_not_locked_that_was_tried_before_its_keys_came_back() {
    let mut script = PipelineFixture::leading(10);
    script.pipeline.on_region(merged(EPOCH.version, "m"), &mut script.effects);
    assert!(script.takes(1, 1, 5, "n"));
    script.work(2, Command::Release(TxnId { high: 1, low: 1 }));
    let released = script.proposed();
    script.apply(released);
    script.pipeline.absorb(merged(EPOCH.version, ""), Vec::new(), &mut script.effects);
    assert!(!script.takes(3, 2, 5, "a"));
    let Command::Lock(late) = lock(3, 5, "a") else { unreachable!() };
    script.work(4, Command::Lock(LockRequest { primary_seq: u64::MAX, ..late }));
    assert!(script.pipeline.has_locks(), "its coordinator had requested no lock before");
}

#[test]
fn a_replica_that_does_not_lead_takes_in_the_range_only() {
    let mut script = PipelineFixture::leading(10);
    script.pipeline.on_follower(Term(6), None, &mut script.effects);
    script.pipeline.absorb(merged(2, ""), Vec::new(), &mut script.effects);
    assert_eq!(script.pipeline.region().region_epoch().version, 2);
    assert!(script.pipeline.leases().is_empty());
}

#[test]
#[should_panic(expected = "in the middle of its own work")]
fn a_region_with_locks_takes_nobody_in() {
    let mut script = PipelineFixture::leading(10);
    assert!(script.takes(1, 1, 5, "a"));
    script.pipeline.absorb(merged(2, ""), Vec::new(), &mut script.effects);
}
