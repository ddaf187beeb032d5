//! How the checkpoint of an unfinished restore changes. Reports may be repeated, arrive in any order, and come from several commands. Pure.

use braid_control::pb::standby_report::Finding;
use braid_control::pb::{MetadataContent, RestoreCheckpoint, RestoreProgress, StandbyMetadata, StandbyReport};

/// A checkpoint has at most this much of a key. A prefix sorts before its key, so it only understates the progress.
const KEY_BYTES_MAX: usize = 1_024;
/// A longer problem is cut off.
const PROBLEM_CHARS_MAX: usize = 1_024;

/// Whether it is a standby whose source is not known yet. It has loaded nothing, so any restore may replace it.
pub fn is_unbound(checkpoint: &RestoreCheckpoint) -> bool {
    checkpoint.standby.is_some_and(|standby| standby.source_cluster == 0)
}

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
    if new.is_loaded && (has_later_changes || checkpoint.keys_differ && !reported.keys_differ) {
        return;
    }
    if new.revision > progress.revision || new.next_key > progress.next_key || new.sent > progress.sent {
        checkpoint.problem.clear();
    }
    if new.revision >= progress.revision && !new.history_id.is_empty() {
        progress.history_id = new.history_id;
    }
    if new.revision >= progress.revision && !new.marks.is_empty() {
        progress.marks = new.marks;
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

/// Adds the progress in `reported`, and its metadata if that belongs to the resulting revision. Returns the content to store with it.
pub fn advance_with_metadata(
    checkpoint: &mut RestoreCheckpoint,
    mut reported: RestoreCheckpoint,
) -> Option<MetadataContent> {
    let recoveries = reported.progress.as_ref().map_or(0, |progress| progress.recoveries);
    let was_loaded = checkpoint.progress.as_ref().is_some_and(|progress| progress.is_loaded);
    let new = reported.metadata.take().filter(|_| !was_loaded && is_current(checkpoint, &reported.source, recoveries));
    if checkpoint.standby.is_some() && checkpoint.secret_digest.is_empty() && checkpoint.source == reported.source {
        checkpoint.secret_digest = reported.secret_digest.to_vec().into();
    }
    advance(checkpoint, reported);
    let StandbyMetadata { revision, time, digest, content } = new?;
    let stored = checkpoint.metadata.as_ref();
    let is_newest = stored.is_none_or(|stored| (stored.revision, stored.time) <= (revision, time));
    let is_stored = stored.is_some_and(|stored| stored.digest == digest);
    if checkpoint.progress.as_ref()?.revision != revision || !is_newest || !is_stored && content.is_none() {
        return None;
    }
    // A copy, because a slice would keep the whole request in memory.
    checkpoint.metadata = Some(StandbyMetadata { revision, time, digest: digest.to_vec().into(), content: None });
    content.filter(|_| !is_stored)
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
        (Some(Finding::LacksBackup(problem)), Some(_)) => {
            (checkpoint.problem, checkpoint.lacks_backup) = (problem.chars().take(PROBLEM_CHARS_MAX).collect(), true);
        }
        (Some(Finding::Problem(problem)), Some(_)) => {
            checkpoint.problem = problem.chars().take(PROBLEM_CHARS_MAX).collect();
        }
        (Some(Finding::Synced(synced)), Some(standby))
            if !checkpoint.keys_differ && synced.revision >= standby.revision =>
        {
            (standby.revision, standby.backup_time) = (synced.revision, synced.backup_time);
            standby.synced_ms = now_ms.saturating_sub(synced.age_ms);
            (standby.next_within_ms, standby.is_scheduled) = (synced.next_within_ms, synced.is_scheduled);
            // If the source's clock is ahead, the point still begins to age now.
            if std::mem::replace(&mut standby.reported_point, synced.recovery_point) != synced.recovery_point {
                standby.recovery_point = synced.recovery_point.clamp(0, (now_ms / 1_000) as i64);
            }
            checkpoint.problem.clear();
            checkpoint.lacks_backup = false;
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
        let RestoreProgress { sent, reload, recoveries, history_id, marks, .. } = std::mem::take(progress);
        *progress = RestoreProgress { sent, reload, recoveries, history_id, marks, ..RestoreProgress::default() };
        // It belongs to a later revision than the one that is loaded first.
        checkpoint.metadata = None;
    }
}

#[cfg(test)]
mod tests {
    use braid_control::pb::{RestorePart, Standby, SyncedBackups};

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
    fn standby_lacks_a_backup_until_it_has_caught_up_whatever_fails_next() {
        let mut checkpoint = standby(RestoreProgress::default());
        report(&mut checkpoint, finding(Finding::LacksBackup("damaged".to_owned())), 0);
        report(&mut checkpoint, finding(Finding::Problem("the bucket is gone".to_owned())), 0);
        assert!(checkpoint.lacks_backup);
        report(&mut checkpoint, finding(Finding::Synced(SyncedBackups::default())), 0);
        assert!(!checkpoint.lacks_backup);
    }

    #[test]
    fn standby_whose_keys_differ_lags_and_is_not_promoted() {
        let synced = Finding::Synced(SyncedBackups { revision: 5, backup_time: 1, age_ms: 10, ..Default::default() });
        let mut checkpoint = standby(revision(5, 5));
        for (is_match, synced_ms) in [(false, 0), (true, 90)] {
            report(&mut checkpoint, finding(Finding::KeysMatch(is_match)), 100);
            report(&mut checkpoint, finding(synced.clone()), 100);
            advance(&mut checkpoint, at("a", loaded(5)));
            assert_eq!(checkpoint.standby.map(|standby| standby.synced_ms), Some(synced_ms));
            assert_eq!(checkpoint.progress.as_ref().map(|progress| progress.is_loaded), Some(is_match));
        }
    }

    #[test]
    fn standby_whose_keys_differ_is_promoted_with_consent_but_only_with_all_that_was_sent() {
        let differing = |checkpoint| RestoreCheckpoint { keys_differ: true, ..checkpoint };
        for (sent, expected) in [(9, revision(5, 9)), (5, loaded(5))] {
            let mut checkpoint = differing(standby(revision(5, sent)));
            advance(&mut checkpoint, differing(at("a", loaded(5))));
            assert_eq!(checkpoint, differing(standby(expected)));
        }
    }

    #[test]
    fn metadata_is_stored_only_with_its_revision_and_never_replaced_by_older() {
        let mut checkpoint = standby(revision(5, 9));
        let mut send = |progress, (revision, time, digest): (i64, i64, &'static str), has_content: bool| {
            let content =
                has_content.then(|| MetadataContent { part: Some(RestorePart::default()), ..Default::default() });
            let metadata = Some(StandbyMetadata { revision, time, digest: digest.into(), content });
            let content = advance_with_metadata(&mut checkpoint, RestoreCheckpoint { metadata, ..at("a", progress) });
            (content.is_some(), checkpoint.metadata.as_ref().map(|stored| (stored.revision, stored.time)))
        };
        assert_eq!(send(revision(5, 9), (9, 1, "x"), true), (false, None));
        assert_eq!(send(revision(9, 9), (9, 2, "x"), true), (true, Some((9, 2))));
        assert_eq!(send(revision(9, 9), (9, 1, "late"), true), (false, Some((9, 2))));
        assert_eq!(send(revision(11, 11), (11, 3, "x"), false), (false, Some((11, 3))));
        assert_eq!(send(revision(11, 11), (11, 4, "unknown"), false), (false, Some((11, 3))));
        assert_eq!(send(loaded(11), (11, 5, "y"), true), (true, Some((11, 5))));
        assert_eq!(send(loaded(11), (11, 6, "z"), true), (false, Some((11, 5))), "a promotion has begun");
    }

    #[test]
    fn problem_lasts_until_progress_and_a_recovery_point_from_the_future_ages() {
        let mut checkpoint = standby(revision(5, 5));
        let synced = Finding::Synced(SyncedBackups { revision: 5, recovery_point: 900, ..Default::default() });
        for now_ms in [100_000, 200_000] {
            report(&mut checkpoint, finding(Finding::Problem("403".to_owned())), now_ms);
            advance(&mut checkpoint, at("a", revision(5, 5)));
            assert_eq!(checkpoint.problem, "403");
            report(&mut checkpoint, finding(synced.clone()), now_ms);
            assert_eq!((checkpoint.problem.as_str(), checkpoint.standby.map(|it| it.recovery_point)), ("", Some(100)));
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
