//! Records how far backups have read under each placement leader. `braid_archive::marks` explains how that reveals a rollback. Pure.

use braid_control::admin::BACKUP_MARKS_MAX;
use braid_control::pb::{BackupMark, RestoreState};
use braid_proto::id::Term;

/// Whether a mark has reached `revision`.
pub fn covers(state: &RestoreState, revision: i64) -> bool {
    revision <= state.marks.last().map_or(0, |mark| mark.revision)
}

/// Covers `revision` with the mark of the leader of `term`. If that leader has no mark yet, the new mark gets `new_id`.
pub fn cover(state: &mut RestoreState, revision: i64, term: Term, new_id: u64) {
    if covers(state, revision) {
        return;
    }
    let is_own = std::mem::replace(&mut state.marks_term, term.0) == term.0;
    match state.marks.last_mut().filter(|_| is_own) {
        Some(own) => own.revision = revision,
        None => state.marks.push(BackupMark { id: new_id, revision }),
    }
    state.marks.drain(..state.marks.len().saturating_sub(BACKUP_MARKS_MAX));
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn each_leader_raises_only_its_own_mark_and_old_marks_are_dropped() {
        let mut state = RestoreState::default();
        for (revision, term, new_id) in [(5, 1, 100), (8, 1, 101), (7, 1, 102), (8, 2, 103), (9, 3, 104)] {
            cover(&mut state, revision, Term(term), new_id);
        }
        assert_eq!(state.marks, [BackupMark { id: 100, revision: 8 }, BackupMark { id: 104, revision: 9 }]);
        (10..100).for_each(|term| cover(&mut state, term as i64, Term(term), term));
        assert_eq!((state.marks.len(), state.marks.last().map(|mark| mark.id)), (BACKUP_MARKS_MAX, Some(99)));
    }
}
