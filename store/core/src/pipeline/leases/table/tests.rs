//! Expiry, renewal and cancelled changes, on the table alone.

use super::retries::RETRIES_MAX;
use super::*;

const SECOND: u64 = 1_000;
const NOBODY: [i64; 0] = [];

fn row(ttl: i64) -> StoredLease {
    StoredLease { ttl, ..StoredLease::default() }
}

/// The table of a leadership that begins at `now`.
fn loaded(rows: Vec<(i64, StoredLease)>, now: u64) -> LeaseTable {
    let mut table = LeaseTable::default();
    table.absorb(rows, now);
    table
}

/// A table with lease `id`, which has `ttl` seconds and was granted by item 1, applied at `now`.
fn granted(id: i64, ttl: i64, now: u64) -> LeaseTable {
    let mut table = LeaseTable::default();
    table.set(1, id, Some(row(ttl)), LeaseTransition::Granted);
    assert_eq!(table.applied(1, now), [(id, LeaseTransition::Granted)]);
    table
}

#[test]
fn a_lease_ends_when_its_time_is_over_and_no_moment_earlier() {
    let mut table = granted(7, 5, 1_000);
    assert_eq!(table.take_due(1_000 + 5 * SECOND - 1), NOBODY);
    assert_eq!(table.take_due(1_000 + 5 * SECOND), [7]);
    assert_eq!(table.take_due(1_000 + 5 * SECOND), NOBODY, "each lease is returned once");
    assert_eq!(table.renew(7, 1_000 + 5 * SECOND), RenewOutcome::Wait);
}

#[test]
fn a_keep_alive_begins_its_time_anew() {
    let mut table = granted(7, 5, 0);
    assert_eq!(table.renew(7, 4 * SECOND), RenewOutcome::Alive(5));
    assert_eq!(table.take_due(9 * SECOND - 1), NOBODY);
    assert_eq!(
        table.renew(7, 9 * SECOND),
        RenewOutcome::Wait,
        "it is too late, although the revocation has not started"
    );
    assert_eq!(table.take_due(9 * SECOND), [7]);
}

#[test]
fn a_grant_that_is_not_applied_promises_nothing_and_never_ends() {
    let mut table = LeaseTable::default();
    table.set(1, 7, Some(row(2)), LeaseTransition::Granted);
    assert_eq!(table.renew(7, 0), RenewOutcome::Gone);
    assert_eq!(table.take_due(u64::MAX), NOBODY);
    table.truncate(1);
    assert!(table.is_empty());
}

#[test]
fn an_end_that_is_taken_back_comes_again() {
    let mut table = granted(7, 5, 0);
    assert_eq!(table.take_due(5 * SECOND), [7]);
    table.set(2, 7, None, LeaseTransition::Gone(None));
    assert_eq!(table.renew(7, 5 * SECOND), RenewOutcome::Wait, "the outcome is not known yet");
    assert_eq!(table.truncate(2), [7]);
    assert_eq!(table.take_due(5 * SECOND), [7]);
    table.set(3, 7, None, LeaseTransition::Gone(None));
    assert_eq!(table.applied(3, 6 * SECOND), [(7, LeaseTransition::Gone(None))]);
    assert_eq!(table.renew(7, 6 * SECOND), RenewOutcome::Gone);
}

#[test]
fn a_revocation_that_is_taken_back_leaves_the_lease_its_time() {
    let mut table = granted(7, 60, 0);
    table.set(2, 7, None, LeaseTransition::Gone(None));
    assert_eq!(table.truncate(2), [7]);
    assert_eq!(table.take_due(60 * SECOND - 1), NOBODY);
    assert_eq!(table.renew(7, 59 * SECOND), RenewOutcome::Alive(60));
}

/// Otherwise the lease would never be checked again, and requests that wait until its keys are gone would wait forever.
#[test]
fn a_lease_whose_time_ran_out_while_it_was_marked_ends_once_that_is_taken_back() {
    for marked in [Some(StoredLease { revoking: true, ..row(5) }), None] {
        let mut table = granted(7, 5, 0);
        let transition = if marked.is_some() { LeaseTransition::Revoking } else { LeaseTransition::Gone(None) };
        table.set(2, 7, marked, transition);
        assert_eq!(table.take_due(6 * SECOND), NOBODY, "it is ending already");
        assert_eq!(table.truncate(2), [7]);
        assert_eq!(table.take_due(6 * SECOND), [7], "{transition:?}");
        assert_eq!(table.take_due(u64::MAX), NOBODY);
    }
}

