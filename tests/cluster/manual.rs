//! The manual's tour, example programs and page on standbys, run unchanged.

mod examples;
mod standby;
mod tour;
