//! State that the threads of a store share, tested with every order in which the threads may meet.
//!
//! The sources under test are the store's own, built on loom's locks and atomics instead of the real ones.

#![allow(clippy::disallowed_methods, reason = "tests run on the machine")]

#[path = "../../src/watch/catch_up_handover.rs"]
mod catch_up_handover;
#[allow(dead_code, reason = "the store's own module, of which one part is run here")]
#[path = "../../src/region/dirty_regions.rs"]
mod dirty_regions;
mod follows;
mod frontiers;
#[allow(dead_code, reason = "the store's own module, of which one part is run here")]
#[path = "../../src/watch/pending_frontiers.rs"]
mod pending_frontiers;
#[allow(dead_code, reason = "the store's own module, of which one part is run here")]
#[path = "../../src/watch/promised_frontiers.rs"]
mod promised_frontiers;
#[allow(dead_code, unused_imports, reason = "for all that are tested like this")]
#[path = "../../host/tests/interleavings/sync.rs"]
mod sync;