#[test]
fn the_rest_of_a_lease_is_written_down_also_after_a_revocation_that_was_taken_back() {
    let mut table = granted(7, 3_600, 0);
    table.set(2, 7, Some(StoredLease { revoking: true, ..row(3_600) }), LeaseTransition::Revoking);
    assert!(table.checkpoints(checkpoint_ms()).is_empty());
    table.truncate(2);
    assert_eq!(table.checkpoints(checkpoint_ms()), [7]);
}

/// The grant is applied while the revocation waits for its number. So its client has been told that the lease exists.
#[test]
fn a_lease_that_was_granted_while_its_revocation_was_in_flight_lives_once_that_is_taken_back() {
    for removed in [false, true] {
        let mut table = LeaseTable::default();
        table.set(1, 7, Some(row(5)), LeaseTransition::Granted);
        let marked = StoredLease { revoking: true, ..row(5) };
        table.set(
            2,
            7,
            Some(marked).filter(|_| !removed),
            if removed { LeaseTransition::Gone(None) } else { LeaseTransition::Revoking },
        );
        table.applied(1, 0);
        assert_eq!(table.renew(7, 0), RenewOutcome::Wait);
        table.truncate(2);
        assert_eq!(table.renew(7, SECOND), RenewOutcome::Alive(5), "removed: {removed}");
        assert_eq!(table.take_due(6 * SECOND), [7]);
    }
}

#[test]
fn a_lease_has_one_alarm_however_often_its_end_is_taken_back() {
    let mut table = granted(7, 5, 0);
    for seq in 2..100 {
        table.set(seq, 7, None, LeaseTransition::Gone(None));
        table.truncate(seq);
        assert_eq!(table.renew(7, seq * SECOND), RenewOutcome::Alive(5));
        assert_eq!(table.take_due(seq * SECOND), NOBODY);
    }
    assert_eq!(table.expiry_timers.len(), 1);
}

#[test]
fn alarms_of_leases_that_are_gone_do_not_add_up() {
    let mut table = granted(7, 1 << 30, 0);
    for seq in 1..5_000 {
        let (id, seq) = (100 + seq, 2 * seq as u64);
        table.set(seq, id, Some(row(1 << 30)), LeaseTransition::Granted);
        table.applied(seq, 0);
        table.set(seq + 1, id, None, LeaseTransition::Gone(None));
        table.applied(seq + 1, 0);
    }
    assert!(table.expiry_timers.len() <= TIMERS_MIN + 4, "{} alarms for one lease", table.expiry_timers.len());
    assert_eq!(table.take_due(u64::MAX), [7]);
}

#[test]
fn the_next_leader_knows_of_leases_that_nobody_has_renewed_for_a_third_of_their_time() {
    let mut table = granted(7, 9, 0);
    assert_eq!(table.unrenewed(3 * SECOND - 1), []);
    assert_eq!(table.unrenewed(5 * SECOND), [(7, 4)]);
    // It may lose another third of what it had left then.
    let mut next = loaded(vec![(7, StoredLease { remaining: 4, ..row(9) })], 5 * SECOND);
    assert_eq!(next.unrenewed(8 * SECOND), [(7, 2)]);
    assert_eq!(next.take_due(9 * SECOND + extension_ms()), [7]);
    assert_eq!(next.unrenewed(10 * SECOND), [(7, 1)], "its end is not in the log yet");
    next.set(1, 7, Some(StoredLease { revoking: true, ..row(9) }), LeaseTransition::Revoking);
    assert_eq!(next.unrenewed(10 * SECOND), [], "it is ending");
    table.renew(7, 5 * SECOND);
    assert_eq!(table.unrenewed(6 * SECOND), []);
}

