//! Keeps a standby from joining two histories of its source, and from deleting keys that only the standby still has.
//!
//! A recovered source has another history id. One whose data directories were rolled back keeps its id, and gives out revisions a second
//! time: that shows in the [marks](braid_archive::marks) of all its later backups. Without marks, it may show where a backup overlaps the
//! standby's last changes, or when a full backup is compared with the keys ([`super::reload`]). The standby then stops, unless
//! `--accept-loss` names its revision. That consent ends when it leaves the revision, so it cannot be forgotten in a unit.

use anyhow::Result;
use braid_archive::manifest::Manifest;
use braid_archive::marks::Marks;
use braid_archive::name::BackupName;
use braid_archive::tail::{Tail, TailBuilder};
use braid_control::pb::{RestoreProgress, RestoredTail};
use braid_world::world;

use super::{Round, damaged_backup};
use crate::backup::read::ChainReader;
use crate::restore::increments;

/// The backups continue another history than the standby's. Trying again does not help, and may be expensive.
#[derive(Debug, thiserror::Error)]
#[error("{0}")]
pub struct OtherHistory(String);

/// Whether the backup is known to have another history than `history_id`. Backups and standbys of older releases have no id.
pub fn differs(history_id: &str, manifest: &Manifest) -> bool {
    !history_id.is_empty() && manifest.history_id.as_ref().is_some_and(|id| id != history_id)
}

/// Why `backup` is known to have another history than the changes up to `done`, whose id is `history_id`; `None` if nothing shows that.
pub fn difference(history_id: &str, done: &RestoreProgress, backup: &str, manifest: &Manifest) -> Option<String> {
    let marks = Marks::from_wire(&done.marks);
    let cause = if differs(history_id, manifest) {
        "recovered or restored"
    } else if [done.revision, done.sent].into_iter().any(|revision| marks.contradict(&manifest.marks, revision)) {
        "rolled back"
    } else {
        return None;
    };
    Some(format!("the source was {cause} before {backup}, and may have lost writes"))
}

/// How many of `links`, from the first one on, are of one history with the id `history_id`.
pub fn unbroken(history_id: &str, links: &[super::Link]) -> usize {
    let continues = |at: &usize| {
        let (manifest, before) = (&links[*at].1, &links[at.saturating_sub(1)].1);
        !differs(history_id, manifest) && !before.marks.contradict(&manifest.marks, before.revision)
    };
    (0..links.len()).take_while(continues).count()
}

/// Whether a full backup shows that its last changes are not `tail`. A compaction may have removed some of them.
fn ends_otherwise(full: &Manifest, tail: Tail) -> bool {
    full.tail.is_some_and(|own| own != tail && own.revision.max(tail.revision) > full.compacted.max(1))
}

/// The last changes of a full backup, unless a compaction may have removed some of them.
pub fn tail_of_full(full: &Manifest) -> Option<RestoredTail> {
    let whole = full.tail.filter(|tail| tail.revision > full.compacted.max(1));
    whole.map(|Tail { revision, digest }| RestoredTail { revision, digest: digest.to_vec() })
}

