//! What backups and restores keep in placement: holds on history, like TiKV's GC safepoint, and the checkpoint of a restore. Pure.
//!
//! A hold belongs to the running calls that read a revision, or to a backup destination. The latter is like a replication slot: it stays
//! at the last saved revision between two backups.
//!
//! The record of a destination also says which further backups are expected ([`expected`]), and stays for that after its hold has expired.
//!
//! Holds expire by the leader's wall clock. A wrong clock can fail a backup but not corrupt it: every page carries its store's floor.

pub mod expected;
pub mod standby;

use std::time::Duration;

use braid_control::pb::destination_hold_request::Change as HoldChange;
use braid_control::pb::{DestinationHold, DestinationHoldRequest, HistoryHold, RestoreCheckpoint};
use braid_proto::pb::HeldRevisions;

use crate::state::PlacementState;

/// How long a hold counts as in use after a renewal. Proxies renew it several times meanwhile.
const ACTIVE: Duration = Duration::from_secs(60);
/// A destination's hold is renewed for this long without a backup, or for its TTL. Otherwise a failing job would hold history for ever.
const OUTAGE_MAX: Duration = Duration::from_secs(24 * 60 * 60);
/// Beyond this many holds, the one that expires first is dropped.
const HOLDS_MAX: usize = 64;

/// A renewal in the future ages too, so that a clock that was far ahead leaves no lasting hold.
fn age(hold: &HistoryHold, now_ms: u64) -> Duration {
    Duration::from_millis(now_ms.abs_diff(hold.renewed_ms))
}

/// Whether a running call reads its revision. Only such a hold stays while space is short.
pub fn is_active(hold: &HistoryHold, now_ms: u64) -> bool {
    hold.destination.is_none() && age(hold, now_ms) < ACTIVE
}

/// Zero if it has expired.
pub fn time_left(hold: &HistoryHold, now_ms: u64) -> Duration {
    let ttl = hold.destination.as_ref().map_or(ACTIVE, |destination| Duration::from_millis(destination.ttl_ms));
    ttl.saturating_sub(age(hold, now_ms))
}

/// Creates or renews the hold of the running calls that read `revision`. It ends only by expiring, because several calls may share it.
pub fn hold(holds: &mut Vec<HistoryHold>, revision: i64, now_ms: u64) {
    remove_expired(holds, now_ms);
    match holds.iter_mut().find(|hold| hold.revision == revision && hold.destination.is_none()) {
        Some(hold) => hold.renewed_ms = now_ms,
        None => holds.push(HistoryHold { revision, renewed_ms: now_ms, destination: None }),
    }
    limit(holds, now_ms);
}

/// Whether `hold` keeps history. One below `floor`, the highest floor of any store, has given way: no backup can continue from it.
pub fn is_effective(hold: &HistoryHold, floor: i64, now_ms: u64) -> bool {
    !time_left(hold, now_ms).is_zero() && (hold.destination.is_none() || hold.revision >= floor - 1)
}

/// Whether a store has dropped the history of a destination's hold before the hold expired.
pub fn has_ended_early(hold: &HistoryHold, floor: i64, now_ms: u64) -> bool {
    !time_left(hold, now_ms).is_zero() && !is_effective(hold, floor, now_ms)
}

fn is_expected(hold: &HistoryHold) -> bool {
    hold.destination.as_ref().is_some_and(|destination| !destination.expected.is_empty())
}

fn is_for(hold: &HistoryHold, name: &str) -> bool {
    hold.destination.as_ref().is_some_and(|destination| destination.name == name)
}

fn remove_expired(holds: &mut Vec<HistoryHold>, now_ms: u64) {
    holds.retain(|hold| is_expected(hold) || !time_left(hold, now_ms).is_zero());
}

