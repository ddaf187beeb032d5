//! Tests the checker of strict serializability: it accepts the answers of a correct server, and finds each planted bug.
//!
//! - `simulate`: clients and a server in virtual time, correct or with one bug.
//! - `planted_bugs`: one test for each type of bug.
//! - `compares`: compares of ranges.
//! - `unknown_outcomes`: what requests without an answer may have done, and what not.
//! - `stateright_cross_check`: a general checker, which searches for an order, agrees on thousands of small histories.

mod compares;
mod planted_bugs;
mod simulate;
mod stateright_cross_check;
mod unknown_outcomes;
