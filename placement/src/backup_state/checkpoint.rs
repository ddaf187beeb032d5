//! How the checkpoint of an unfinished restore changes. Reports may be repeated, arrive in any order, and come from several commands. Pure.

use braid_proto::pb::standby_report::Finding;
use braid_proto::pb::{RestoreCheckpoint, RestoreProgress, StandbyReport, SyncedBackups};

/// A checkpoint has at most this much of a key. A prefix sorts before its key, so it only understates the progress.
const KEY_BYTES_MAX: usize = 1_024;

fn is_current(checkpoint: &RestoreCheckpoint, source: &str, recoveries: u32) -> bool {
    checkpoint.source == source && checkpoint.progress.as_ref().map_or(0, |progress| progress.recoveries) == recoveries
}

/// Adds the progress in `reported` if it is of the same source.
pub fn advance(checkpoint: &mut RestoreCheckpoint, reported: RestoreCheckpoint) {
    let Some(mut new) = reported.progress.filter(|new| is_current(checkpoint, &reported.source, new.recoveries)) else {
        return;
    };
    let progress = checkpoint.progress.get_or_insert_default();
    if progress.is_loaded {
        progress.is_counted |= new.is_counted;
        return;
    }
    // A standby that opened now could get the rest of the later changes while clients use it.
    let has_later_changes = checkpoint.standby.is_some() && progress.sent > new.revision;
    if new.is_loaded && (has_later_changes || checkpoint.keys_differ) {
        return;
    }
    if new.revision > progress.revision || new.revision == progress.revision && progress.keys.is_none() {
        (progress.revision, progress.keys, progress.tail) = (new.revision, new.keys, new.tail);
    }
    new.next_key.truncate(KEY_BYTES_MAX);
    progress.next_key = new.next_key.max(progress.next_key.clone());
    progress.sent = progress.sent.max(new.sent);
    progress.reload = progress.reload.max(new.reload);
    progress.is_loaded = new.is_loaded;
}

/// From now on, a higher revision does not mean that a client has written.
pub fn skip_revisions(checkpoint: &mut RestoreCheckpoint, source: &str) {
    if checkpoint.source == source {
        checkpoint.begun_epoch = 0;
    }
}

pub fn report(checkpoint: &mut RestoreCheckpoint, report: StandbyReport, now_ms: u64) {
    let counts = is_current(checkpoint, &report.source, report.recoveries);
    match (report.finding.filter(|_| counts), &mut checkpoint.standby) {
        (Some(Finding::KeysMatch(is_match)), Some(_)) => checkpoint.keys_differ = !is_match,
        (Some(Finding::Synced(SyncedBackups { revision, backup_time, age_ms })), Some(standby))
            if !checkpoint.keys_differ && revision >= standby.revision =>
        {
            (standby.revision, standby.backup_time) = (revision, backup_time);
            standby.synced_ms = now_ms.saturating_sub(age_ms);
        }
        _ => {}
    }
}

/// Regions may lose what they have acknowledged. So everything is sent again, unless history may be compacted, which rules that out.
pub fn on_recovery(checkpoint: &mut RestoreCheckpoint) {
    let progress = checkpoint.progress.get_or_insert_default();
    progress.recoveries += 1;
    if checkpoint.begun_epoch == 0 || progress.is_loaded {
        checkpoint.keys_differ = true;
    } else {
        let RestoreProgress { sent, reload, recoveries, .. } = *progress;
        *progress = RestoreProgress { sent, reload, recoveries, ..RestoreProgress::default() };
    }
}

#[cfg(test)]
mod tests {
    use braid_proto::pb::Standby;

    use super::*;

    fn at(source: &str, progress: RestoreProgress) -> RestoreCheckpoint {
        let (source, progress) = (source.to_owned(), Some(progress));
        RestoreCheckpoint { source, progress, begun_epoch: 1, ..RestoreCheckpoint::default() }
    }

    fn standby(progress: RestoreProgress) -> RestoreCheckpoint {
        RestoreCheckpoint { standby: Some(Standby::default()), ..at("a", progress) }
    }

    fn revision(revision: i64, sent: i64) -> RestoreProgress {
        RestoreProgress { revision, sent, keys: Some(revision as u64), ..RestoreProgress::default() }
    }

    fn loaded(at: i64) -> RestoreProgress {
        RestoreProgress { is_loaded: true, ..revision(at, at) }
    }

    fn finding(finding: Finding) -> StandbyReport {
        StandbyReport { source: "a".to_owned(), recoveries: 0, finding: Some(finding) }
    }

    #[test]
    fn checkpoint_only_advances_and_only_for_its_source() {
        let key = |key: &'static str| RestoreProgress { next_key: key.into(), ..RestoreProgress::default() };
        let mut checkpoint = at("a", key(""));
        for reported in [at("a", key("m")), at("a", key("c")), at("b", key("z"))] {
            advance(&mut checkpoint, reported);
        }
        assert_eq!(checkpoint, at("a", key("m")));
    }

    #[test]
    fn key_count_belongs_to_its_revision() {
        let mut checkpoint = at("a", revision(5, 9));
        advance(&mut checkpoint, at("a", revision(3, 4)));
        assert_eq!(checkpoint, at("a", revision(5, 9)));
        let uncounted = RestoreProgress { revision: 7, ..RestoreProgress::default() };
        advance(&mut checkpoint, at("a", uncounted));
        assert_eq!(checkpoint, at("a", RestoreProgress { keys: None, ..revision(7, 9) }));
    }

    #[test]
    fn standby_is_promoted_only_with_all_that_was_sent_and_takes_nothing_later() {
        let mut checkpoint = standby(revision(5, 9));
        advance(&mut checkpoint, at("a", loaded(5)));
        assert_eq!(checkpoint, standby(revision(5, 9)));
        advance(&mut checkpoint, at("a", loaded(9)));
        advance(&mut checkpoint, at("a", revision(12, 12)));
        assert_eq!(checkpoint, standby(loaded(9)));
    }

    #[test]
    fn standby_whose_keys_differ_lags_and_is_not_promoted() {
        let synced = Finding::Synced(SyncedBackups { revision: 5, backup_time: 1, age_ms: 10 });
        let mut checkpoint = standby(revision(5, 5));
        for (is_match, synced_ms) in [(false, 0), (true, 90)] {
            report(&mut checkpoint, finding(Finding::KeysMatch(is_match)), 100);
            report(&mut checkpoint, finding(synced), 100);
            advance(&mut checkpoint, at("a", loaded(5)));
            assert_eq!(checkpoint.standby.map(|standby| standby.synced_ms), Some(synced_ms));
            assert_eq!(checkpoint.progress.as_ref().map(|progress| progress.is_loaded), Some(is_match));
        }
    }

    #[test]
    fn recovery_starts_the_load_again_unless_history_may_be_compacted() {
        let mut checkpoint = standby(revision(5, 9));
        on_recovery(&mut checkpoint);
        // From a command that has not heard of it.
        advance(&mut checkpoint, at("a", revision(9, 9)));
        assert_eq!(checkpoint, standby(RestoreProgress { sent: 9, recoveries: 1, ..RestoreProgress::default() }));
        skip_revisions(&mut checkpoint, "a");
        on_recovery(&mut checkpoint);
        report(&mut checkpoint, finding(Finding::KeysMatch(true)), 0);
        assert!(checkpoint.keys_differ);
    }
}
