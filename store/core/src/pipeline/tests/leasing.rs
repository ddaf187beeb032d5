//! Leases in one region's pipeline: records, questions to other regions, and expiry.

use braid_proto::error;
use braid_proto::pb::{
    AttachedKeysResponse, GrantLeaseResponse, LeaseRange, ListedKeys, LockRange, LockRequest, RegisterLeaseResponse,
    RevokeLeaseResponse, StoredLease, TxnId,
};

use super::*;
use crate::eval::RECORDS_READ_MAX;
use crate::pipeline::leases::{EXPIRING_MAX, RenewOutcome, TURN_KEYS, checkpoint_ms, extension_ms};
use crate::pipeline::{BarrierCondition, LeaseCommand, RegisterOutcome};

mod contended;
mod large;
mod overdue;
mod scattered;
mod unreadable;

const SECOND: u64 = 1_000;

fn put(key: &str, lease: i64) -> EvalRequest {
    let key = Bytes::copy_from_slice(key.as_bytes());
    EvalRequest::Put(PutRequest { key, value: Bytes::from_static(b"v"), lease, ..Default::default() })
}

fn error_of(response: &region_response::Result) -> &str {
    match response {
        region_response::Result::Error(error) => &error.message,
        other => panic!("{other:?}"),
    }
}

fn user_range(start: &str, end: &str) -> KeyRange {
    KeyRange { start: user_key(start.as_bytes()), end: user_key(end.as_bytes()) }
}

impl PipelineFixture {
    /// A region with lease 7, which has 10 seconds and was granted and applied at time 0.
    fn with_lease() -> Self {
        let mut script = Self::leading(10);
        script.work(1, LeaseCommand::Grant { id: 7, ttl: 10 }.into());
        script.go_on(10);
        assert_eq!(script.answer(1), region_response::Result::GrantLease(GrantLeaseResponse { revision: 10 }));
        script
    }

    /// Numbers and applies everything that is waiting, until nothing is left. The first number is the one after `base`. Returns the last
    /// one.
    fn go_on(&mut self, base: i64) -> i64 {
        let mut counter = base;
        loop {
            if let Some(at) = self.effects.iter().position(|effect| matches!(effect, Effect::RequestRevisions { .. })) {
                let Effect::RequestRevisions { batch, count } = self.effects.remove(at) else { unreachable!() };
                self.numbered(batch, counter);
                counter += i64::from(count);
            } else if self.effects.iter().any(|effect| matches!(effect, Effect::Propose { .. })) {
                let proposed = self.proposed();
                self.apply(proposed);
            } else {
                return counter;
            }
        }
    }

    fn answer(&mut self, id: u32) -> region_response::Result {
        self.answered(id).unwrap_or_else(|| panic!("{id} is not answered: {:?}", self.effects))
    }

    fn answered(&mut self, id: u32) -> Option<region_response::Result> {
        let position = self.effects.iter().position(
            |effect| matches!(effect, Effect::ConfirmLeader { to, .. } | Effect::Reply { to, .. } if *to == id),
        )?;
        match self.effects.remove(position) {
            Effect::ConfirmLeader { answer: response, .. } | Effect::Reply { answer: response, .. } => response.result,
            _ => unreachable!(),
        }
    }

    fn asks_for(&mut self, lease: i64) {
        let wanted =
            |effect: &Effect<u32, u32>| matches!(effect, Effect::RegisterLease { lease: asked, .. } if *asked == lease);
        let position = self.effects.iter().position(wanted).expect("a question");
        if let Effect::RegisterLease { question, .. } = self.effects.remove(position) {
            self.question = question;
        }
        assert!(!self.effects.iter().any(wanted), "asked once");
    }

    /// Answers the last question.
    fn tell(&mut self, lease: i64, registered: RegisterOutcome) {
        if self.effects.iter().any(|effect| matches!(effect, Effect::RegisterLease { .. })) {
            self.asks_for(lease);
        }
        self.pipeline.on_lease_registered(lease, self.question, registered, &mut self.effects);
        self.pump();
    }

    fn tick_at(&mut self, now: u64) {
        self.pipeline.set_time(now);
        self.pipeline.tick(&mut self.effects);
        self.pump();
    }

    /// Continues the work that was interrupted.
    fn resume(&mut self) {
        let Some(Effect::Resume { work }) = self.effects.pop() else { panic!("not interrupted: {:?}", self.effects) };
        self.pipeline.resume(work);
        self.pump();
    }

    fn live(&self, key: &str) -> bool {
        self.applied.0.contains_key(&user_key(key.as_bytes()))
    }
}

