//! Which steps of transactions share an entry or a commit group, and what is left of a lock that never reached the log.

use super::*;

/// Locks `k` as a proxy does, for a transaction whose primary is "a".
fn early(txn: TxnId, k: &str, deferrable: bool) -> Command {
    let Command::Lock(request) = lock(txn, "a", &[k], false) else { unreachable!() };
    Command::Lock(LockRequest { early: true, deferrable, ..request })
}

fn decision(token: LockToken, value: &str) -> Command {
    let own = share(token, "a", vec![change("a", "new", 0)], vec![0]);
    decide(vec![own, share(ELSEWHERE, "z", vec![change("z", value, 0)], vec![1])])
}

impl PipelineFixture {
    fn in_commit_groups() -> Self {
        let mut script = Self::leading(10);
        script.pipeline.wait_for_commit_group();
        script
    }

    /// The urgent, deferrable and deferred requests that want a commit group.
    fn wants(&self) -> (usize, usize, usize) {
        let held = self.pipeline.waiting_for_group(false);
        (held.urgent, held.deferrable, held.deferred)
    }

    fn begin_commit_group(&mut self, asks: bool) {
        self.pipeline.begin_commit_group(asks);
        self.pump();
        self.pipeline.wait_for_commit_group();
    }

    /// Runs a commit group, which has to write everything as one entry. Returns the number of its lock rows.
    fn one_entry(&mut self) -> usize {
        self.begin_commit_group(self.pipeline.needs_sequencer());
        if !self.asks_nothing() {
            let (batch, _) = self.asked();
            self.numbered(batch, self.heard + 10);
        }
        let entry = self.proposed();
        let rows = RegionEntry::decode(entry.1.clone()).expect("an entry").locks.len();
        self.apply(entry);
        assert_eq!(self.pipeline.depth(), (0, 0));
        rows
    }

    /// A primary that has decided a transaction, which puts `value` in another region.
    fn with_record(value: &str) -> (Self, LockToken) {
        let mut script = Self::in_commit_groups();
        script.work(1, early(M, "a", false));
        let token = script.token_for(1);
        script.work(2, decision(token, value));
        script.one_entry();
        (script, token)
    }

    fn token_for(&mut self, id: u32) -> LockToken {
        self.lock_answer(id).and_then(|response| response.token).expect("locked")
    }
}

#[test]
fn primary_batches_lock_decision_and_cleanup_in_one_entry() {
    for (deferrable, wants) in [(false, (1, 0, 0)), (true, (0, 1, 0))] {
        let mut script = PipelineFixture::in_commit_groups();
        for (revision, rows) in [(21, 1), (31, 2), (41, 2)] {
            script.work(1, early(M, "a", deferrable));
            let token = script.token_for(1);
            assert_eq!(script.wants(), (0, 0, 0));
            script.work(2, decision(token, "new"));
            assert_eq!(script.wants(), wants);
            assert_eq!(script.one_entry(), rows, "the lock has no row of its own");
            assert_eq!(script.rows().iter().map(|row| row.revision).collect::<Vec<_>>(), [revision]);
            script.pipeline.on_share_delivered(token, ELSEWHERE);
        }
    }
}

/// S4.
#[test]
fn a_merge_waits_until_finished_records_are_deleted() {
    let (mut script, token) = PipelineFixture::with_record("new");
    script.pipeline.on_share_delivered(token, ELSEWHERE);
    let barrier = script.pipeline.begin_barrier(BarrierCondition::Empty).expect("no other");
    script.begin_commit_group(true);
    let (batch, _) = script.asked();
    script.pipeline.on_revisions_failed(batch, "no sequencer", &mut script.effects);
    script.pump();
    assert_eq!((script.pipeline.is_drained(barrier), script.wants()), (false, (1, 0, 0)));
    script.one_entry();
    assert!(script.pipeline.is_drained(barrier) && script.rows().is_empty());
}

/// S1, S3.
#[test]
fn a_split_leaves_a_finished_record_to_the_half_with_its_key() {
    let (mut script, token) = PipelineFixture::with_record("new");
    script.pipeline.on_share_delivered(token, ELSEWHERE);
    let barrier = script.pipeline.begin_barrier(BarrierCondition::NoLockAcross(key("a"))).expect("no other");
    script.pipeline.set_time(FINISHED_WAIT_MS);
    script.tick();
    assert!(script.pipeline.is_drained(barrier));
    let left = Region { end: key("a"), ..script.pipeline.region().clone() };
    script.pipeline.on_region(left, &mut script.effects);
    script.pipeline.end_barrier(barrier);
    script.tick();
    assert_eq!(script.wants(), (0, 0, 0));
}

#[test]
fn a_large_finished_record_does_not_wait_for_an_entry() {
    let (mut script, token) = PipelineFixture::with_record(&"v".repeat(100_000));
    script.pipeline.on_share_delivered(token, ELSEWHERE);
    script.one_entry();
    assert!(script.rows().is_empty());
}

