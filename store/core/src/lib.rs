//! The pure half of a store: requests, revisions and outcomes go in; changes and effects come out.
//!
//! ```text
//!   pipeline  write path of a region's leader: queue ─► eval ─► revisions ─► raft entry ─► responses
//!      │
//!    eval     etcd's transaction semantics on a `view::OverlayView`; knows nothing about the order of requests
//!      │
//!    view     what an evaluation sees: writes in flight (`overlay`) on top of applied data (`view::BaseView`)
//!      │
//!   record    a key's value;  placeholder  stands for a revision that is not known yet;  buckets  counts of live keys;
//!   entry     encoding of raft entries;  frontier  the revision up to which a region is complete;
//!   epoch     which requests a region serves;  load  how busy a region is
//! ```
//!
//! Deliberately absent: clocks, threads, files, sockets, randomness, RocksDB. The engine is in `braid-store`.

#![cfg_attr(test, allow(clippy::disallowed_methods, reason = "tests run on the machine"))]

pub mod buckets;
pub mod commit_groups;
pub mod entry;
pub mod epoch;
pub mod eval;
pub mod frontier;
pub mod load;
pub mod overlay;
pub mod pipeline;
pub mod placeholder;
pub mod record;
pub mod view;
