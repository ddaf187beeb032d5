//! A state machine for tests. Entries are `key=value`, and the data of a region is everything in its key range. An index by value is kept
//! beside the data, in one order for all regions. It stands for derived data, which snapshots do not contain.

use std::collections::HashMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicI64, Ordering};

use braid_proto::id::Term;
use braid_proto::pb::{Peer, Region};
use braid_rows::{ColumnFamilyDescriptor, DB, DbSnapshot, IteratorMode, Options, WriteBatch};
use bytes::Bytes;
use dashmap::DashMap;
use parking_lot::Mutex;

use super::cluster::{eventually, get};
use crate::{DataEntry, DataRange, Frozen, Host, PeerHandle, RegionMachine, StateMachine, is_corruption};

pub const CF: &str = "data";
/// Rows `value=key` with empty values, one for every key.
pub const INDEX: &str = "index";

/// The rows of `cf` in order, as of one moment.
fn rows(db: &DB, moment: &DbSnapshot<'_>, cf: &str) -> Vec<(String, String)> {
    let text = |bytes: Box<[u8]>| String::from_utf8(bytes.into()).unwrap();
    let rows = moment.iterator_cf(db.cf_handle(cf).unwrap(), IteratorMode::Start);
    rows.map(|row| row.map(|(key, value)| (text(key), text(value))).unwrap()).collect()
}

/// The data of `region`.
fn data_of(db: &DB, region: &Region) -> Vec<(String, String)> {
    let mut rows = rows(db, &db.snapshot(), CF);
    rows.retain(|(key, _)| region.range().contains(key.as_bytes()));
    rows
}

/// Checks that the index matches the data, also while entries are applied. Waits for it, because a raft snapshot that is being installed
/// brings the data before the index.
pub fn assert_indexed(host: &Host) {
    let db = &host.db();
    eventually("the index matches the data", || {
        let moment = db.snapshot();
        let data = rows(db, &moment, CF).into_iter();
        let mut wanted: Vec<String> = data.map(|(key, value)| format!("{value}={key}")).collect();
        wanted.sort();
        let found = rows(db, &moment, INDEX).into_iter().map(|(row, _)| row);
        found.eq(wanted).then_some(())
    });
}

/// The key of the row that a merge leaves in the range of `source`.
pub fn merge_row(source: &Region) -> String {
    format!("{}!{}", std::str::from_utf8(&source.start).unwrap(), source.id)
}

/// Of the calling thread.
pub fn niceness() -> i32 {
    rustix::process::getpriority_process(None).unwrap()
}

#[derive(Default)]
pub struct Kv {
    pub regions: Arc<DashMap<u64, Arc<KvRegion>>>,
    /// The mark that this host's raft snapshots contain.
    pub mark: AtomicI64,
    /// The marks of the raft snapshots that this host has installed.
    pub marks_taken: Mutex<Vec<i64>>,
    /// The niceness of the thread that has last created a raft snapshot, and of the one that has last installed one.
    pub created_at: Mutex<Option<i32>>,
    pub installed_at: Mutex<Option<i32>>,
    /// Makes the next attempt to build the index for a raft snapshot's data fail.
    pub fail_to_index: AtomicBool,
    /// For each call of `read_ahead`, the entries whose keys had no value yet.
    pub read_ahead: Mutex<Vec<Vec<Bytes>>>,
}

pub struct KvRegion {
    db: Arc<DB>,
    pub events: Mutex<Vec<Event>>,
    /// A test locks it to stop the apply thread.
    pub gate: Mutex<()>,
}

#[derive(Clone, Debug, PartialEq)]
pub enum Event {
    Leader(u64),
    Follower(u64),
    Region(u64),
    /// The target, or `None` when the freeze has ended.
    Frozen(Option<u64>),
    /// The source.
    Merged(u64),
    /// Data could not be read.
    Damaged,
    Destroyed,
}

impl StateMachine for Kv {
    fn column_families(&self) -> Vec<ColumnFamilyDescriptor> {
        [CF, INDEX].map(|cf| ColumnFamilyDescriptor::new(cf, Options::default())).into()
    }

    fn open_region(&self, db: Arc<DB>, handle: PeerHandle) -> Arc<dyn RegionMachine> {
        let id = handle.region().id;
        let region = Arc::new(KvRegion { db, events: Mutex::default(), gate: Mutex::default() });
        self.regions.insert(id, Arc::clone(&region));
        region
    }

