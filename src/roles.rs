//! The roles: what each one consists of, and the order in which its parts start and stop.
//!
//! Every role starts in the same way, so that a wrong flag, a port in use or the directory of another process changes nothing:
//!
//! 1. The flags are checked against each other.
//! 2. Logging, metrics and signal handling start ([`process`]).
//! 3. Ports are bound.
//! 4. The data directory is locked, and its identity is compared with the process (`braid_member::data_dir`). A member with a new directory
//!    asks the others which cluster it belongs to ([`member::resolve_membership`]). A process that joins inherits the guards that its flags
//!    lack ([`crate::security::inheritance`]).
//! 5. The parts open: placement ([`member`]), then the store ([`store_part`]), then the proxy ([`proxy_part`]). Each needs the ones before
//!    it. The cluster port ([`peer_port`]) is served from the first part on.
//!
//! They stop in reverse order, the cluster port last, so that every part can answer until it has stopped.

mod bundle;
mod cluster_clients;
pub mod dev;
mod member;
mod peer_port;
pub mod placement;
mod process;
mod process_health;
pub mod proxy;
mod proxy_part;
pub mod server;
pub mod store;
mod store_part;