#[test]
fn a_grant_takes_no_revision_and_its_id_is_taken_then() {
    let mut script = PipelineFixture::with_lease();
    script.work(2, LeaseCommand::Grant { id: 7, ttl: 99 }.into());
    assert_eq!(error_of(&script.answer(2)), error::LEASE_EXISTS.message);
    assert_eq!(script.pipeline.lease_state(7).expect("a lease").row.ttl, 10);
}

/// Otherwise keys would be attached to a lease that was never granted, or a client would be told that its id exists already.
#[test]
fn an_answer_about_a_grant_that_never_happens_is_not_given() {
    for (ends, rejected) in [("without a number", "timed out"), ("with its term", "not leader")] {
        let mut script = PipelineFixture::leading(10);
        script.work(1, LeaseCommand::Grant { id: 7, ttl: 10 }.into());
        let (batch, _) = script.asked();
        script.work(2, LeaseCommand::Grant { id: 7, ttl: 99 }.into());
        script.work(3, LeaseCommand::Register { id: 7, range: user_range("a", "b") }.into());
        assert!(script.answers().is_empty(), "both depend on the grant");
        match ends {
            "with its term" => script.pipeline.on_follower(Term(6), None, &mut script.effects),
            _ => script.pipeline.on_revisions_failed(batch, "no sequencer", &mut script.effects),
        }
        script.pump();
        assert_eq!(script.answers(), [1, 2, 3].map(|id| format!("{id} {rejected}")), "{ends}");
    }
}

/// The keys of a lease are listed when the writes that were read are applied. Later writes do not matter, and may never happen.
#[test]
fn keys_are_named_although_a_later_write_was_taken_back() {
    let mut script = PipelineFixture::with_lease();
    script.submit(2, put("a", 7));
    let (batch, _) = script.asked();
    script.numbered(batch, 10);
    let first = script.proposed();
    script.submit(3, put("b", 7));
    let (batch, _) = script.asked();
    script.pipeline.on_revisions_failed(batch, "no sequencer", &mut script.effects);
    script.work(4, first_page(7, false));
    let (batch, _) = script.asked();
    script.numbered(batch, 11);
    assert_eq!(script.answered(4), None, "it depends on the first put");
    script.apply(first);
    assert!(matches!(script.answer(4), region_response::Result::AttachedKeys(found) if found.count == 1));
}

/// A region in which lease 7 has more keys than are listed in one step. Returns these keys, too.
fn with_many_keys() -> (PipelineFixture, Vec<Bytes>) {
    let mut script = PipelineFixture::with_lease();
    let keys: Vec<Bytes> =
        (0..RECORDS_READ_MAX + 2).map(|number| user_key(format!("{number:05}").as_bytes())).collect();
    for key in &keys {
        let record = Record { create_revision: 5, mod_revision: 5, version: 1, lease: 7, value: Bytes::new() };
        script.applied.0.insert(key.clone(), record);
    }
    (script, keys)
}

/// Asks for the first page of the keys of lease `id`.
fn first_page(id: i64, close: bool) -> Command {
    LeaseCommand::Keys { id, close, after: ListedKeys::default() }.into()
}

/// The only page, with these keys.
fn listed(keys: Vec<Bytes>, revision: i64) -> region_response::Result {
    let (count, first, last) = (keys.len() as i64, keys[0].clone(), keys[keys.len() - 1].clone());
    region_response::Result::AttachedKeys(AttachedKeysResponse { count, first, last, keys, revision, more: false })
}

/// Otherwise a lease with very many keys would stall its region.
#[test]
fn others_are_served_while_the_keys_of_a_lease_are_listed() {
    let (mut script, keys) = with_many_keys();
    script.work(4, first_page(7, true));
    script.work(2, first_page(7, true));
    script.submit(3, put("a", 0));
    assert_eq!(script.go_on(10), 11);
    assert!(matches!(script.answer(3), region_response::Result::Put(_)));
    assert!(matches!(script.answer(4), region_response::Result::AttachedKeys(page) if page.more));
    assert_eq!(script.answered(2), None);
    script.resume();
    script.go_on(11);
    assert!(matches!(script.answer(2), region_response::Result::AttachedKeys(page) if page.keys == keys[..TURN_KEYS]));
}

