//! An API server's cache of one resource, without the values. It checks each event against what it has.
//!
//! Versions of a key have no gaps. So a lost event shows at the next event of the same object, or else when the cache is compared with the
//! ledger at the end.

use anyhow::{Context, ensure};

use super::ledger::{ObjectState, ObjectStates};
use crate::watch::wire::RawWatchEvent;

/// The cache.
#[derive(Debug, Default)]
pub struct Cache {
    /// The objects.
    pub stamps: ObjectStates,
    /// Everything up to this revision has arrived, inclusive; 0 until a list is complete.
    pub revision: i64,
    /// The last thing that arrived was a delete. More may follow at its revision, because an etcd lease deletes all its keys at once.
    deleting: bool,
}

impl Cache {
    /// The cache after a list.
    pub fn new(stamps: ObjectStates, revision: i64) -> Self {
        Self { stamps, revision, deleting: false }
    }

    /// Takes a progress report.
    pub fn on_progress(&mut self, revision: i64) {
        self.revision = self.revision.max(revision);
        self.deleting = false;
    }

    /// Takes an event of an object. Fails if it is not the next one.
    pub fn on_event(&mut self, number: u64, event: &RawWatchEvent<'_>) -> anyhow::Result<()> {
        let (known, revision, deletes) = (self.stamps.get(number), event.revision, event.version == 0);
        let repeated = if deletes { known.deleted } else { revision <= known.revision };
        ensure!(!repeated, "REPEATED: revision {revision} came after {known}");
        let in_order = revision > self.revision || (revision == self.revision && deletes && self.deleting);
        ensure!(in_order, "DISORDER: revision {revision} came after {}", self.revision);
        let next = if deletes { known.exists() } else { event.version == i64::from(known.version) + 1 };
        ensure!(next, "LOST: version {} of revision {revision} came after {known}", event.version);
        if let Some(previous) = event.previous {
            ensure!(previous == known.revision, "LOST: revision {revision} follows {previous}, but came after {known}");
        }
        let version = u32::try_from(event.version).context("WRONG: a version that nobody has written")?;
        self.stamps.set(number, if deletes { known.into_deleted() } else { ObjectState::new(revision, version) });
        (self.revision, self.deleting) = (revision, deletes);
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// The first word of the error after events (object, revision, version) at a cache that was listed at revision 10.
    fn verdict(events: &[(u64, i64, i64)]) -> String {
        let mut cache = Cache::new(ObjectStates::default(), 10);
        let mut events = events.iter();
        let all = events.try_for_each(|&(number, revision, version)| {
            cache.on_event(number, &RawWatchEvent { revision, version, ..RawWatchEvent::default() })
        });
        all.map_or_else(|error| error.to_string().split(':').take(1).collect(), |()| "fine".to_owned())
    }

    #[test]
    fn each_event_must_be_the_next_one() {
        assert_eq!(verdict(&[(0, 11, 1), (1, 12, 1), (0, 13, 2), (0, 14, 0), (1, 14, 0)]), "fine");
        assert_eq!(verdict(&[(0, 11, 1), (0, 13, 3)]), "LOST");
        assert_eq!(verdict(&[(0, 11, 0)]), "LOST");
        assert_eq!(verdict(&[(0, 11, 1), (0, 11, 1)]), "REPEATED");
        assert_eq!(verdict(&[(0, 11, 1), (0, 12, 0), (0, 12, 0)]), "REPEATED");
        assert_eq!(verdict(&[(0, 12, 1), (1, 11, 1)]), "DISORDER");
        assert_eq!(verdict(&[(0, 10, 1)]), "DISORDER");
    }

    #[test]
    fn no_event_comes_after_a_report_that_covers_it() {
        let mut cache = Cache::new(ObjectStates::default(), 10);
        cache.on_progress(20);
        assert!(cache.on_event(0, &RawWatchEvent { revision: 15, version: 1, ..RawWatchEvent::default() }).is_err());
    }
}
