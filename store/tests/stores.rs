//! Tests of whole stores. They are one program, because each program would link RocksDB and compile the same clusters again.
//!
//! Most run on the three stores of [`transactions::cluster`]. Tests with `start_paused` run on a simulated clock; tests of races use
//! real threads.

#![allow(clippy::disallowed_methods, reason = "tests run on the machine")]

mod confirmation;
mod leases;
mod merges;
mod peers;
mod reads;
mod regions;
mod revocations;
mod support;
mod transactions;
mod watch;