#[test]
fn an_unacknowledged_share_is_no_contention_at_the_primary() {
    let (mut script, _) = PipelineFixture::with_record("new");
    let Command::Lock(request) = early(OTHER, "a", false) else { unreachable!() };
    script.work(3, Command::Lock(LockRequest { wait: true, ..request }));
    assert!(script.lock_answer(3).expect("granted from memory").decided.is_empty());
}

#[test]
fn a_participant_answers_from_the_log_and_its_share_joins_the_next_entry() {
    let mut script = PipelineFixture::in_commit_groups();
    script.work(1, early(M, "y", false));
    assert!(script.lock_answer(1).is_none());
    script.one_entry();
    let token = script.token_for(1);
    script.work(2, commit(15, share(token, "y", vec![change("y", "new", 0)], vec![0])));
    assert_eq!(script.wants(), (0, 0, 1));
    assert_eq!(script.pipeline.waiting_for_group(true).deferrable, 1, "watches wait for it");
    script.work(3, early(OTHER, "z", false));
    script.submit(4, put("b", "v"));
    script.one_entry();
    assert_eq!(script.value("y"), Some(("new".to_owned(), 15)));
}

#[test]
fn the_reader_of_a_share_waits_neither_for_company_nor_the_sequencer_nor_the_next_lock() {
    let mut script = PipelineFixture::in_commit_groups();
    script.work(1, early(M, "y", false));
    script.one_entry();
    let token = script.token_for(1);
    script.work(2, commit(15, share(token, "y", vec![change("y", "new", 0)], vec![0])));
    script.pipeline.wait_applied(token.seq + 1, 9, &mut script.effects);
    assert_eq!(script.wants(), (1, 0, 0));
    script.begin_commit_group(true);
    assert!(script.asks_nothing());
    script.settle();
    script.work(3, early(OTHER, "y", false));
    assert_eq!((script.heard, script.blocker("y", 15)), (10, None));
}

#[test]
fn only_deferrable_work_waits_for_the_numbers_of_other_regions() {
    for deferrable in [false, true] {
        let mut script = PipelineFixture::in_commit_groups();
        script.work(1, early(M, "z", deferrable));
        script.begin_commit_group(true);
        assert_eq!(script.asks_nothing(), !deferrable);
    }
}

/// O4.
#[test]
fn primary_does_not_expose_in_flight_writes() {
    let mut script = PipelineFixture::in_commit_groups();
    script.submit(1, put("a", "v"));
    script.work(2, early(M, "a", true));
    assert!(script.lock_answer(2).is_none());
    assert_eq!(script.wants(), (2, 0, 0));
    script.one_entry();
    assert_eq!(script.lock_answer(2).expect("locked").data[0].kvs[0].mod_revision, 21);
}

#[test]
fn an_early_lock_is_written_after_a_tick_or_when_others_wait() {
    let causes: [fn(&mut PipelineFixture); 3] = [
        PipelineFixture::tick,
        |script| _ = script.pipeline.begin_barrier(BarrierCondition::Idle),
        |script| script.submit(2, put("a", "waits")),
    ];
    for (cause, wants) in causes.into_iter().zip([(0, 0, 1), (1, 0, 0), (1, 0, 0)]) {
        let mut script = PipelineFixture::in_commit_groups();
        script.work(1, early(M, "a", true));
        cause(&mut script);
        assert_eq!(script.wants(), wants);
    }
}

/// M3.
#[test]
fn txn_aborts_if_primary_lock_is_never_logged() {
    let losses: [fn(&mut PipelineFixture); 2] = [
        |script| script.pipeline.on_leader(Term(6), Vec::new(), Vec::new(), &mut script.effects),
        |script| {
            script.begin_commit_group(true);
            let (batch, _) = script.asked();
            script.pipeline.on_revisions_failed(batch, "no sequencer", &mut script.effects);
        },
    ];
    for lose in losses {
        let mut script = PipelineFixture::in_commit_groups();
        script.work(1, early(M, "a", false));
        let token = script.token_for(1);
        assert_eq!(script.pipeline.outcome(M), TxnOutcome::Undecided);
        lose(&mut script);
        assert_eq!(script.pipeline.outcome(M), TxnOutcome::Over);
        script.work(2, decision(token, "new"));
        script.begin_commit_group(true);
        script.number(20);
        assert_eq!(script.answers(), ["2 judged Decide(DecideResponse { over: true, revision: 0 })"]);
        assert_eq!((script.value("a"), script.rows().len()), (None, 0));
    }
}

#[test]
fn shares_are_not_deferred_for_a_while_after_a_read_has_waited_for_one() {
    let mut script = PipelineFixture::in_commit_groups();
    for (now, revision, wants) in [(0, 15, (0, 0, 1)), (500, 35, (0, 1, 0)), (5_000, 55, (0, 0, 1))] {
        script.pipeline.set_time(now);
        script.work(1, early(M, "y", false));
        script.one_entry();
        let token = script.token_for(1);
        script.work(2, commit(revision, share(token, "y", vec![change("y", "new", 0)], vec![0])));
        assert_eq!(script.wants(), wants);
        script.pipeline.wait_applied(token.seq + 1, 9, &mut script.effects);
        script.one_entry();
    }
}
