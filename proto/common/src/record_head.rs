//! The metadata of one version of a key, which stores and backups both hash.

/// A record without its value, for readers that do not need it.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct RecordHead {
    /// The revision that created the key, for the last time if it was deleted in between.
    pub create_revision: i64,
    /// The revision of the put that wrote this version.
    pub mod_revision: i64,
    /// The number of puts since the key was created; 1 for the first.
    pub version: i64,
    /// The lease attached to the key. 0: none.
    pub lease: i64,
}
