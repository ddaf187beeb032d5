//! Tests the checker of strict serializability: it accepts the answers of a correct server, and finds each planted bug.
//!
//! - `simulate`: clients and a server in virtual time, correct or with one bug.
//! - `planted`: one test for each type of bug.
//! - `compares`: compares of ranges.
//! - `unknown`: what requests without an answer may have done, and what not.
//! - `second`: a general checker, which searches for an order, agrees on thousands of small histories.

mod compares;
mod planted;
mod second;
mod simulate;
mod unknown;
