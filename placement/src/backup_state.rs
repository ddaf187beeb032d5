//! What backups and restores keep in placement: holds on history, like TiKV's GC safepoint, and the checkpoint of a restore. Pure.
//!
//! It is stored among the names of paused schedulers, like the planner's notes, so that members of every version replicate it.
//!
//! A hold belongs to the running calls that read a revision, or to a backup destination. The latter is like a replication slot: it stays
//! at the last saved revision between two backups.
//!
//! Holds expire by the leader's wall clock. A wrong clock can fail a backup but not corrupt it: every page carries its store's floor.

pub mod checkpoint;

use std::time::Duration;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use braid_proto::alarm::UNFINISHED_RESTORE;
use braid_proto::frozen_text::BACKUP_STATE_PREFIX;
use braid_proto::pb::destination_hold_request::Change as HoldChange;
use braid_proto::pb::{
    DestinationHold, DestinationHoldRequest, HeldRevisions, HistoryHold, HoldHistoryRequest, SetScheduling, Standby,
    StoredBackupState,
};
use prost::Message as _;

use crate::state::{PlacementState, SchedulingRecord};

/// How long a hold counts as in use after a renewal. Proxies renew it several times meanwhile.
const ACTIVE: Duration = Duration::from_secs(60);
/// How long the hold of a full backup by a command of 0.5.0 lasts.
const RESUMABLE: Duration = Duration::from_secs(90 * 60);
/// A destination's hold is renewed for this long without a backup, or for its TTL. Otherwise a failing job would hold history for ever.
const OUTAGE_MAX: Duration = Duration::from_secs(24 * 60 * 60);
/// Beyond this many holds, the one that expires first is dropped.
const HOLDS_MAX: usize = 64;
/// A standby that lags by more has a backlog.
const STANDBY_LAG_USUAL: Duration = Duration::from_secs(20);

fn names(scheduling: &SchedulingRecord) -> impl Iterator<Item = &String> {
    scheduling.paused.iter().filter(|name| name.starts_with(BACKUP_STATE_PREFIX))
}

pub fn load(scheduling: &SchedulingRecord) -> StoredBackupState {
    let decode =
        |name: &String| StoredBackupState::decode(&STANDARD.decode(&name[BACKUP_STATE_PREFIX.len()..]).ok()?[..]).ok();
    names(scheduling).find_map(decode).unwrap_or_default()
}

/// The command that stores `state`; `None` if it is stored.
pub fn save(scheduling: &SchedulingRecord, state: &StoredBackupState) -> Option<SetScheduling> {
    (*state != load(scheduling)).then(|| SetScheduling {
        pause: vec![format!("{BACKUP_STATE_PREFIX}{}", STANDARD.encode(state.encode_to_vec()))],
        resume: names(scheduling).cloned().collect(),
        ..SetScheduling::default()
    })
}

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
    let ttl = match &hold.destination {
        Some(destination) => Duration::from_millis(destination.ttl_ms),
        None if hold.resumable => RESUMABLE,
        None => ACTIVE,
    };
    ttl.saturating_sub(age(hold, now_ms))
}

/// A released hold stays until its last renewal expires, because another backup may use the same revision.
pub fn hold(holds: &mut Vec<HistoryHold>, request: HoldHistoryRequest, now_ms: u64) {
    let HoldHistoryRequest { revision, resumable, release } = request;
    holds.retain(|hold| !time_left(hold, now_ms).is_zero());
    match holds.iter_mut().find(|hold| hold.revision == revision && hold.destination.is_none()) {
        Some(hold) if release => hold.resumable = false,
        Some(hold) => (hold.renewed_ms, hold.resumable) = (now_ms, hold.resumable || resumable),
        None if release => {}
        None => holds.push(HistoryHold { revision, renewed_ms: now_ms, resumable, destination: None }),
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
    holds.push(HistoryHold { revision, renewed_ms: now_ms, resumable: true, destination });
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
    let is_unfinished = state.member_list().alarms.contains(&UNFINISHED_RESTORE);
    is_unfinished.then(|| load(state.scheduling()).restore?.standby).flatten()
}

/// Whether a check of the restored keys has failed, or a recovery may have lost some. A standby cannot be promoted then.
pub fn keys_differ(state: &PlacementState) -> bool {
    load(state.scheduling()).restore.is_some_and(|checkpoint| checkpoint.keys_differ)
}

/// How far a standby lags behind its backups; `None` until it has caught up for the first time.
pub fn standby_lag(standby: &Standby, now_ms: u64) -> Option<Duration> {
    (standby.synced_ms > 0).then(|| Duration::from_millis(now_ms.saturating_sub(standby.synced_ms)))
}

/// Whether a restore loads at full speed and in key order, which makes sizes and loads misleading. A standby does so only while it lags.
pub fn is_loading(state: &PlacementState, now_ms: u64) -> bool {
    state.member_list().alarms.contains(&UNFINISHED_RESTORE)
        && !standby(state).is_some_and(|standby| keeps_up(&standby, now_ms))
}

fn keeps_up(standby: &Standby, now_ms: u64) -> bool {
    standby_lag(standby, now_ms).is_some_and(|lag| lag <= STANDBY_LAG_USUAL)
}

/// See [`braid_proto::pb::DestinationHoldResponse::history_id`]. Each recovery of regions gives them a higher epoch than any before.
pub fn history_id(state: &PlacementState, generation: u64) -> String {
    let recovered = state.recovery().epoch.unwrap_or_default().version;
    format!("{generation}.{recovered}.{}", load(state.scheduling()).fills)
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
        for (revision, resumable) in [(7, true), (5, false), (7, false)] {
            hold(&mut holds, HoldHistoryRequest { revision, resumable, release: false }, 100 * MINUTE);
        }
        assert_eq!(held(&holds, 100 * MINUTE), (Some(5), None));
        assert_eq!(held(&holds, 189 * MINUTE), (None, Some(7)));
        assert_eq!(held(&holds, 190 * MINUTE), (None, None));
        assert_eq!(held(&holds, 0), (None, None), "the previous leader's clock was ahead");
    }

    #[test]
    fn released_hold_lasts_until_another_user_renews_it() {
        let mut holds = Vec::new();
        hold(&mut holds, HoldHistoryRequest { revision: 7, resumable: true, release: false }, 0);
        hold(&mut holds, HoldHistoryRequest { revision: 7, resumable: false, release: true }, 1);
        assert_eq!([MINUTE - 1, MINUTE].map(|now| held(&holds, now)), [(Some(7), None), (None, None)]);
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
        hold(&mut holds, HoldHistoryRequest { revision: 5, resumable: false, release: true }, 0);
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