/// Otherwise many leases that end together would silence their store, although each reads only a little.
#[test]
fn all_leases_share_what_may_be_read_in_one_turn() {
    let ((mut script, keys), in_one_turn) = (with_many_keys(), 4);
    script.applied.0.retain(|key, _| *key < keys[TURN_KEYS / in_one_turn]);
    (2..).take(2 * in_one_turn + 1).for_each(|id| script.work(id, first_page(7, false)));
    for answered in [in_one_turn, in_one_turn] {
        script.go_on(10);
        let is_resume = |effect: &mut Effect<u32, u32>| matches!(effect, Effect::Resume { .. });
        let resumes: Vec<_> = script.effects.extract_if(.., is_resume).collect();
        assert_eq!((script.answers().len(), resumes.len()), (answered, 1));
        script.effects.extend(resumes);
        script.resume();
    }
    script.go_on(10);
    assert_eq!((script.answers().len(), script.effects.len()), (1, 0));
}

/// M2: otherwise a list that uses up a turn before it meets a lock would never be answered while transactions follow each other.
#[test]
fn work_that_has_waited_for_a_lock_waits_for_no_turn() {
    let (mut script, keys) = with_many_keys();
    script.applied.0.retain(|key, _| *key < keys[TURN_KEYS]);
    let KeyRange { start, end } = KeyRange::single(keys[0].clone());
    let (primary, ranges) = (Bytes::from_static(b"\x01elsewhere"), vec![LockRange { start, end, exclusive: true }]);
    let request = LockRequest { primary, ranges, wait: true, ..LockRequest::default() };
    let [first, second] = [1, 2].map(|low| TxnId { high: 1, low });
    script.work(2, Command::Lock(LockRequest { txn: Some(first), ..request.clone() }));
    script.work(3, first_page(7, false));
    script.work(4, Command::Lock(LockRequest { txn: Some(second), ..request }));
    script.go_on(10);
    assert_eq!(script.answered(3), None);
    script.work(5, Command::Release(first));
    script.go_on(10);
    assert_eq!(script.answer(3), listed(keys[..TURN_KEYS].to_vec(), 10));
}

/// O4: otherwise a revocation could miss a key, which would then stay forever.
#[test]
fn a_key_is_listed_although_a_page_saw_its_delete_before_that_was_taken_back() {
    let (mut script, keys) = with_many_keys();
    script.submit(2, delete("00000"));
    let (batch, _) = script.asked();
    script.work(3, first_page(7, true));
    script.pipeline.on_revisions_failed(batch, "no sequencer", &mut script.effects);
    assert_eq!(script.answers(), ["2 timed out", "3 timed out"]);
    script.work(4, first_page(7, true));
    script.resume();
    script.go_on(10);
    assert!(matches!(script.answer(4), region_response::Result::AttachedKeys(page) if page.first == keys[0]));
}

#[test]
fn a_put_with_a_lease_of_this_region_asks_nobody() {
    let mut script = PipelineFixture::with_lease();
    script.submit(2, put("a", 7));
    assert_eq!(script.go_on(10), 11);
    assert!(matches!(script.answer(2), region_response::Result::Put(_)));
    assert_eq!(script.applied.0[&user_key(b"a")].lease, 7);
}

#[test]
fn puts_with_an_unknown_lease_wait_for_one_answer_and_others_pass() {
    let mut script = PipelineFixture::leading(10);
    script.submit(1, put("a", 8));
    script.submit(2, put("b", 8));
    script.submit(3, put("c", 0));
    script.asks_for(8);
    assert_eq!(script.go_on(10), 11, "only the put without a lease takes a number");
    assert!(matches!(script.answer(3), region_response::Result::Put(_)));
    script.tell(8, RegisterOutcome::Found);
    assert_eq!(script.go_on(11), 13);
    assert!(script.live("a") && script.live("b"));
    script.submit(4, put("d", 8));
    assert_eq!(script.go_on(13), 14, "the answer remains valid");
}

#[test]
fn a_missing_lease_fails_those_who_were_there_and_is_asked_for_again_for_those_who_came_later() {
    let mut script = PipelineFixture::leading(10);
    script.submit(1, put("a", 8));
    script.asks_for(8);
    script.submit(2, put("b", 8));
    script.tell(8, RegisterOutcome::Missing);
    script.asks_for(8);
    script.go_on(10);
    assert_eq!(error_of(&script.answer(1)), error::LEASE_NOT_FOUND.message);
    assert_eq!(script.answered(2), None);
    script.tell(8, RegisterOutcome::Found);
    script.go_on(10);
    assert!(matches!(script.answer(2), region_response::Result::Put(_)));
    assert!(!script.live("a"));
}

#[test]
fn closing_lease_invalidates_in_flight_registration() {
    let mut script = PipelineFixture::leading(10);
    script.submit(1, put("a", 8));
    script.asks_for(8);
    script.work(2, first_page(8, true));
    script.go_on(10);
    let none = AttachedKeysResponse { revision: 10, ..Default::default() };
    assert_eq!(script.answer(2), region_response::Result::AttachedKeys(none));
    script.tell(8, RegisterOutcome::Found);
    script.asks_for(8);
    script.tell(8, RegisterOutcome::Missing);
    script.go_on(10);
    assert_eq!(error_of(&script.answer(1)), error::LEASE_NOT_FOUND.message);
}

