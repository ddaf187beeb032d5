//! Tests the library with a KV service in memory, which can be told to misbehave. No server program is needed.

mod bursts;
mod control_plane;
mod differential;
mod faults;
mod figures;
mod flood;
mod lease;
mod load_and_verify;
mod memory_server;
mod runner;
mod soak;
mod watch;
mod watch_churn;
mod window;
