//! State that the threads of a store share, tested with every order in which the threads may meet.
//!
//! The sources under test are the store's own, built on loom's locks and atomics instead of the real ones.

#![allow(clippy::disallowed_methods, reason = "tests run on the machine")]

#[allow(dead_code, reason = "the store's own module, of which one part is run here")]
#[path = "../../src/watch/dues.rs"]
mod dues;
mod follows;
mod frontiers;
#[path = "../../src/watch/handover.rs"]
mod handover;
#[allow(dead_code, reason = "the store's own module, of which one part is run here")]
#[path = "../../src/watch/promises.rs"]
mod promises;
#[allow(dead_code, unused_imports, reason = "for all that are tested like this")]
#[path = "../../host/tests/interleavings/sync.rs"]
mod sync;
#[allow(dead_code, reason = "the store's own module, of which one part is run here")]
#[path = "../../src/region/unrest.rs"]
mod unrest;
