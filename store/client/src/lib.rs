//! Sends requests to the regions of a cluster: routes, retries, connections. Proxies use it for clients' requests, and stores for the
//! messages of transactions over several regions.
//!
//! ```text
//! regions ─► stores ─► a region's leader
//!    │
//!    └─► router ─► placement (GetRoutes)
//! ```
//!
//! | Module | What it does |
//! |---|---|
//! | [`regions`], [`retry`] | one request to one region: attempts, and how to react to refusals |
//! | [`route_table`], [`router`] | which region holds a key, and whether it is in trouble |
//! | [`stores`] | calls and connections to stores |
//! | [`locks`] | the locks and the decision of a transaction over several regions |
//! | [`lost_region`], [`region_health`] | regions that do not answer |
//! | [`RequestContext`], [`deadline`] | what each step knows about its request: permissions and time limits |
//! | [`read_revision`] | revisions to read at |
//! | [`trace`] | where the time of a request goes |
//!
//! The crate owns no state, only caches, which refusals correct.

#![cfg_attr(test, allow(clippy::disallowed_methods, reason = "tests run on the machine"))]
// There is one for each request in progress. What requests hardly ever need, such as a call to placement, should be boxed.
#![warn(clippy::large_futures)]

pub mod deadline;
pub mod locks;
pub mod lost_region;
pub mod operation;
pub mod read_revision;
pub mod region_health;
pub mod regions;
mod request_context;
pub mod retry;
pub mod route_table;
pub mod router;
pub mod stores;
pub mod trace;

pub use regions::RegionClient;
pub use request_context::RequestContext;
