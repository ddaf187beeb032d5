//! The placement driver: assigns regions to stores, and revisions to writes. One raft group of 1 to 7 members.
//!
//! Each module is one subject. A module uses only the modules in its own block, and those in the blocks below.
//!
//! ```text
//!  placement        one member: opens it, starts each subject's tasks when it leads, and stops it
//!  service          the gRPC calls that span subjects: registration, heartbeats, routes, `braid admin`, the relay
//!
//!  diagnostics      `health` and its findings on stores, regions and processes; events; calls and load of the last hour
//!
//!  unsafe_recovery  from which replicas to continue after a quorum is lost for good
//!  upgrade          the release of each process; raises the cluster version
//!
//!  backups          calls for holds on history and for the checkpoint of a restore; late backups and standbys
//!  compaction       the boundary below which history may be discarded
//!
//!  membership       who takes part, as which peer; adding and removing members; the list that clients see; readiness; alarms
//!
//!  users            changes of users and roles, and which proxies have them; the credential of peer ports; access lists
//!
//!  regions          the first regions; the shell around the planner; administrators' orders; the comparison of replicas
//!  quotas           which prefixes are blocked
//!  context          what all subjects share: this member, commits, the leader's memory, the event log, orders to stores
//!
//!  stores           what stores report: liveness, releases, room for new data, replicas and history cursors
//!
//!  sequencer        revisions, windows and handover, and the confirmation of answers
//!  state            what all members agree on: each subject's entries and rows, and the host's state machine
//! ```
//!
//! A subject keeps its gRPC service in `service`, its part of `braid admin` in `calls`, and its health checks in `findings`.
//!
//! Only what could not be learned from anyone else is replicated. Regions, the state of stores, and which processes are alive are in the
//! leader's memory, and are learned again from heartbeats after each election.

#![cfg_attr(test, allow(clippy::disallowed_methods, reason = "tests run on the machine"))]

mod backups;
mod compaction;
mod context;
mod diagnostics;
mod membership;
mod placement;
mod quotas;
mod regions;
mod sequencer;
mod service;
mod state;
mod stores;
mod unsafe_recovery;
mod upgrade;
mod users;

pub use braid_auth::AuthStore;
pub use braid_planner::REPLICAS_MAX;
pub use compaction::AutoCompaction;
pub use context::member_list::{MEMBERS_MAX, MemberConfig};
pub use context::planning_thread::STORE_HEARTBEAT;
pub use membership::error::PlacementError;
pub use membership::force_new_cluster;
pub use placement::{PlacementConfig, PlacementDriver};
pub use regions::replica_check::schedule::CheckSchedule;
pub use users::access_lists;
