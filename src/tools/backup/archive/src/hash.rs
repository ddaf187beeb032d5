//! Computes the HashKV of a cluster with the keys of a backup, without restoring it.

use braid_common::range_hash::RangeHash;
use braid_common::record_head::RecordHead;
use braid_proto::key::user_key;
use braid_proto::pb::RestoredChange;

use crate::order::NewestFilter;

/// Hashes the live keys among versions in [`crate::order::ChangeOrder::Key`].
#[derive(Default)]
pub struct KeyHasher {
    newest: NewestFilter,
    hash: RangeHash,
}

impl KeyHasher {
    pub fn add(&mut self, revision: i64, change: &RestoredChange) {
        let is_live = self.newest.accept(revision, change) && !change.deleted;
        let Some(kv) = change.kv.as_ref().filter(|_| is_live) else { return };
        let head = RecordHead {
            create_revision: kv.create_revision,
            mod_revision: kv.mod_revision,
            version: kv.version,
            lease: kv.lease,
        };
        self.hash.add(&user_key(&kv.key), &head, &kv.value, 0);
    }

    pub fn hash(&self) -> RangeHash {
        self.hash
    }
}
