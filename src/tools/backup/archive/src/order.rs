//! The two orders of changes in files.

pub use braid_common::backup_blocks::{RevisionedChange, key_of};
use braid_proto::pb::RestoredChange;
use bytes::Bytes;

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ChangeOrder {
    /// As they happened, and as a watch reports them.
    Revision,
    /// By key, with the newest version of each first, as stores keep them.
    Key,
}

impl ChangeOrder {
    /// What versions are sorted by.
    pub fn sort_key(self, (revision, change): &RevisionedChange) -> (&Bytes, i64, u32) {
        match self {
            Self::Revision => (&NO_KEY, *revision, change.sub),
            Self::Key => (key_of(change), !*revision, !change.sub),
        }
    }
}

static NO_KEY: Bytes = Bytes::new();

/// Recognises versions that come after a newer one of their key. Applying all others yields the final state, in either order.
#[derive(Default)]
pub struct NewestFilter {
    key: Vec<u8>,
    position: (i64, u32),
}

impl NewestFilter {
    /// Whether this is the newest version of its key so far.
    pub fn accept(&mut self, revision: i64, change: &RestoredChange) -> bool {
        let (key, position) = (key_of(change), (revision, change.sub));
        if position < self.position && *key == self.key {
            return false;
        }
        key[..].clone_into(&mut self.key);
        self.position = position;
        true
    }
}