/// Otherwise the entry would be too large, and rejected in every term.
#[test]
fn very_long_keys_of_a_lease_are_not_deleted_in_one_entry() {
    let mut script = PipelineFixture::with_lease();
    script.submit(2, put("a", 7));
    let newest = script.go_on(10);
    for n in 0..3 {
        let key = user_key(format!("{}{n}", "k".repeat(600 << 10)).as_bytes());
        let record = Record { create_revision: 5, mod_revision: 5, version: 1, lease: 7, value: Bytes::new() };
        script.applied.0.insert(key, record);
    }
    script.work(3, LeaseCommand::Revoke(7).into());
    script.go_on(newest);
    assert!(script.live("a") && script.pipeline.lease_is_ending(7), "the revocation goes on under locks");
}

#[test]
fn a_lease_that_is_closed_is_asked_for_again() {
    let mut script = PipelineFixture::leading(10);
    script.submit(1, put("a", 8));
    script.tell(8, RegisterOutcome::Found);
    script.go_on(10);
    script.work(2, first_page(8, true));
    script.go_on(11);
    assert_eq!(script.answer(2), listed(vec![user_key(b"a")], 11));
    script.effects.clear();
    script.submit(3, put("b", 8));
    script.asks_for(8);
}

#[test]
fn range_or_term_change_clears_attached_leases() {
    let mut script = PipelineFixture::leading(10);
    script.submit(1, put("a", 8));
    script.tell(8, RegisterOutcome::Found);
    script.go_on(10);
    script.effects.clear();
    let region = Region { id: 7, end: user_key(b"x"), epoch: Some(EPOCH), ..Default::default() };
    script.pipeline.on_region(region, &mut script.effects);
    script.submit(2, put("b", 8));
    script.asks_for(8);
    script.tell(8, RegisterOutcome::Found);
    script.go_on(11);
    script.effects.clear();
    script.pipeline.on_follower(Term(6), None, &mut script.effects);
    script.pipeline.on_leader(Term(7), Vec::new(), Vec::new(), &mut script.effects);
    script.submit(3, put("c", 8));
    script.asks_for(8);
}

#[test]
fn a_revoke_deletes_the_keys_and_the_record_in_one_entry() {
    let mut script = PipelineFixture::with_lease();
    script.submit(2, put("a", 7));
    script.submit(3, put("b", 7));
    script.submit(4, put("c", 0));
    assert_eq!(script.go_on(10), 13);
    script.work(5, LeaseCommand::Revoke(7).into());
    let (batch, count) = script.asked();
    assert_eq!(count, 1);
    script.numbered(batch, 13);
    let (entry, data) = script.proposed();
    let written = RegionEntry::decode(data.clone()).expect("an entry");
    assert_eq!((written.txns.len(), written.leases.len()), (1, 1));
    script.apply((entry, data));
    assert_eq!(script.answer(5), region_response::Result::RevokeLease(RevokeLeaseResponse { revision: 14 }));
    assert!(!script.live("a") && !script.live("b") && script.live("c"));
    assert!(script.pipeline.leases().is_empty());
    script.work(6, LeaseCommand::Revoke(7).into());
    assert_eq!(error_of(&script.answer(6)), error::LEASE_NOT_FOUND.message);
}

#[test]
fn a_key_whose_lease_was_taken_off_stays() {
    let mut script = PipelineFixture::with_lease();
    script.submit(2, put("a", 7));
    script.submit(3, put("a", 0));
    script.work(4, LeaseCommand::Revoke(7).into());
    assert_eq!(script.go_on(10), 12, "a revoke without keys takes no revision");
    assert_eq!(script.answer(4), region_response::Result::RevokeLease(RevokeLeaseResponse { revision: 12 }));
    assert!(script.live("a"));
}

#[test]
fn a_put_that_races_a_revoke_is_deleted_or_refused() {
    let mut script = PipelineFixture::with_lease();
    script.submit(2, put("a", 7));
    script.work(3, LeaseCommand::Revoke(7).into());
    script.submit(4, put("b", 7));
    script.asks_for(7);
    script.go_on(10);
    assert!(!script.live("a"));
    script.tell(7, RegisterOutcome::Missing);
    script.go_on(12);
    assert_eq!(error_of(&script.answer(4)), error::LEASE_NOT_FOUND.message);
}

