//! The manual's tour, example programs, onboarding of tenants and page on standbys, run unchanged.

mod examples;
mod onboarding;
mod standby;
mod tour;
