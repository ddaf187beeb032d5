//! Random programs with predictable answers: what the differential comparison sends, and how it compares.
//!
//! 1. [`RequestProgram::draw`] creates program `n` of a seed: requests over a few keys, written for an empty store.
//! 2. The caller adapts each request to the store's current revision ([`ProgramBase`]), sends it, and asks an
//!    [`EtcdModel`](crate::model::EtcdModel) for the right answer. [`compare()`] finds the first field that differs.
//! 3. [`shrink()`] makes a failing program small, by running candidates in the same way.
//!
//! Requests are sent one at a time, and no other client may write meanwhile, because the model has to know every revision. What concurrent
//! clients may see is checked by `serializability`.

mod compare;
mod generate;
mod print;
mod probabilities;
mod program;
mod shrink;
mod simplify;

pub use compare::{FieldMismatch, compare};
pub use generate::{LEASES, ProgramShape, universe};
pub use program::{ORIGIN, ProgramBase, RequestProgram};
pub use shrink::shrink;

#[cfg(test)]
mod tests;