#[test]
fn no_more_ends_are_under_way_at_once_than_allowed() {
    let mut table = LeaseTable::default();
    let many = EXPIRING_MAX as i64 + 10;
    for id in 1..=many {
        table.set(id as u64, id, Some(row(2)), LeaseTransition::Granted);
    }
    table.applied(many as u64, 0);
    let first = table.take_due(2 * SECOND);
    assert_eq!(first.len(), EXPIRING_MAX);
    assert!(table.has_due(2 * SECOND));
    assert_eq!(table.take_due(2 * SECOND), NOBODY);
    let mut seq = many as u64;
    for id in &first {
        seq += 1;
        table.set(seq, *id, None, LeaseTransition::Gone(None));
    }
    assert_eq!(table.take_due(2 * SECOND), NOBODY, "they are evaluated, but not applied");
    table.applied(seq, 2 * SECOND);
    assert_eq!(table.take_due(2 * SECOND).len(), 10);
}

#[test]
fn a_lease_that_is_put_off_makes_room_for_another() {
    let mut table = LeaseTable::default();
    let many = EXPIRING_MAX as i64 + 1;
    for id in 1..=many {
        table.set(id as u64, id, Some(row(2)), LeaseTransition::Granted);
    }
    table.applied(many as u64, 0);
    let due = table.take_due(2 * SECOND);
    assert_eq!(due.len(), EXPIRING_MAX);
    table.postpone(due[0], 2 * SECOND);
    assert_eq!(table.take_due(2 * SECOND).len(), 1);
    assert_eq!(table.take_due(9 * SECOND), NOBODY, "as many as allowed are in progress again");
}

#[test]
fn new_leader_extends_lease_by_election_timeout() {
    let rest = StoredLease { remaining: 10, ..row(100) };
    let mut table = loaded(vec![(1, row(100)), (2, rest)], 5_000);
    assert_eq!(table.take_due(15_000 + extension_ms() - 1), NOBODY);
    assert_eq!(table.take_due(15_000 + extension_ms()), [2]);
    assert_eq!(table.take_due(105_000 + extension_ms() - 1), NOBODY);
    assert_eq!(table.take_due(105_000 + extension_ms()), [1]);
}

#[test]
fn a_revocation_under_way_is_not_taken_up_again() {
    let mut table = loaded(vec![(1, StoredLease { revoking: true, ..row(2) })], 0);
    assert_eq!(table.take_due(u64::MAX), NOBODY);
    assert_eq!(table.renew(1, 0), RenewOutcome::Wait);
}

#[test]
fn lease_checkpoint_is_written_and_cleared_before_renewal() {
    let hour = 3_600;
    let mut table = granted(7, hour, 0);
    assert!(table.checkpoints(checkpoint_ms() - 1).is_empty());
    let now = 2 * checkpoint_ms();
    let rest = hour - (now / 1_000) as i64;
    assert_eq!(table.checkpoints(now), [7]);
    assert_eq!(table.get(7).and_then(|lease| lease.ttl_to_checkpoint(now, checkpoint_ms())), Some(rest));
    table.set(2, 7, Some(StoredLease { remaining: rest, ..row(hour) }), LeaseTransition::Changed);
    table.applied(2, now);
    assert_eq!(table.renew(7, now), RenewOutcome::ClearCheckpoint);
    table.set(3, 7, Some(row(hour)), LeaseTransition::Changed);
    table.applied(3, now);
    assert_eq!(table.renew(7, now), RenewOutcome::Alive(hour));
}

/// The log may be slow, or stopped for a transfer.
#[test]
fn a_lease_that_is_renewed_in_time_does_not_end_while_its_stored_time_is_cleared() {
    let mut table = loaded(vec![(7, StoredLease { remaining: 2, ..row(9) })], 0);
    assert_eq!(table.renew(7, SECOND), RenewOutcome::ClearCheckpoint);
    assert_eq!(table.take_due(10 * SECOND - 1), NOBODY);
    assert_eq!(table.take_due(10 * SECOND), [7]);
}

