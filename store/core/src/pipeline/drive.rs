//! Continues the pipeline after an event, and survives a panic in it.
//!
//! A panic leaves the leadership in an inconsistent state: there may be a write without its number, or a number that nobody waits for. To
//! continue from there could produce wrong responses, or wait forever. So the leadership ends as if leadership had been lost, and the shell
//! starts a new term. Effects from before the panic are carried out.

use std::any::Any;
use std::panic::{AssertUnwindSafe, catch_unwind};

use super::role::PipelineRole;
use super::{Effect, Pipeline};
use crate::view::{BaseView, Damaged};

impl<R, W> Pipeline<R, W> {
    /// Evaluates and requests numbers as far as possible. Call this after every event. `max_seen_revision` is the newest revision that this
    /// process has heard of.
    ///
    /// # Errors
    /// Some data under `base` cannot be read. Requests that needed it are answered with etcd's corruption error, and the region repeats its
    /// own work later. Everything else continues.
    pub fn drive(
        &mut self,
        base: &dyn BaseView,
        max_seen_revision: i64,
        effects: &mut Vec<Effect<R, W>>,
    ) -> Result<(), Damaged> {
        let Some(term) = self.leading() else { return Ok(()) };
        let pumped = catch_unwind(AssertUnwindSafe(|| self.evaluate_all(base, max_seen_revision, effects)));
        pumped.unwrap_or_else(|panic| {
            self.enter(PipelineRole::Following, effects);
            effects.push(Effect::Panicked { term, why: panic_message(&*panic).to_owned() });
            Ok(())
        })
    }
}

fn panic_message(panic: &(dyn Any + Send)) -> &str {
    let formatted = panic.downcast_ref::<String>().map(String::as_str);
    formatted.or_else(|| panic.downcast_ref::<&str>().copied()).unwrap_or("a panic without a message")
}