/// A destination has at most one record, which all its commands share. None of them shortens its hold.
pub fn hold_for_destination(holds: &mut Vec<HistoryHold>, request: DestinationHoldRequest, floor: i64, now_ms: u64) {
    let DestinationHoldRequest { destination: name, change: Some(change), ttl_ms, alias, .. } = request else { return };
    let name = match &change {
        HoldChange::Report(report) => expected::destination_of(report).to_owned(),
        _ => name,
    };
    remove_expired(holds, now_ms);
    let alias = if alias.is_empty() { name.clone() } else { alias };
    let at = [&name, &alias].into_iter().find_map(|name| holds.iter().position(|hold| is_for(hold, name)));
    let old = at.map(|at| holds.remove(at));
    holds.retain(|hold| !is_for(hold, &alias));
    let mut expected = old.iter().flat_map(|old| &old.destination).flat_map(|old| old.expected.clone()).collect();
    let old = old.filter(|old| is_effective(old, floor, now_ms));
    let mut new = match change {
        HoldChange::Forget(_) => return,
        HoldChange::Report(report) => {
            expected::on_report(&mut expected, &report, now_ms);
            old
        }
        HoldChange::Run(run) => {
            expected::on_run(&mut expected, &run, now_ms);
            old
        }
        change => changed_hold(old, &change, ttl_ms, now_ms),
    }
    .unwrap_or_default();
    let destination = new.destination.get_or_insert_default();
    (destination.name, destination.expected) = (name, expected);
    holds.insert(at.unwrap_or(usize::MAX).min(holds.len()), new);
    remove_expired(holds, now_ms);
    limit(holds, now_ms);
}

/// The hold of a destination after `change`; `None` if it has none.
fn changed_hold(old: Option<HistoryHold>, change: &HoldChange, ttl_ms: u64, now_ms: u64) -> Option<HistoryHold> {
    let (held, left_ms) = old.as_ref().map_or((0, 0), |old| (old.revision, time_left(old, now_ms).as_millis() as u64));
    let destination = old.as_ref().and_then(|old| old.destination.as_ref());
    let (set_ms, is_lasting) = destination.map_or((0, false), |it| (it.set_ms, it.is_lasting));
    let may_renew = old.is_some() && now_ms.abs_diff(set_ms) < ttl_ms.max(OUTAGE_MAX.as_millis() as u64);
    let (revision, set_ms, is_lasting) = match *change {
        HoldChange::Saved(revision) if is_lasting || ttl_ms > 0 => (revision, now_ms, true),
        HoldChange::Saved(_) => return None,
        // If the full backup fails, the chain before it still needs a lasting hold.
        HoldChange::Begin(revision) if !is_lasting && revision != held => (revision, now_ms, false),
        HoldChange::Begin(_) | HoldChange::Renew(_) if may_renew => (held, set_ms, is_lasting),
        _ => return old,
    };
    let destination = DestinationHold { ttl_ms: ttl_ms.max(left_ms), set_ms, is_lasting, ..DestinationHold::default() };
    Some(HistoryHold { revision, renewed_ms: now_ms, destination: Some(destination) })
}

fn limit(holds: &mut Vec<HistoryHold>, now_ms: u64) {
    let last_expected_ms =
        |hold: &HistoryHold| hold.destination.iter().flat_map(|it| &it.expected).map(|it| it.since_ms).max();
    holds.sort_by_key(|hold| {
        std::cmp::Reverse((is_active(hold, now_ms), time_left(hold, now_ms), last_expected_ms(hold)))
    });
    holds.truncate(HOLDS_MAX);
}

/// What a store with the floor `own_floor` is told. A running call may still succeed at other stores, but not at one that has passed it.
pub fn held_revisions(holds: &[HistoryHold], floor: i64, own_floor: i64, now_ms: u64) -> HeldRevisions {
    let oldest = |active: bool| {
        let counts = |hold: &&HistoryHold| is_active(hold, now_ms) == active && is_effective(hold, floor, now_ms);
        holds.iter().filter(counts).map(|hold| hold.revision).filter(|revision| *revision >= own_floor - 1).min()
    };
    HeldRevisions { active: oldest(true), interrupted: oldest(false) }
}

