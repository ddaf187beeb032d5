//! The clock of these tests, which `Cluster` starts.

pub use braid_test_clock::ignore_stalls;