#[test]
fn leases_that_cannot_go_hold_up_no_others() {
    let (most, others) = (EXPIRING_MAX as i64, 50);
    let mut table = LeaseTable::default();
    let mut seq = 0;
    let mut set = |table: &mut LeaseTable, id: i64, row: StoredLease, transition: LeaseTransition| {
        seq += 1;
        table.set(seq, id, Some(row), transition);
        table.applied(seq, 0);
    };
    (0..most + others).for_each(|id| set(&mut table, id, row(5), LeaseTransition::Granted));
    let first = table.take_due(5 * SECOND);
    assert_eq!((first.len() as i64, table.take_due(5 * SECOND).len()), (most, 0));
    for id in &first {
        set(&mut table, *id, StoredLease { revoking: true, ..row(5) }, LeaseTransition::Revoking);
    }
    // A region with keys of all these leases does not respond.
    first.iter().for_each(|id| table.stall(*id, 5 * SECOND));
    assert_eq!(table.take_due(5 * SECOND).len() as i64, others);

    let retry =
        |table: &mut LeaseTable| std::iter::from_fn(|| table.retry(5 * SECOND)).map(|(id, _)| id).collect::<Vec<_>>();
    let again = retry(&mut table);
    assert_eq!(again, first[..RETRIES_MAX], "only a few at once");
    table.stall(again[0], 5 * SECOND);
    table.stall(again[0], 5 * SECOND);
    assert!(table.unstall(again[1]) && !table.unstall(first[RETRIES_MAX + 9]));
    let next = [&first[RETRIES_MAX..RETRIES_MAX + 2]].concat();
    assert_eq!(retry(&mut table), next, "one in the place of each that has ended");
}

/// Otherwise a revocation that fails at once would be repeated at every tick, for as long as the cause remains.
#[test]
fn a_revocation_that_keeps_failing_is_repeated_after_growing_pauses() {
    let mut table = loaded(vec![(1, StoredLease { revoking: true, ..row(2) })], 0);
    table.stall(1, 0);
    let mut tries = Vec::new();
    for now in (0..20 * SECOND).step_by(500) {
        if table.retry(now).is_some() {
            tries.push(now);
            table.stall(1, now);
        }
    }
    assert_eq!(tries, [0, 1, 3, 7, 12, 17].map(|second| second * SECOND));
}

fn confirm(table: &mut LeaseTable, now: u64) {
    table.set_clock(LeaseClock { confirmed: now, ..table.clock }, now);
}

/// Confirms at each interval from `start` on, until a lease is due. Returns that time.
fn serve_until_due(table: &mut LeaseTable, start: u64) -> u64 {
    let mut ticks = (start..start + 3_600 * SECOND).step_by(CONFIRM_INTERVAL_MS as usize);
    let is_due = |now: &u64| {
        confirm(table, *now);
        !table.take_due(*now).is_empty()
    };
    ticks.find(is_due).expect("the lease ends")
}

#[test]
fn lease_expires_on_time_while_the_cluster_serves() {
    assert_eq!(serve_until_due(&mut granted(7, 5, 0), 0), 5 * SECOND);
}

#[test]
fn outage_does_not_count_against_a_lease() {
    // The outage begins just before the deadline, or lasts about as long as the TTL, or much longer.
    for (start, end, due) in [(4_500, 6_000, 8_000), (1_000, 5_500, 10_500), (1_000, 60_000, 65_000)] {
        let mut table = granted(7, 5, 0);
        confirm(&mut table, start);
        assert_eq!(table.take_due(end), NOBODY);
        assert_eq!(table.unrenewed(end), [], "the next leader must not find a shorter time");
        assert_eq!(serve_until_due(&mut table, end), due);
    }
}

#[test]
fn lease_can_be_renewed_until_its_expiry_is_confirmed() {
    let mut table = granted(7, 5, 0);
    confirm(&mut table, SECOND);
    assert_eq!(table.renew(7, 60 * SECOND), RenewOutcome::Alive(5));
    assert_eq!(serve_until_due(&mut table, 61 * SECOND), 66 * SECOND);
}

#[test]
fn repeated_outages_do_not_keep_a_lease_for_ever() {
    let mut table = granted(7, 5, 0);
    let is_due = |now: &u64| {
        confirm(&mut table, *now);
        !table.take_due(*now).is_empty()
    };
    assert_eq!((0..100).map(|outage| outage * 3 * SECOND).find(is_due), Some(33 * SECOND));
}

#[test]
fn short_outage_does_not_restart_a_long_ttl() {
    let mut table = granted(7, 3_000, 0);
    confirm(&mut table, 2_000 * SECOND);
    assert_eq!(serve_until_due(&mut table, 2_002 * SECOND), 3_004 * SECOND);
}