    fn data_ranges(&self, region: &Region) -> Vec<DataRange> {
        vec![DataRange { cf: CF, start: region.start.to_vec(), end: region.end.to_vec() }]
    }

    /// Writes a row in the source's range, which shows that the source was absorbed.
    fn merge(&self, db: &DB, target: &Region, source: &Region, batch: &mut WriteBatch) -> Result<(), String> {
        let (key, value) = (merge_row(source), target.id.to_string());
        let (data, index) = (db.cf_handle(CF).unwrap(), db.cf_handle(INDEX).unwrap());
        if let Some(before) = db.get_cf(data, &key).unwrap() {
            batch.delete_cf(index, format!("{}={key}", String::from_utf8(before).unwrap()));
        }
        batch.put_cf(data, &key, &value);
        batch.put_cf(index, format!("{value}={key}"), "");
        Ok(())
    }

    fn read_ahead(&self, db: &DB, entries: &[&Bytes]) {
        let key = |entry: &Bytes| Some(std::str::from_utf8(entry).ok()?.split_once('=')?.0.to_owned());
        let is_ahead = |entry: &&Bytes| key(entry).is_some_and(|key| get(db, &key).is_none());
        self.read_ahead.lock().push(entries.iter().copied().filter(is_ahead).cloned().collect());
    }

    fn snapshot_mark(&self) -> i64 {
        *self.created_at.lock() = Some(niceness());
        self.mark.load(Ordering::Acquire)
    }

    fn on_snapshot_mark(&self, mark: i64) -> Result<(), String> {
        *self.installed_at.lock() = Some(niceness());
        self.marks_taken.lock().push(mark);
        Ok(())
    }

    fn before_clear(&self, db: &DB, region: &Region) -> Result<(), String> {
        for (key, value) in data_of(db, region) {
            db.delete_cf(db.cf_handle(INDEX).unwrap(), format!("{value}={key}")).unwrap();
        }
        Ok(())
    }

    fn on_snapshot(&self, db: &DB, region: &Region, _: &braid_proto::pb::SnapshotManifest) -> Result<(), String> {
        if self.fail_to_index.swap(false, Ordering::AcqRel) {
            return Err("a test has requested this failure".to_owned());
        }
        for (key, value) in data_of(db, region) {
            db.put_cf(db.cf_handle(INDEX).unwrap(), format!("{value}={key}"), "").unwrap();
        }
        Ok(())
    }
}

impl RegionMachine for KvRegion {
    fn apply(&self, entries: &[DataEntry], mut batch: WriteBatch) {
        let _gate = self.gate.lock();
        let (data, index) = (self.db.cf_handle(CF).unwrap(), self.db.cf_handle(INDEX).unwrap());
        let mut written: HashMap<&str, &str> = HashMap::new();
        for entry in entries {
            let text = std::str::from_utf8(&entry.data).unwrap();
            let (key, value) = text.split_once('=').unwrap();
            let before = match written.insert(key, value) {
                Some(before) => Some(before.to_owned()),
                None => self.db.get_cf(data, key).unwrap().map(|before| String::from_utf8(before).unwrap()),
            };
            if let Some(before) = before {
                batch.delete_cf(index, format!("{before}={key}"));
            }
            batch.put_cf(data, key, value);
            batch.put_cf(index, format!("{value}={key}"), "");
        }
        self.db.write(batch).unwrap();
    }

    fn on_leader(&self, term: Term) {
        self.events.lock().push(Event::Leader(term.0));
    }

    fn on_follower(&self, term: Term, _: Option<Peer>) {
        self.events.lock().push(Event::Follower(term.0));
    }

    fn on_region(&self, region: &Region) {
        self.events.lock().push(Event::Region(region.region_epoch().version));
    }

    fn on_frozen(&self, frozen: Option<&Frozen>) {
        self.events.lock().push(Event::Frozen(frozen.map(|frozen| frozen.target.0)));
    }

    fn on_merged(&self, source: &Region, merged: &Region) {
        assert!(merged.range().contains_range(&source.range()));
        self.events.lock().push(Event::Merged(source.id));
    }

    fn on_corruption(&self, why: &str) -> bool {
        assert!(is_corruption(why), "{why}");
        self.events.lock().push(Event::Damaged);
        true
    }

    fn approximate_size(&self) -> (u64, u64) {
        (0, 0)
    }

    fn on_destroyed(&self) {
        self.events.lock().push(Event::Destroyed);
    }
}