#[test]
fn lease_expiry_wakes_waiters() {
    let mut script = PipelineFixture::with_lease();
    script.submit(2, put("a", 7));
    script.go_on(10);
    script.tick_at(10 * SECOND - 1);
    assert_eq!(script.pipeline.renew_lease(7), RenewOutcome::Alive(10));
    script.tick_at(20 * SECOND - 2);
    assert!(script.asks_nothing());
    script.tick_at(20 * SECOND - 1);
    assert_eq!(script.pipeline.renew_lease(7), RenewOutcome::Wait);
    script.pipeline.wait_lease(7, 70, &mut script.effects);
    script.go_on(11);
    assert!(script.effects.iter().any(|e| matches!(e, Effect::Wake { reader: 70, woken: WakeReason::Retry })));
    assert_eq!(script.pipeline.renew_lease(7), RenewOutcome::Gone);
    assert!(!script.live("a"));
}

#[test]
fn an_end_without_a_number_is_tried_again() {
    let mut script = PipelineFixture::with_lease();
    script.submit(2, put("a", 7));
    script.go_on(10);
    script.tick_at(10 * SECOND);
    let (batch, _) = script.asked();
    script.pipeline.on_revisions_failed(batch, "nobody answers", &mut script.effects);
    script.pump();
    assert!(script.live("a"));
    script.tick_at(10 * SECOND + 500);
    script.go_on(11);
    assert!(!script.live("a"));
}

impl PipelineFixture {
    /// A region that ends at m. Its lease 7, which has 10 seconds, also has keys behind m.
    fn with_spread_lease() -> Self {
        let mut script = Self::leading(10);
        let region = Region { id: 7, end: user_key(b"m"), epoch: Some(EPOCH), ..Default::default() };
        script.pipeline.on_region(region, &mut script.effects);
        script.work(1, LeaseCommand::Grant { id: 7, ttl: 10 }.into());
        script.work(2, LeaseCommand::Register { id: 7, range: user_range("m", "t") }.into());
        script.go_on(10);
        script.effects.clear();
        script
    }

    fn revokes(&mut self, id: i64) -> bool {
        let revoke =
            self.effects.iter().position(|effect| matches!(effect, Effect::RevokeLease { lease, .. } if *lease == id));
        revoke.is_some_and(|at| {
            self.effects.remove(at);
            true
        })
    }
}

/// The sequencer is not available, and a client that releases its lock gets an error. Others must get the lock nevertheless.
#[test]
fn a_lease_whose_revocation_was_taken_back_ends_when_its_time_is_over() {
    let mut script = PipelineFixture::with_spread_lease();
    script.submit(3, put("a", 0));
    let (batch, _) = script.asked();
    script.work(4, LeaseCommand::Revoke(7).into());
    script.tick_at(11 * SECOND);
    script.pipeline.on_revisions_failed(batch, "nobody answers", &mut script.effects);
    script.pump();
    assert_eq!(script.answers(), ["3 timed out", "4 timed out"]);
    script.tick_at(12 * SECOND);
    script.go_on(10);
    assert!(script.revokes(7));
}

#[test]
fn who_has_revoked_a_lease_waits_on_when_only_the_end_of_its_record_is_taken_back() {
    let mut script = PipelineFixture::with_spread_lease();
    script.work(3, LeaseCommand::Revoke(7).into());
    script.go_on(10);
    assert!(script.revokes(7));
    script.submit(4, put("a", 0));
    let (batch, _) = script.asked();
    script.pipeline.on_lease_keys_deleted(7, 44, &mut script.effects);
    script.pump();
    script.pipeline.on_revisions_failed(batch, "nobody answers", &mut script.effects);
    script.pump();
    assert_eq!(script.answers(), ["4 timed out"]);
    assert!(script.revokes(7), "the keys are deleted again");
    script.pipeline.on_lease_keys_deleted(7, 44, &mut script.effects);
    script.pump();
    script.go_on(10);
    assert_eq!(script.answer(3), region_response::Result::RevokeLease(RevokeLeaseResponse { revision: 44 }));
}

#[test]
fn a_grant_that_is_applied_while_its_revocation_is_in_flight_attaches_nothing() {
    let mut script = PipelineFixture::leading(10);
    script.work(1, LeaseCommand::Grant { id: 7, ttl: 10 }.into());
    let (batch, _) = script.asked();
    script.work(2, LeaseCommand::Revoke(7).into());
    script.numbered(batch, 10);
    let granted = script.proposed();
    script.apply(granted);
    script.submit(3, put("a", 7));
    script.asks_for(7);
}

