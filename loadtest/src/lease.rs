//! Measurements of leases that are not simple operations: how puts are affected when a lease with many keys expires every second
//! (`expiry`). Leases that are kept alive, created and revoked, or used for locks are normal workloads (`workload`).
//!
//! `delete_watch` records how leases end meanwhile, for `braid_judges::leases`.

pub mod delete_watch;
pub mod expiry;
pub mod keep_alive;
