//! The manual's tour and example programs, run unchanged.

mod examples;
mod tour;