#[test]
fn leases_end_while_a_barrier_waits_for_locks_to_go() {
    let mut script = PipelineFixture::with_lease();
    let range = LockRange { start: user_key(b"a"), end: user_key(b"b"), exclusive: true };
    let txn = Some(TxnId { high: 1, low: 2 });
    let primary = Bytes::from_static(b"\x01elsewhere");
    script.work(2, Command::Lock(LockRequest { txn, primary, ranges: vec![range], wait: true, ..Default::default() }));
    script.go_on(10);
    assert!(script.pipeline.begin_barrier(BarrierCondition::Empty).is_some());
    script.tick_at(10 * SECOND);
    script.go_on(10);
    assert_eq!(script.pipeline.renew_lease(7), RenewOutcome::Gone);
}

/// Otherwise a lease that was renewed while the queue was blocked would end too early under a new leader.
#[test]
fn the_rest_of_a_lease_is_what_is_left_when_it_is_written_down() {
    let mut script = PipelineFixture::leading(10);
    script.work(1, LeaseCommand::Grant { id: 7, ttl: 400 }.into());
    script.go_on(10);
    let barrier = script.pipeline.begin_barrier(BarrierCondition::Idle).expect("no other");
    script.pump();
    script.tick_at(checkpoint_ms());
    assert_eq!(script.pipeline.renew_lease(7), RenewOutcome::Alive(400));
    script.pipeline.end_barrier(barrier);
    script.pump();
    script.go_on(10);
    assert_eq!(script.pipeline.lease_state(7).expect("a lease").row.remaining, 0);
    script.tick_at(2 * checkpoint_ms());
    script.go_on(10);
    assert_eq!(script.pipeline.lease_state(7).expect("a lease").row.remaining, 100);
}

/// Otherwise a lease that nobody renews would start again with each leader.
#[test]
fn before_a_planned_change_of_leader_the_rests_of_leases_are_written_down() {
    let mut script = PipelineFixture::with_lease();
    script.pipeline.set_time(5 * SECOND);
    assert!(script.pipeline.begin_barrier(BarrierCondition::Idle).is_some());
    script.pump();
    let drained = |script: &PipelineFixture| script.effects.iter().any(|effect| matches!(effect, Effect::Drained(_)));
    assert!(!drained(&script));
    script.go_on(10);
    assert!(drained(&script));
    assert_eq!(script.pipeline.lease_state(7).expect("a lease").row.remaining, 5);
    assert_eq!(script.pipeline.renew_lease(7), RenewOutcome::ClearCheckpoint);
}

/// L4: otherwise a client would be told that its lease is renewed, and the next leader would give it only the stored time.
#[test]
fn lease_renewal_waits_for_checkpoint_clear() {
    let mut script = PipelineFixture::with_lease();
    script.pipeline.set_time(5 * SECOND);
    let barrier = script.pipeline.begin_barrier(BarrierCondition::Idle).expect("no other");
    script.pump();
    script.go_on(10);
    script.pipeline.end_barrier(barrier);
    assert_eq!(script.pipeline.renew_lease(7), RenewOutcome::ClearCheckpoint);
    script.work(2, LeaseCommand::ClearCheckpoint(7).into());
    let clears = script.proposed();
    assert_eq!(script.pipeline.renew_lease(7), RenewOutcome::ClearCheckpoint, "it is not applied yet");
    script.work(3, LeaseCommand::ClearCheckpoint(7).into());
    assert_eq!((script.answered(2), script.answered(3)), (None, None));
    script.apply(clears);
    assert!(script.answered(2).is_some() && script.answered(3).is_some());
    assert_eq!(script.pipeline.renew_lease(7), RenewOutcome::Alive(10));
}

/// Between the steps of a merge, the host has the new region already, but its leases are still missing.
#[test]
fn nothing_is_said_of_leases_that_a_merge_has_not_brought_yet() {
    let mut script = PipelineFixture::with_spread_lease();
    let merged = RegionEpoch { version: EPOCH.version + 1, ..EPOCH };
    assert_eq!(script.pipeline.serving_term_for_leases(&[7], EPOCH), Ok(Term(5)));
    assert!(script.pipeline.serving_term_for_leases(&[7], merged).is_err());
    let region = Region { id: 7, epoch: Some(merged), ..Default::default() };
    script.pipeline.absorb(region, vec![(8, StoredLease { ttl: 10, ..Default::default() })], &mut script.effects);
    assert_eq!(script.pipeline.serving_term_for_leases(&[7, 8], merged), Ok(Term(5)));
    assert!(script.pipeline.serving_term_for_leases(&[7], EPOCH).is_err());
}