/// The checkpoint of the restore that has closed the cluster.
pub fn unfinished(state: &PlacementState) -> Option<&RestoreCheckpoint> {
    state.restore().checkpoint.as_ref().filter(|_| state.closed_by().restore)
}

pub fn is_migrating(state: &PlacementState) -> bool {
    unfinished(state).is_some_and(|checkpoint| checkpoint.is_migration)
}

/// Whether a restore loads at full speed and in key order, which makes sizes and loads misleading. A standby does so only while it lags.
pub fn is_loading(state: &PlacementState, now_ms: u64) -> bool {
    let keeps_up = unfinished(state).and_then(|it| it.standby).is_some_and(|it| standby::keeps_up(&it, now_ms));
    state.closed_by().restore && !keeps_up && !is_migrating(state)
}

/// See [`braid_control::pb::DestinationHoldResponse::history_id`]. Each recovery of regions gives them a higher epoch than any before.
pub fn history_id(state: &PlacementState, generation: u64) -> String {
    let recovered = state.recovery().epoch.unwrap_or_default().version;
    format!("{generation}.{recovered}.{}", state.restore().fills)
}

#[cfg(test)]
mod tests {
    use super::*;

    const MINUTE: u64 = 60_000;

    fn held(holds: &[HistoryHold], now_ms: u64) -> (Option<i64>, Option<i64>) {
        let held = held_revisions(holds, 0, 0, now_ms);
        (held.active, held.interrupted)
    }

    #[test]
    fn abandoned_holds_expire() {
        let mut holds = Vec::new();
        for (revision, now_ms) in [(7, 100 * MINUTE), (5, 100 * MINUTE), (7, 100 * MINUTE + 10)] {
            hold(&mut holds, revision, now_ms);
        }
        assert_eq!(held(&holds, 100 * MINUTE), (Some(5), None));
        assert_eq!(held(&holds, 101 * MINUTE), (Some(7), None));
        assert_eq!(held(&holds, 102 * MINUTE), (None, None));
        assert_eq!(held(&holds, 0), (None, None), "the previous leader's clock was ahead");
    }

    fn change(holds: &mut Vec<HistoryHold>, change: HoldChange, ttl_minutes: u64, minute: u64) {
        let (destination, ttl_ms) = ("bucket".to_owned(), ttl_minutes * MINUTE);
        hold_for_destination(
            holds,
            DestinationHoldRequest { destination, change: Some(change), ttl_ms, ..Default::default() },
            0,
            minute * MINUTE,
        );
    }

    #[test]
    fn destination_has_one_hold_that_yields_and_that_no_command_shortens() {
        let mut holds = Vec::new();
        change(&mut holds, HoldChange::Saved(5), 120, 0);
        hold(&mut holds, 5, 0);
        change(&mut holds, HoldChange::Begin(8), 90, 10);
        assert_eq!(held(&holds, 10 * MINUTE), (None, Some(5)));
        change(&mut holds, HoldChange::Saved(8), 0, 20);
        assert_eq!([119, 120].map(|minute| held(&holds, minute * MINUTE)), [(None, Some(8)), (None, None)]);
        change(&mut holds, HoldChange::Forget(true), 0, 21);
        change(&mut holds, HoldChange::Renew(true), 120, 21);
        assert_eq!(holds, []);
    }

    #[test]
    fn backup_without_a_successor_leaves_no_hold() {
        let mut holds = Vec::new();
        [7, 9].into_iter().for_each(|revision| change(&mut holds, HoldChange::Begin(revision), 90, 0));
        assert_eq!(held(&holds, 89 * MINUTE), (None, Some(9)));
        change(&mut holds, HoldChange::Saved(9), 0, 1);
        assert_eq!(holds, []);
    }

