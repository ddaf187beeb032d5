//! What backups and restores keep in placement: holds on history, like TiKV's GC safepoint, and the checkpoint of a restore. Pure.
//!
//! A hold belongs to the running calls that read a revision, or to a backup destination. The latter is like a replication slot: it stays
//! at the last saved revision between two backups.
//!
//! Holds expire by the leader's wall clock. A wrong clock can fail a backup but not corrupt it: every page carries its store's floor.

pub mod checkpoint;

use std::time::Duration;

use braid_proto::pb::destination_hold_request::Change as HoldChange;
use braid_proto::pb::{DestinationHold, DestinationHoldRequest, HeldRevisions, HistoryHold, Standby};

use crate::state::PlacementState;

/// How long a hold counts as in use after a renewal. Proxies renew it several times meanwhile.
const ACTIVE: Duration = Duration::from_secs(60);
/// A destination's hold is renewed for this long without a backup, or for its TTL. Otherwise a failing job would hold history for ever.
const OUTAGE_MAX: Duration = Duration::from_secs(24 * 60 * 60);
/// Beyond this many holds, the one that expires first is dropped.
const HOLDS_MAX: usize = 64;
/// A standby that lags by more has a backlog.
const STANDBY_LAG_USUAL: Duration = Duration::from_secs(20);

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
    holds.retain(|hold| !time_left(hold, now_ms).is_zero());
    match holds.iter_mut().find(|hold| hold.revision == revision && hold.destination.is_none()) {
        Some(hold) => hold.renewed_ms = now_ms,
        None => holds.push(HistoryHold { revision, renewed_ms: now_ms, destination: None }),
    }
    limit(holds, now_ms);
}

/// A destination has at most one hold, which all its commands share. None of them shortens it.
pub fn hold_for_destination(holds: &mut Vec<HistoryHold>, request: DestinationHoldRequest, now_ms: u64) {
    let DestinationHoldRequest { destination: name, change: Some(change), ttl_ms } = request else { return };
    holds.retain(|hold| !time_left(hold, now_ms).is_zero());
    let at = holds.iter().position(|hold| hold.destination.as_ref().is_some_and(|held| held.name == name));
    let old = at.map(|at| holds.remove(at)).unwrap_or_default();
    let left_ms = at.map_or(0, |_| time_left(&old, now_ms).as_millis() as u64);
    let DestinationHold { set_ms, is_lasting, .. } = old.destination.clone().unwrap_or_default();
    let may_renew = at.is_some() && now_ms.abs_diff(set_ms) < ttl_ms.max(OUTAGE_MAX.as_millis() as u64);
    let (revision, set_ms, is_lasting) = match change {
        HoldChange::Saved(revision) if is_lasting || ttl_ms > 0 => (revision, now_ms, true),
        HoldChange::Saved(_) | HoldChange::Forget(_) => return,
        // If the full backup fails, the chain before it still needs a lasting hold.
        HoldChange::Begin(revision) if !is_lasting && revision != old.revision => (revision, now_ms, false),
        HoldChange::Begin(_) | HoldChange::Renew(_) if may_renew => (old.revision, set_ms, is_lasting),
        HoldChange::Begin(_) | HoldChange::Renew(_) => {
            if let Some(at) = at {
                holds.insert(at, old);
            }
            return;
        }
    };
    let destination = Some(DestinationHold { name, ttl_ms: ttl_ms.max(left_ms), set_ms, is_lasting });
    holds.push(HistoryHold { revision, renewed_ms: now_ms, destination });
    limit(holds, now_ms);
}

fn limit(holds: &mut Vec<HistoryHold>, now_ms: u64) {
    holds.sort_by_key(|hold| std::cmp::Reverse((is_active(hold, now_ms), time_left(hold, now_ms))));
    holds.truncate(HOLDS_MAX);
}

/// What stores are told.
pub fn held_revisions(holds: &[HistoryHold], now_ms: u64) -> HeldRevisions {
    let oldest = |active: bool| {
        let counts = |hold: &&HistoryHold| is_active(hold, now_ms) == active && !time_left(hold, now_ms).is_zero();
        holds.iter().filter(counts).map(|hold| hold.revision).min()
    };
    HeldRevisions { active: oldest(true), interrupted: oldest(false) }
}

/// The state of this cluster as a standby; `None` if it is not one, or was promoted.
pub fn standby(state: &PlacementState) -> Option<Standby> {
    state.restore().checkpoint.as_ref().filter(|_| state.closed_by().restore)?.standby
}

/// Whether a check of the restored keys has failed, or a recovery may have lost some. A standby cannot be promoted then.
pub fn keys_differ(state: &PlacementState) -> bool {
    state.restore().checkpoint.as_ref().is_some_and(|checkpoint| checkpoint.keys_differ)
}

/// How far a standby lags behind its backups; `None` until it has caught up for the first time.
pub fn standby_lag(standby: &Standby, now_ms: u64) -> Option<Duration> {
    (standby.synced_ms > 0).then(|| Duration::from_millis(now_ms.saturating_sub(standby.synced_ms)))
}

/// Whether a restore loads at full speed and in key order, which makes sizes and loads misleading. A standby does so only while it lags.
pub fn is_loading(state: &PlacementState, now_ms: u64) -> bool {
    state.closed_by().restore && !standby(state).is_some_and(|standby| keeps_up(&standby, now_ms))
}

fn keeps_up(standby: &Standby, now_ms: u64) -> bool {
    standby_lag(standby, now_ms).is_some_and(|lag| lag <= STANDBY_LAG_USUAL)
}

/// See [`braid_proto::pb::DestinationHoldResponse::history_id`]. Each recovery of regions gives them a higher epoch than any before.
pub fn history_id(state: &PlacementState, generation: u64) -> String {
    let recovered = state.recovery().epoch.unwrap_or_default().version;
    format!("{generation}.{recovered}.{}", state.restore().fills)
}

#[cfg(test)]
mod tests {
    use super::*;

    const MINUTE: u64 = 60_000;

    fn held(holds: &[HistoryHold], now_ms: u64) -> (Option<i64>, Option<i64>) {
        let held = held_revisions(holds, now_ms);
        (held.active, held.interrupted)
    }

    #[test]
    fn standby_with_a_backlog_does_not_keep_up() {
        let at = |synced_ms| keeps_up(&Standby { synced_ms, ..Standby::default() }, 10 * MINUTE);
        assert_eq!([0, 9 * MINUTE, 10 * MINUTE - 7_000].map(at), [false, false, true]);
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
            DestinationHoldRequest { destination, change: Some(change), ttl_ms },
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
        use braid_proto::pb::placement_command::Op;
        use braid_proto::pb::{Recovery, RegionEpoch};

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
    fn failing_job_keeps_its_hold_for_a_day() {
        let mut holds = Vec::new();
        change(&mut holds, HoldChange::Saved(5), 120, 0);
        for hour in 1..30 {
            change(&mut holds, HoldChange::Renew(true), 120, hour * 60);
            assert_eq!(held(&holds, hour * 60 * MINUTE).1, (hour < 25).then_some(5), "hour {hour}");
        }
    }
}
