//! The file formats of braid's own backups: their names, their content, and which of them are needed for a moment of the past.
//!
//! ```text
//!  DEST/CLUSTER/20261220T140000Z-1042-full/         keys-00 keys-01 ... others  manifest
//!  DEST/CLUSTER/20261220T150000Z-2000-after-1042/   changes                     manifest
//! ```
//!
//! | Module | Content |
//! |---|---|
//! | [`name`] | a backup's name, which has all that is needed to find it |
//! | [`block`] | a file: parts of a restore in order, compressed, each with a checksum |
//! | [`manifest`] | the file that makes a backup complete; it is written last |
//! | [`chain`] | which backups are needed for a revision, and which can be deleted |
//! | [`timeline`] | leases, users, roles and settings at each moment of a backup |
//! | [`order`] | how the changes in a file are sorted |
//! | [`tail`] | the last changes of a backup, which identify its history |
//! | [`merge`] | reads many sorted files as one |
//! | [`hash`] | the hash that the cluster reports for the same keys |
//!
//! This crate does not know where files are. It reads and writes streams, and needs memory for a few blocks of each.

pub mod block;
pub mod chain;
pub mod hash;
pub mod manifest;
pub mod marks;
pub mod merge;
pub mod name;
pub mod order;
pub mod tail;
pub mod timeline;

use std::io;

use thiserror::Error;

#[derive(Debug, Error)]
pub enum ArchiveReadError {
    #[error(transparent)]
    Io(io::Error),
    /// It is a file of another kind.
    #[error("not a braid backup file")]
    Foreign,
    /// It has a newer format.
    #[error("its format is {0:?}, from a newer braid: use that version or a later one")]
    Later(String),
    /// The end is missing.
    #[error("it is truncated")]
    CutOff,
    /// It has changed since it was written.
    #[error("it is damaged: {0}")]
    Damaged(String),
}

impl From<io::Error> for ArchiveReadError {
    fn from(error: io::Error) -> Self {
        match error.kind() {
            io::ErrorKind::UnexpectedEof => Self::CutOff,
            _ => Self::Io(error),
        }
    }
}