#[test]
fn a_lease_with_keys_elsewhere_is_marked_and_goes_when_they_are_gone() {
    let mut script = PipelineFixture::leading(10);
    script.pipeline.on_region(
        Region { id: 7, end: user_key(b"m"), epoch: Some(EPOCH), ..Default::default() },
        &mut script.effects,
    );
    script.work(1, LeaseCommand::Grant { id: 7, ttl: 10 }.into());
    script.work(2, LeaseCommand::Register { id: 7, range: user_range("m", "t") }.into());
    script.go_on(10);
    assert_eq!(script.answer(2), region_response::Result::RegisterLease(RegisterLeaseResponse { found: true }));
    script.work(3, LeaseCommand::Register { id: 7, range: user_range("n", "o") }.into());
    assert!(script.asks_nothing() && !script.effects.iter().any(|e| matches!(e, Effect::Propose { .. })));
    script.effects.clear();

    script.work(4, LeaseCommand::Revoke(7).into());
    script.go_on(10);
    let elsewhere = vec![LeaseRange { start: user_key(b"m"), end: user_key(b"t") }];
    assert!(
        script.effects.iter().any(|e| matches!(e, Effect::RevokeLease { lease: 7, ranges } if *ranges == elsewhere))
    );
    assert_eq!(script.answered(4), None, "its keys are still there");
    script.work(5, LeaseCommand::Register { id: 7, range: user_range("t", "u") }.into());
    script.work(6, LeaseCommand::Revoke(7).into());
    assert_eq!(script.pipeline.renew_lease(7), RenewOutcome::Wait);

    script.work(7, LeaseCommand::Remove(7, 44).into());
    script.go_on(10);
    assert_eq!(script.answer(4), region_response::Result::RevokeLease(RevokeLeaseResponse { revision: 44 }));
    assert_eq!(script.answer(5), region_response::Result::RegisterLease(RegisterLeaseResponse { found: false }));
    assert_eq!(error_of(&script.answer(6)), error::LEASE_NOT_FOUND.message);
}

#[test]
fn a_revocation_that_fails_is_tried_again_and_its_slot_is_free() {
    let mut script = PipelineFixture::leading(10);
    let row = StoredLease { ttl: 10, revoking: true, ..Default::default() };
    script.pipeline.on_follower(Term(6), None, &mut script.effects);
    let rows = (0..500).map(|id| (id, row.clone())).collect();
    script.pipeline.on_leader(Term(7), Vec::new(), rows, &mut script.effects);
    let revoked = |script: &mut PipelineFixture| {
        let effects = std::mem::take(&mut script.effects);
        let lease = |effect: &Effect<u32, u32>| {
            if let Effect::RevokeLease { lease, .. } = effect { Some(*lease) } else { None }
        };
        effects.iter().filter_map(lease).collect::<Vec<_>>()
    };
    let first = revoked(&mut script);
    assert_eq!(first.len(), EXPIRING_MAX, "not all at once");
    script.pipeline.set_time(SECOND / 2);
    script.pipeline.on_revocation_failed(first[0]);
    script.tick_at(SECOND);
    let again = revoked(&mut script);
    assert!(again.len() < first.len() && !again.iter().any(|lease| first.contains(lease)), "{again:?}");
    script.pipeline.on_lease_keys_deleted(again[0], 44, &mut script.effects);
    assert_eq!(revoked(&mut script).len(), 1, "another one takes its place");
}

#[test]
fn what_nobody_waits_for_any_more_is_forgotten() {
    let mut script = PipelineFixture::leading(10);
    let row = StoredLease { ttl: 10, revoking: true, ..Default::default() };
    script.pipeline.on_follower(Term(6), None, &mut script.effects);
    script.pipeline.on_leader(Term(7), Vec::new(), vec![(7, row)], &mut script.effects);
    // All of these wait until a lease is gone, or for an answer about one.
    (1..=10).for_each(|id| script.work(id, LeaseCommand::Revoke(7).into()));
    (11..=20).for_each(|id| script.submit(id, put("a", 8)));
    assert_eq!(script.pipeline.depth().0, 20);
    script.pipeline.drop_cancelled(|asker| *asker != 3 && *asker != 12, |_| true);
    assert_eq!(script.pipeline.depth().0, 2);
    script.pipeline.on_lease_keys_deleted(7, 44, &mut script.effects);
    script.pump();
    script.go_on(10);
    assert_eq!(error_of(&script.answer(3)), error::LEASE_NOT_FOUND.message);
    // The first answer is for requests that had arrived before the question was asked. Their clients are gone.
    script.tell(8, RegisterOutcome::Missing);
    script.tell(8, RegisterOutcome::Missing);
    script.go_on(10);
    assert_eq!(error_of(&script.answer(12)), error::LEASE_NOT_FOUND.message);
    assert!((1..=20).all(|id| script.answered(id).is_none()), "nobody else is answered");
}