    #[test]
    fn history_id_changes_with_a_recovery_but_not_with_its_end() {
        use braid_control::pb::Recovery;
        use braid_control::pb::placement_command::Op;
        use braid_proto::pb::RegionEpoch;

        let mut state = PlacementState::default();
        let first = history_id(&state, 1);
        assert_ne!(history_id(&state, 2), first);
        let epoch = Some(RegionEpoch { conf_ver: 9, version: 9 });
        _ = state.apply(Op::Recover(Recovery { epoch, ..Recovery::default() }));
        let recovered = history_id(&state, 1);
        assert_ne!(recovered, first);
        _ = state.apply(Op::Recover(Recovery::default()));
        assert_eq!(history_id(&state, 1), recovered);
    }

    #[test]
    fn hold_that_has_given_way_keeps_no_later_history_and_hides_no_other_hold() {
        let mut holds = Vec::new();
        let mut change = |destination: &str, change, floor| {
            let request = DestinationHoldRequest {
                destination: destination.into(),
                change: Some(change),
                ttl_ms: MINUTE,
                ..Default::default()
            };
            hold_for_destination(&mut holds, request, floor, 0);
            [0, 20, 40].map(|floor| held_revisions(&holds, floor, 0, 0).interrupted)
        };
        change("old", HoldChange::Saved(5), 0);
        assert_eq!(change("new", HoldChange::Saved(30), 0), [Some(5), Some(30), None]);
        assert_eq!(change("old", HoldChange::Begin(25), 20), [Some(25), Some(25), None]);
        [7, 35].into_iter().for_each(|revision| hold(&mut holds, revision, 0));
        assert_eq!([0, 20].map(|own_floor| held_revisions(&holds, 20, own_floor, 0).active), [Some(7), Some(35)]);
    }

    #[test]
    fn backups_are_expected_after_their_hold_has_expired_until_they_are_forgotten() {
        let mut holds = Vec::new();
        let report = braid_proto::pb::FollowingBackup { place: "bucket".to_owned(), ..Default::default() };
        change(&mut holds, HoldChange::Report(report), 0, 1);
        change(&mut holds, HoldChange::Saved(5), 90, 1);
        let month = 30 * 24 * 60;
        hold(&mut holds, 7, month * MINUTE);
        change(&mut holds, HoldChange::Renew(true), 90, month);
        assert_eq!(held(&holds, month * MINUTE), (Some(7), None));
        assert_eq!(expected::late(&holds, month * MINUTE).count(), 1);
        change(&mut holds, HoldChange::Forget(true), 0, month);
        assert_eq!(expected::late(&holds, month * MINUTE).count(), 0);
    }

    #[test]
    fn record_under_the_name_that_the_user_wrote_is_renamed_with_its_hold() {
        let mut holds = Vec::new();
        let renew = DestinationHoldRequest {
            destination: "/srv/bucket".to_owned(),
            alias: "bucket".to_owned(),
            change: Some(HoldChange::Renew(true)),
            ..Default::default()
        };
        // The second time, both names have a record.
        for revision in [5, 9] {
            change(&mut holds, HoldChange::Saved(revision), 120, 0);
            hold_for_destination(&mut holds, renew.clone(), 0, MINUTE);
            assert!(matches!(&holds[..], [hold] if is_for(hold, "/srv/bucket") && hold.revision == 5), "{holds:?}");
        }
    }

    #[test]
    fn failing_job_keeps_its_hold_for_a_day() {
        let mut holds = Vec::new();
        change(&mut holds, HoldChange::Saved(5), 120, 0);
        for hour in 1..30 {
            change(&mut holds, HoldChange::Renew(true), 120, hour * 60);
            assert_eq!(held(&holds, hour * 60 * MINUTE).1, (hour < 25).then_some(5), "hour {hour}");
        }
    }
}