/// Grants the lease `id` for five seconds as the item `seq`, with the bound `bound`. Returns the record in the log.
fn grant_at(table: &mut LeaseTable, (seq, id): (u64, i64), bound: i64, now: u64) -> StoredLease {
    let mut written = table.set(seq, id, Some(row(5)), LeaseTransition::Granted);
    table.stamp(&mut written, bound);
    table.applied(seq, now);
    written.lease.expect("a record")
}

fn set_ended_below(table: &mut LeaseTable, revision: i64, now: u64) {
    table.set_clock(LeaseClock { ended_below: Some(revision), ..table.clock }, now);
}

#[test]
fn lease_from_before_a_loss_is_not_renewed_and_lasts_one_more_ttl() {
    let mut table = LeaseTable::default();
    set_ended_below(&mut table, 0, 0);
    let old = grant_at(&mut table, (1, 7), 99, 0);
    // The store hears of the loss only after this grant.
    let new = grant_at(&mut table, (2, 8), 100, 2 * SECOND);
    set_ended_below(&mut table, 100, 3 * SECOND);
    assert_eq!([7, 8].map(|id| table.renew(id, 4 * SECOND)), [RenewOutcome::Gone, RenewOutcome::Alive(5)]);
    assert_eq!(table.take_due(8 * SECOND - 1), NOBODY);
    assert_eq!(table.take_due(8 * SECOND), [7]);
    table.set(3, 7, None, LeaseTransition::Gone(None));
    table.applied(3, 8 * SECOND);
    grant_at(&mut table, (4, 7), 101, 8 * SECOND);
    assert_eq!(table.renew(7, 8 * SECOND), RenewOutcome::Alive(5), "the id can be used again");

    let mut next = loaded(vec![(7, StoredLease { remaining: 2, ..old }), (8, new)], 0);
    set_ended_below(&mut next, 100, 0);
    assert_eq!([7, 8].map(|id| next.renew(id, 0)), [RenewOutcome::Gone, RenewOutcome::Alive(5)]);
    assert_eq!(next.take_due(2 * SECOND + extension_ms()), [7], "a new leader does not extend it again");
}

#[test]
fn every_record_of_a_lease_has_the_revision_of_its_grant() {
    for (ended_below, given, stored) in [(Some(0), 0, 40), (None, 0, 0), (Some(0), BEFORE_ANY_LOSS, BEFORE_ANY_LOSS)] {
        let mut table = LeaseTable::default();
        table.set_clock(LeaseClock { ended_below, ..LeaseClock::default() }, 0);
        let record = Some(StoredLease { granted_at: given, ..row(5) });
        // The change is evaluated before the grant has its bound.
        let mut rows = [
            table.set(1, 7, record.clone(), LeaseTransition::Granted),
            table.set(2, 7, record, LeaseTransition::Changed),
        ];
        table.stamp(&mut rows[0], 40);
        table.stamp(&mut rows[1], 50);
        assert_eq!(rows.map(|row| row.lease.expect("a record").granted_at), [stored; 2]);
        table.applied(2, 0);
        assert_eq!(table.renew(7, 0) == RenewOutcome::Gone, given == BEFORE_ANY_LOSS);
    }
}

#[test]
fn memory_follows_grants_ranges_cancellations_and_splits() {
    let with_ranges = |count| Some(StoredLease { ranges: vec![LeaseRange::default(); count], ..row(5) });
    let mut table = loaded((1..=1_000).map(|id| (id, row(5))).collect(), 0);
    assert_eq!(table.bytes(), 1_000 * LEASE_BYTES);
    table.remove_outside(|id| id <= 2);
    assert_eq!(table.bytes(), 2 * LEASE_BYTES);
    assert!(table.leases.capacity() < 10, "the leases that were split off take no room here");
    let change = |table: &mut LeaseTable| {
        table.set(1, 3, with_ranges(1), LeaseTransition::Granted);
        table.set(2, 3, with_ranges(11), LeaseTransition::Changed);
        table.set(3, 1, with_ranges(2), LeaseTransition::Changed);
        table.set(4, 1, None, LeaseTransition::Gone(None));
    };
    change(&mut table);
    assert_eq!(table.bytes(), 3 * LEASE_BYTES + 11 * 64);
    table.truncate(1);
    assert_eq!(table.bytes(), 2 * LEASE_BYTES);
    change(&mut table);
    table.applied(4, 0);
    assert_eq!(table.bytes(), 2 * LEASE_BYTES + 10 * 64);
}