impl Round<'_> {
    /// That of the standby's keys; empty if it is unknown.
    pub(super) async fn history_id(&mut self) -> Result<String> {
        let done = self.progress();
        if !done.history_id.is_empty() || done.revision == 0 {
            return Ok(done.history_id);
        }
        // A checkpoint of 0.6.0 has none. Later backups of the same revision may be from after a recovery.
        let has_revision = |name: &BackupName| {
            name.revision == done.revision
                || !name.is_full() && (name.after + 1..name.revision).contains(&done.revision)
        };
        let Some(first) = self.finished().into_iter().filter(has_revision).min_by_key(|name| name.time) else {
            return Ok(String::new());
        };
        Ok(self.manifest(first).await?.and_then(|manifest| manifest.history_id).unwrap_or_default())
    }

    pub(super) fn accepts_loss(&self) -> bool {
        self.source.accepted_loss == Some(self.progress().revision)
    }

    /// Fails with `why`, unless the user has accepted the loss.
    pub(super) fn must_accept_loss(&self, why: String) -> Result<(), OtherHistory> {
        if self.accepts_loss() { Ok(()) } else { Err(self.other_history(why, true)) }
    }

    /// `can_cross`: the standby could follow the source by deleting keys.
    pub(super) fn other_history(&self, why: String, can_cross: bool) -> OtherHistory {
        let revision = self.progress().revision;
        let follow = match can_cross {
            true => format!("to give those writes up and follow the source, add --accept-loss {revision}"),
            false => "to follow the source, start again with empty data directories".to_owned(),
        };
        OtherHistory(match self.progress().reload > revision || revision == 0 {
            true => format!("{why}; the standby's keys are partly loaded, so start again with empty data directories"),
            false => format!("{why}; to keep the standby's keys, promote it with --revision {revision}; {follow}"),
        })
    }

    /// Compares the standby with the backups that have its revision. If they differ and that is accepted, only a full backup leads on.
    pub(super) async fn check_history(&mut self) -> Result<()> {
        if let Some(why) = self.find_difference().await? {
            self.must_accept_loss(why)?;
            self.needs_full = true;
        }
        Ok(())
    }

    /// Why the backups that have the standby's revision are of another history; `None` if nothing shows that.
    pub(super) async fn find_difference(&mut self) -> Result<Option<String>> {
        let done = self.progress();
        if done.revision == 0 || done.reload > done.revision {
            return Ok(None);
        }
        // Older backups of this revision may be of a history that the standby has left, or has never had.
        let here = self.at_own_revision();
        let newest = here.first().into_iter().chain(here.iter().find(|name| !name.is_without_keys()));
        let passes = |name: &BackupName| !name.is_full() && (name.after + 1..name.revision).contains(&done.revision);
        let names: Vec<BackupName> = newest.copied().chain(self.finished().into_iter().filter(passes)).collect();
        let history_id = self.history_id().await?;
        for name in names {
            let Some(manifest) = self.manifest(name).await? else { continue };
            if let Some(why) = difference(&history_id, &done, &self.shown(name), &manifest) {
                return Ok(Some(why));
            }
            if let Some(tail) = increments::tail_of(&done)
                && self.contradicts((name, manifest), tail, done.revision).await?
            {
                return Ok(Some(format!(
                    "{} has other changes up to revision {} than the standby, so the source was rolled back, and has \
                     lost writes",
                    self.shown(name),
                    done.revision
                )));
            }
        }
        Ok(None)
    }

    /// Whether the backup shows that the last changes up to `revision` are not `tail`.
    async fn contradicts(&mut self, (name, manifest): super::Link, tail: Tail, revision: i64) -> Result<bool> {
        if name.is_full() {
            return Ok(ends_otherwise(&manifest, tail));
        }
        if name.is_without_keys() || manifest.tail == Some(tail) {
            return Ok(false);
        }
        // A backup that begins after the standby's last change must have none up to its revision.
        let expected = if name.after < tail.revision { tail } else { Tail::default() };
        let chain = ChainReader::of_links(self.source.destination.clone(), vec![(name, manifest)], revision);
        let found = world::off_thread(move || {
            let mut found = TailBuilder::default();
            let mut add = |revision, change| {
                found.add(revision, &change);
                Ok(())
            };
            chain.read_increments(tail.revision - 1, &mut add).map(|()| found.tail())
        });
        match found.await? {
            Ok(found) => Ok(found != expected),
            Err(why) => {
                self.broken.extend([damaged_backup(&why, &[name]).ok_or(why)?]);
                Ok(false)
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn marks_reveal_a_rollback_to_the_standby_and_between_two_links() {
        let mark = |id, revision| braid_control::pb::BackupMark { id, revision };
        let link = |revision, marks: &[_]| {
            let name = BackupName { cluster: 1, revision, after: 1, time: revision };
            (name, Manifest { revision, marks: Marks::from_wire(marks), ..Manifest::default() })
        };
        let (lost, continued) = (link(20, &[mark(1, 20)]), link(30, &[mark(1, 20), mark(2, 30)]));
        let rolled_back = link(30, &[mark(1, 15), mark(3, 30)]);
        let at = |revision, sent| RestoreProgress { revision, sent, marks: vec![mark(1, 20)], ..Default::default() };
        let is_other = |done, (_, manifest): &super::super::Link| difference("", &done, "it", manifest).is_some();
        assert!(is_other(at(20, 20), &rolled_back) && is_other(at(10, 16), &rolled_back));
        assert!(is_other(at(16, 20), &link(17, &[mark(1, 15), mark(3, 17)])), "it ends before what was sent");
        assert!(!is_other(at(20, 20), &continued) && !is_other(at(15, 15), &rolled_back));
        assert_eq!([continued, rolled_back].map(|next| unbroken("", &[lost.clone(), next])), [2, 1]);
    }

    #[test]
    fn full_backup_contradicts_the_standby_only_above_its_compaction() {
        let tail = |revision, word| Tail { revision, digest: [word; 8] };
        let differs =
            |own, compacted| ends_otherwise(&Manifest { tail: own, compacted, ..Manifest::default() }, tail(9, 1));
        assert!(differs(Some(tail(9, 2)), 0) && differs(Some(tail(12, 1)), 10) && differs(Some(Tail::empty(8)), 8));
        assert!(!differs(Some(tail(9, 1)), 0) && !differs(Some(Tail::empty(10)), 10) && !differs(None, 0));
    }
}
