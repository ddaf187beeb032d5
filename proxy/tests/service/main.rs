//! Tests the proxy from the client's side: with a real gRPC client on loopback, a real placement client, and a small
//! in-memory cluster that misbehaves on demand.

#![allow(clippy::disallowed_methods, reason = "tests run on the machine")]

mod client;
mod cluster;
mod connections;
mod endpoints;
mod faults;
mod feeds;
mod gateway;
mod hashes;
mod keep_alives;
mod kv;
mod leases;
mod overload;
mod process;
mod quotas;
mod ranges;
mod recipes;
mod remote;
mod two_phase;
mod two_phase_leases;
mod watches;
mod world;
