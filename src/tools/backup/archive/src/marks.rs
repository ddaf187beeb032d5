//! Shows that a cluster's data directories were rolled back, even after the lost writes have been overwritten or compacted.
//!
//! Before a backup is saved, the cluster stores a *mark*: the backup's revision, with a random id. Each placement leader draws one id, and
//! raises the revision of its mark with every backup. The mark that *covers* a revision is the first one that has reached it, and never
//! changes within one history. A rollback loses the later marks, and the next leader covers their revisions with another id.

use braid_control::admin::BACKUP_MARKS_MAX;
use braid_control::pb::BackupMark;
use serde::{Deserialize, Serialize};

/// The last marks of a cluster, in order of revision. Empty before cluster version 0.7.
#[derive(Clone, Debug, Default, PartialEq, Eq, Serialize, Deserialize)]
#[serde(transparent)]
pub struct Marks(Vec<Mark>);

#[derive(Clone, Copy, Debug, PartialEq, Eq, Serialize, Deserialize)]
struct Mark {
    id: u64,
    revision: i64,
}

impl Marks {
    pub fn from_wire(marks: &[BackupMark]) -> Self {
        Self(marks.iter().map(|&BackupMark { id, revision }| Mark { id, revision }).collect())
    }

    pub fn to_wire(&self) -> Vec<BackupMark> {
        self.0.iter().map(|&Mark { id, revision }| BackupMark { id, revision }).collect()
    }

    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    /// Whether the two lists prove that their clusters have reached `revision` in different histories.
    pub fn contradict(&self, other: &Self, revision: i64) -> bool {
        self.cover(revision).zip(other.cover(revision)).is_some_and(|(own, other)| own != other)
    }

    /// The id of the mark that covers `revision`; `None` if no mark has reached it, or that mark may have been dropped from the list.
    fn cover(&self, revision: i64) -> Option<u64> {
        let position = self.0.iter().position(|mark| mark.revision >= revision)?;
        (position > 0 || self.0.len() < BACKUP_MARKS_MAX).then(|| self.0[position].id)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn marks(marks: impl IntoIterator<Item = (u64, i64)>) -> Marks {
        Marks(marks.into_iter().map(|(id, revision)| Mark { id, revision }).collect())
    }

    #[test]
    fn rollback_contradicts_only_the_revisions_that_it_has_lost() {
        let before = marks([(1, 10), (2, 20)]);
        let (continued, rolled_back) = (marks([(1, 10), (2, 25), (3, 40)]), marks([(1, 10), (2, 15), (4, 2_000)]));
        assert!((1..=50).all(|revision| !before.contradict(&continued, revision)));
        let lost: Vec<i64> = (1..=50).filter(|revision| before.contradict(&rolled_back, *revision)).collect();
        assert_eq!(lost, [16, 17, 18, 19, 20]);
    }

    #[test]
    fn missing_or_dropped_marks_prove_nothing() {
        let (old, full) = (marks([(1, 10)]), marks((0..BACKUP_MARKS_MAX as u64).map(|n| (2 + n, 20 + n as i64))));
        assert!(!old.contradict(&full, 10) && !full.contradict(&old, 10) && !old.contradict(&Marks::default(), 10));
    }
}
