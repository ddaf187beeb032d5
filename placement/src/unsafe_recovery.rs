//! The way back from a lost quorum: keys without a majority continue from the newest copy that is left.
//!
//! ```text
//!  stores ─► inventory ─► plan ─► decision, one entry of placement's log ──► stores with a chosen replica, by their heartbeats
//!                          ▲      the lost stores are refused from now on     1. continue from it alone (`braid_host`'s `unsafe_recovery`)
//!  administrator: what is lost                                                2. lead, once all others are ready
//! ```
//!
//! 1. The only evidence is the [inventory] of what the stores hold. The region map may have its entries from any old replica.
//! 2. Only placement's log decides from which replica keys continue. So no two replicas do, even if placement's leader changes.
//! 3. What was given up never votes again: its store is rejected before it can elect a leader, and its peers are in no configuration that
//!    is as new.
//! 4. Nothing is decided while a store is unresponsive that is not given up, and no store is given up that responds.
//! 5. Copies that are not chosen are set aside by their stores.
//! 6. Keys without any copy get empty regions only if an administrator has agreed to just these ranges, and after all copies serve again.
//! 7. A decision stays open until every store that is up has compared the leases of its keys with their records.
//!
//! Placement's own group is recovered first, without a decision by placement: [`crate::force_new_cluster`].
//!
//! [inventory]: crate::stores::inventory

pub mod calls;
pub mod damage_findings;
pub mod decision;
pub mod loss_findings;
pub mod plan;
#[cfg(test)]
mod tests;
