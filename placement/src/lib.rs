//! The placement driver: assigns regions to stores, and revisions to writes. One raft group of 1 to 7 members.
//!
//! ```text
//!  pure                                                shell
//!  sequencer        revisions, windows, handover  ◄──  local_sequencer  confirmation, windows through raft, InProcessSequencer
//!  state            what all members agree on     ◄──  state_machine    the host's state machine: propose and get the result
//!  bootstrap        the first regions             ◄──  init_cluster     what the leader does in a new cluster
//!  planner          where regions are and         ◄──  dispatch         passes reports to it, and sends its orders
//!                   where they should be               store_admin      how stores receive orders
//!  liveness         which processes are alive     ◄──  service          gRPC: Placement, Sequencer, Admin, Members
//!  store_overview   what heartbeats need to know about all stores
//!  readiness        whether a server has its data
//!  quotas           which prefixes are blocked
//!  room             how much more data fits
//!                                                      compaction       the boundary below which history may be discarded
//!                                                      event_recorder   records events in the `event_log`, and copies it to all members
//!                                                      replica_check    compares replicas in the background
//!                                                      context          what the modules above share
//!                                                      planning_thread  the thread that uses the leader's memory
//!                                                      last_hour        what proxies and stores report about calls, load and vitals
//!                                                      proxies          the member list that clients see
//!                                                      membership       who takes part, as which peer; adding and removing members; alarms
//!  unsafe_recovery  from which replicas to continue after a quorum is lost for good
//!                                                      upgrade          the release of each process; raises the cluster version
//!                                                      users            changes of users and roles, and which proxies have them
//!                                                      peer_credential  gets the credential of peer ports to proxies in time
//!                                                      placement        one member: open, follow changes of its raft role, stop
//! ```
//!
//! Only what could not be learned from anyone else is replicated. Regions, the state of stores, and which processes are alive are in the
//! leader's memory, and are learned again from heartbeats after each election.
//!
//! `context` is in the middle. It imports the values that it holds; the tasks and services that work on them import it. So where a module
//! has both, they are in different files: `dispatch` and `dispatch::run`, `auth_versions` and `users`.

#![cfg_attr(test, allow(clippy::disallowed_methods, reason = "tests run on the machine"))]

pub mod access_lists;
mod auth_versions;
mod backup_state;
pub mod bootstrap;
mod check_schedule;
mod compaction;
mod context;
mod dispatch;
mod error;
mod event_log;
mod event_recorder;
mod heatmap;
mod history_cursors;
mod init_cluster;
mod last_hour;
mod lease_memory;
pub mod liveness;
mod local_sequencer;
mod membership;
mod peer_credential;
mod placement;
mod planning_thread;
mod proxies;
mod quotas;
mod readiness;
mod release_reports;
mod replica_check;
mod room;
pub mod sequencer;
mod service;
pub mod state;
mod state_machine;
pub mod store_admin;
mod store_overview;
mod token_key;
mod unsafe_recovery;
mod upgrade;
mod users;

pub use braid_auth::AuthStore;
pub use braid_planner::REPLICAS_MAX;
pub use check_schedule::CheckSchedule;
pub use compaction::AutoCompaction;
pub use error::PlacementError;
pub use membership::force_new_cluster;
pub use membership::member_list::{MEMBERS_MAX, MemberConfig};
pub use placement::{PlacementConfig, PlacementDriver};
pub use planning_thread::STORE_HEARTBEAT;
pub use service::{AdminService, MembersService, PlacementService, SequencerService};
