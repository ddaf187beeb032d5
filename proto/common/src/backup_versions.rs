//! Which versions a full backup contains.

use braid_proto::etcd::mvccpb::KeyValue;
use braid_proto::pb::{KeyVersion, RestoredChange};

/// The version and its revision, if reads or watches can return it after a compaction at `compacted`.
pub fn visible(KeyVersion { kv, sub, deleted, until }: KeyVersion, compacted: i64) -> Option<(i64, RestoredChange)> {
    let kv = kv?;
    let revision = kv.mod_revision;
    let (is_visible, kv) = match deleted {
        true => (revision >= compacted, KeyValue { key: kv.key, ..KeyValue::default() }),
        false => (until == 0 || until > compacted, kv),
    };
    is_visible.then_some((revision, RestoredChange { kv: Some(kv), sub, deleted }))
}
