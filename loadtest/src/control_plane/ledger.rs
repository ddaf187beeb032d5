//! What has been written: the state of each object, as its writers were told.
//!
//! An object has one request at a time, as each has one kubelet or one controller. A write is repeated until its outcome is known. So the
//! ledger is exact, and any answer that differs from it is wrong.

use std::fmt;
use std::sync::Mutex;
use std::sync::atomic::{AtomicI64, Ordering};
use std::time::Duration;

use tokio::time::sleep;

use super::locked;
use super::objects::Resource;

/// Interval between two attempts to claim an object. That is rarely needed, and a lock for each object would take much memory.
const POLL_INTERVAL: Duration = Duration::from_millis(5);

/// The state of an object. By default it has not been created.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct ObjectState {
    /// Revision of its last put.
    pub revision: i64,
    /// How many puts it has had.
    pub version: u32,
    /// It was deleted after that put.
    pub deleted: bool,
    /// A request for it is in progress. Only in the ledger.
    claimed: bool,
}

impl ObjectState {
    /// An object that exists.
    pub fn new(revision: i64, version: u32) -> Self {
        Self { revision, version, deleted: false, claimed: false }
    }

    /// The same object after its delete.
    pub fn into_deleted(self) -> Self {
        Self { deleted: true, ..self }
    }

    /// Whether the store has the object.
    pub fn exists(self) -> bool {
        self.version > 0 && !self.deleted
    }
}

impl fmt::Display for ObjectState {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match (self.version, self.deleted) {
            (0, _) => write!(f, "no object"),
            (version, false) => write!(f, "version {version} of revision {}", self.revision),
            (version, true) => write!(f, "a delete after version {version} of revision {}", self.revision),
        }
    }
}

/// The objects of one resource, by number.
#[derive(Debug, Clone, Default)]
pub struct ObjectStates(Vec<ObjectState>);

impl ObjectStates {
    /// The state of an object.
    pub fn get(&self, number: u64) -> ObjectState {
        self.0.get(number as usize).copied().unwrap_or_default()
    }

    /// Changes the state of an object.
    pub fn set(&mut self, number: u64, stamp: ObjectState) {
        if self.0.len() <= number as usize {
            self.0.resize(number as usize + 1, ObjectState::default());
        }
        self.0[number as usize] = stamp;
    }
}

/// All objects.
#[derive(Default)]
pub struct ObjectLedger {
    stamps: [Mutex<ObjectStates>; Resource::ALL.len()],
    /// The highest revision of a put that was acknowledged.
    revision: AtomicI64,
}

impl ObjectLedger {
    /// Begins with the objects that a list has found.
    pub fn begin(&self, resource: Resource, stamps: ObjectStates) {
        *locked(&self.stamps[resource as usize]) = stamps;
    }

    /// Waits until no other request for an object is in progress, and returns its state.
    pub async fn claim(&self, resource: Resource, number: u64) -> ObjectState {
        loop {
            if let Some(stamp) = self.maybe_claim(resource, number) {
                return stamp;
            }
            sleep(POLL_INTERVAL).await;
        }
    }

    /// Ends a claim, with the state that the object has now.
    pub fn release(&self, resource: Resource, number: u64, stamp: ObjectState) {
        self.revision.fetch_max(stamp.revision, Ordering::Relaxed);
        locked(&self.stamps[resource as usize]).set(number, stamp);
    }

    /// The highest revision of a put that was acknowledged.
    pub fn revision(&self) -> i64 {
        self.revision.load(Ordering::Relaxed)
    }

    /// The first object that a cache has in another state than the ledger: its number, and the ledger's state. Objects whose request has
    /// not ended are skipped. `expire`: objects may be gone by themselves.
    pub fn difference(&self, resource: Resource, cache: &ObjectStates, expire: bool) -> Option<(u64, ObjectState)> {
        let stamps = locked(&self.stamps[resource as usize]);
        let numbers = 0..stamps.0.len().max(cache.0.len()) as u64;
        numbers.map(|number| (number, stamps.get(number))).find(|&(number, written)| {
            let cached = cache.get(number);
            // A cache knows nothing of an object that was deleted before its list.
            let gone = cached == ObjectState::default() || cached == written.into_deleted();
            !(written.claimed || cached == written || (gone && (written.deleted || expire)))
        })
    }

    fn maybe_claim(&self, resource: Resource, number: u64) -> Option<ObjectState> {
        let mut stamps = locked(&self.stamps[resource as usize]);
        let stamp = stamps.get(number);
        stamps.set(number, ObjectState { claimed: true, ..stamp });
        (!stamp.claimed).then_some(stamp)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_cache_that_lacks_the_last_write_of_an_object_differs() {
        let (old, new, none) = (ObjectState::new(5, 1), ObjectState::new(9, 2), ObjectState::default());
        let differs = |written, cached, expire| {
            let ledger = ObjectLedger::default();
            ledger.begin(Resource::Pod, ObjectStates(vec![written]));
            ledger.difference(Resource::Pod, &ObjectStates(vec![cached]), expire).is_some()
        };
        for (written, cached) in
            [(new, old), (new, none), (none, new), (new.into_deleted(), new), (new, new.into_deleted())]
        {
            assert!(differs(written, cached, false), "{written}, {cached}");
        }
        assert!(differs(new.into_deleted(), old.into_deleted(), false));
        assert!(!differs(new, new, false) && !differs(new.into_deleted(), none, false));
        assert!(!differs(new, new.into_deleted(), true) && differs(new, old, true));
        assert!(!differs(ObjectState { claimed: true, ..old }, new, false));
    }

    #[test]
    fn an_object_has_one_request_at_a_time() {
        let ledger = ObjectLedger::default();
        assert_eq!(ledger.maybe_claim(Resource::Pod, 3), Some(ObjectState::default()));
        assert_eq!(ledger.maybe_claim(Resource::Pod, 3), None);
        ledger.release(Resource::Pod, 3, ObjectState::new(7, 1));
        assert_eq!((ledger.maybe_claim(Resource::Pod, 3), ledger.revision()), (Some(ObjectState::new(7, 1)), 7));
    }
}
