//! Computes the HashKV of a cluster with the keys of a backup, without restoring it.
//!
//! The hash covers keys in key order, but files are sorted by revision. So the hash of each key is kept until its newest version is known,
//! and then they are combined. Memory holds the keys of one file, and those that have changed since the full backup.

use std::collections::BTreeMap;

use braid_proto::key::user_key;
use braid_proto::pb::RestoredChange;
use braid_store_core::hash::RangeHash;
use braid_store_core::record::Head;
use bytes::Bytes;

/// Keys with the hash of their content; `None` if the key was deleted.
#[derive(Default)]
pub struct Keys(BTreeMap<Bytes, Option<RangeHash>>);

impl Keys {
    /// Adds a change. It must be newer than all earlier ones.
    pub fn take(&mut self, change: RestoredChange) {
        let Some(kv) = change.kv else { return };
        let key = user_key(&kv.key);
        let hash = (!change.deleted).then(|| {
            let head = Head {
                create_revision: kv.create_revision,
                mod_revision: kv.mod_revision,
                version: kv.version,
                lease: kv.lease,
            };
            let mut hash = RangeHash::default();
            hash.add(&key, &head, &kv.value, 0);
            hash
        });
        self.0.insert(key, hash);
    }

    /// The hash of these keys, which are all before `end`, after applying the changes in `newer`. Removes the changes before `end` from
    /// `newer`. An empty `end` means up to the last key.
    pub fn hash(mut self, newer: &mut Self, end: &[u8]) -> RangeHash {
        let rest = if end.is_empty() { BTreeMap::new() } else { newer.0.split_off(&user_key(end)) };
        self.0.append(&mut std::mem::replace(&mut newer.0, rest));
        self.0.into_values().flatten().fold(RangeHash::default(), RangeHash::then)
    }
}
