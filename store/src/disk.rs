//! Disk space: what a store has room for, and how it frees more.

pub(crate) mod compaction;
pub(crate) mod reclaim;
pub(crate) mod space;
