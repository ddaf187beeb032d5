//! What backups and restores keep in placement: holds on history, like TiKV's GC safepoint, and the checkpoint of a restore. Pure.
//!
//! It is stored among the names of paused schedulers, like the planner's notes, so that members of every version replicate it.
//!
//! Holds expire by the leader's wall clock. A wrong clock can fail a backup but not corrupt it: every page carries its store's floor.

use std::time::Duration;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use braid_proto::alarm::UNFINISHED_RESTORE;
use braid_proto::frozen_text::BACKUP_STATE_PREFIX;
use braid_proto::pb::{
    HeldRevisions, HistoryHold, HoldHistoryRequest, RestoreCheckpoint, SetScheduling, Standby, StoredBackupState,
};
use prost::Message as _;

use crate::state::{PlacementState, SchedulingRecord};

/// How long a hold counts as in use after a renewal. Proxies renew it several times meanwhile.
const ACTIVE: Duration = Duration::from_secs(60);
/// How long an interrupted backup can be resumed: until after the next run of an hourly job.
const RESUMABLE: Duration = Duration::from_secs(90 * 60);
/// Beyond this many holds, the one that expires first is dropped.
const HOLDS_MAX: usize = 64;
/// A checkpoint has at most this much of a key. A prefix sorts before its key, so it only understates the progress.
const KEY_BYTES_MAX: usize = 1_024;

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

pub fn is_active(hold: &HistoryHold, now_ms: u64) -> bool {
    age(hold, now_ms) < ACTIVE
}

/// Zero if it has expired.
pub fn time_left(hold: &HistoryHold, now_ms: u64) -> Duration {
    let ttl = if hold.resumable { RESUMABLE } else { ACTIVE };
    ttl.saturating_sub(age(hold, now_ms))
}

/// A released hold stays until its last renewal expires, because another backup may use the same revision.
pub fn hold(holds: &mut Vec<HistoryHold>, request: HoldHistoryRequest, now_ms: u64) {
    let HoldHistoryRequest { revision, resumable, release } = request;
    holds.retain(|hold| !time_left(hold, now_ms).is_zero());
    match holds.iter_mut().find(|hold| hold.revision == revision) {
        Some(hold) if release => hold.resumable = false,
        Some(hold) => (hold.renewed_ms, hold.resumable) = (now_ms, hold.resumable || resumable),
        None if release => {}
        None => holds.push(HistoryHold { revision, renewed_ms: now_ms, resumable }),
    }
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

/// How far a standby lags behind its backups; `None` until it has caught up for the first time.
pub fn standby_lag(standby: &Standby, now_ms: u64) -> Option<Duration> {
    (standby.synced_ms > 0).then(|| Duration::from_millis(now_ms.saturating_sub(standby.synced_ms)))
}

/// Adds the progress in `reported` if it is of the same source. Reports may arrive in any order.
pub fn advance(checkpoint: &mut RestoreCheckpoint, reported: RestoreCheckpoint) {
    let Some(mut reported) = reported.progress.filter(|_| reported.source == checkpoint.source) else { return };
    reported.next_key.truncate(KEY_BYTES_MAX);
    let progress = checkpoint.progress.get_or_insert_default();
    progress.next_key = reported.next_key.max(progress.next_key.clone());
    progress.revision = progress.revision.max(reported.revision);
    progress.is_loaded |= reported.is_loaded;
}

#[cfg(test)]
mod tests {
    use braid_proto::pb::RestoreProgress;

    use super::*;

    const MINUTE: u64 = 60_000;

    fn held(holds: &[HistoryHold], now_ms: u64) -> (Option<i64>, Option<i64>) {
        let held = held_revisions(holds, now_ms);
        (held.active, held.interrupted)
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

    #[test]
    fn checkpoint_only_advances_and_only_for_its_source() {
        let at = |source: &str, key: &'static str| {
            let progress = Some(RestoreProgress { next_key: key.into(), ..RestoreProgress::default() });
            RestoreCheckpoint { source: source.to_owned(), progress, ..RestoreCheckpoint::default() }
        };
        let mut checkpoint = at("a", "");
        for reported in [at("a", "m"), at("a", "c"), at("b", "z")] {
            advance(&mut checkpoint, reported);
        }
        assert_eq!(checkpoint, at("a", "m"));
    }
}