#[test]
fn the_next_leader_goes_on_with_a_revocation() {
    let mut script = PipelineFixture::leading(10);
    let row = StoredLease { ttl: 10, revoking: true, ..Default::default() };
    let alive = StoredLease { ttl: 10, ..Default::default() };
    script.pipeline.on_follower(Term(6), None, &mut script.effects);
    script.pipeline.set_time(100 * SECOND);
    script.pipeline.on_leader(Term(7), Vec::new(), vec![(7, row), (8, alive)], &mut script.effects);
    assert!(script.effects.iter().any(|e| matches!(e, Effect::RevokeLease { lease: 7, .. })));
    script.tick_at(110 * SECOND + extension_ms() - 1);
    assert!(script.asks_nothing());
    script.tick_at(110 * SECOND + extension_ms());
    script.go_on(10);
    assert_eq!(script.pipeline.renew_lease(8), RenewOutcome::Gone);
}

#[test]
fn an_answer_to_a_question_of_a_former_term_does_not_count() {
    let mut script = PipelineFixture::leading(10);
    script.submit(1, put("a", 8));
    script.asks_for(8);
    let former = script.question;
    script.pipeline.on_follower(Term(6), None, &mut script.effects);
    script.pipeline.on_leader(Term(7), Vec::new(), Vec::new(), &mut script.effects);
    script.work(2, first_page(8, true));
    script.submit(3, put("b", 8));
    script.asks_for(8);
    script.pipeline.on_lease_registered(8, former, RegisterOutcome::Found, &mut script.effects);
    script.pump();
    script.tell(8, RegisterOutcome::Missing);
    script.go_on(10);
    assert_eq!(error_of(&script.answer(3)), error::LEASE_NOT_FOUND.message);
}

#[test]
fn a_lost_term_refuses_everybody_who_waits() {
    let mut script = PipelineFixture::with_lease();
    script.submit(2, put("a", 8));
    script.pipeline.set_time(10 * SECOND);
    script.pipeline.wait_lease(7, 70, &mut script.effects);
    script.pipeline.on_follower(Term(6), None, &mut script.effects);
    assert!(matches!(script.answer(2), region_response::Result::Refusal(_)));
    assert!(script.effects.iter().any(|e| matches!(e, Effect::Wake { reader: 70, woken: WakeReason::Lost })));
}

#[test]
fn a_lock_names_leases_that_are_attached_and_keeps_them_open() {
    let mut script = PipelineFixture::leading(10);
    let lock = |wait| {
        Command::Lock(LockRequest {
            txn: Some(TxnId { high: 1, low: 2 }),
            primary: Bytes::from_static(b"\x01elsewhere"),
            ranges: vec![LockRange { start: user_key(b"a"), end: user_key(b"b"), exclusive: true }],
            wait,
            attaches: vec![8],
            ..Default::default()
        })
    };
    script.work(1, lock(true));
    match script.answer(1) {
        region_response::Result::Lock(response) => assert_eq!((response.unattached, response.token), (vec![8], None)),
        other => panic!("{other:?}"),
    }
    script.work(2, LeaseCommand::Attach(8).into());
    script.tell(8, RegisterOutcome::Found);
    assert!(matches!(script.answer(2), region_response::Result::AttachLease(response) if response.found));
    script.work(3, lock(true));
    script.go_on(10);
    assert!(matches!(script.answer(3), region_response::Result::Lock(response) if response.token.is_some()));

    script.work(4, first_page(8, true));
    assert_eq!(script.answered(4), None, "the transaction may still attach it");
    script.work(6, Command::Release(TxnId { high: 1, low: 2 }));
    script.go_on(10);
    assert!(matches!(script.answer(4), region_response::Result::AttachedKeys(_)));
    script.effects.clear();
    script.work(7, lock(true));
    assert!(matches!(script.answer(7), region_response::Result::Lock(response) if response.unattached == [8]));
}

/// A mark that is not applied may be lost with the term, and then the lease lives on.
#[test]
fn a_revocation_is_certain_to_continue_only_if_its_mark_is_applied() {
    for is_applied in [false, true] {
        let mut script = PipelineFixture::with_spread_lease();
        script.work(3, LeaseCommand::Revoke(7).into());
        if is_applied {
            script.go_on(10);
        }
        script.pipeline.on_follower(Term(6), None, &mut script.effects);
        assert_eq!(script.answer(3) == region_response::Result::Refusal(revocation_continues()), is_applied);
    }
}
