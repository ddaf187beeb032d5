//! Texts for administrators about operators, stores and regions.

use braid_control::pb::OperatorState;
use braid_planner::{EndedOperator, Operator, SchedulerKind};
use braid_proto::id::StoreId;
use braid_proto::text::counted;

use crate::regions::dispatch::OperatorDispatcher;

/// How many ids or names a text lists at most.
const LISTED_MAX: usize = 5;

pub fn running(operator: &Operator, now_ms: u64) -> OperatorState {
    OperatorState {
        id: operator.id.0,
        region_id: operator.plan.region.0,
        by: operator.plan.by.to_string(),
        why: operator.plan.why.clone(),
        steps: operator.plan.steps.iter().map(ToString::to_string).collect(),
        at: operator.at as u32,
        seconds: now_ms.saturating_sub(operator.started_ms) / 1_000,
        said: operator.message.clone(),
        state: "running".to_owned(),
    }
}

/// An operator in progress, as one line: its age, its current step and since when, and its last message.
pub fn line(operator: &Operator, now_ms: u64) -> String {
    let seconds = |since_ms: u64| now_ms.saturating_sub(since_ms) / 1_000;
    let (steps, at) = (&operator.plan.steps, operator.at);
    let step = steps.get(at).map_or_else(|| "ends".to_owned(), ToString::to_string);
    let said = if operator.message.is_empty() { String::new() } else { format!(" ({})", operator.message) };
    format!(
        "{} on {} by {}, in progress for {} s, is at step {} of {} for {} s: {step}{said}",
        operator.id,
        operator.plan.region,
        operator.plan.by,
        seconds(operator.started_ms),
        steps.len().min(at + 1),
        steps.len(),
        seconds(operator.step_since_ms)
    )
}

/// Whether a scheduler is paused in new clusters.
pub fn begins_paused(kind: SchedulerKind, defaults_paused: &[String]) -> bool {
    defaults_paused.iter().any(|name| name == kind.name())
}

/// Says that a scheduler is paused, and how to resume it.
pub fn paused(kind: SchedulerKind, defaults_paused: &[String]) -> String {
    let default = if begins_paused(kind, defaults_paused) { ", as in every new cluster" } else { "" };
    format!("{kind} is paused{default}; `braid admin scheduler resume {kind}` resumes it")
}

pub fn ended(ended: &EndedOperator) -> OperatorState {
    OperatorState {
        said: ended.outcome.to_string(),
        state: ended.outcome.name().to_owned(),
        ..running(&ended.operator, ended.at_ms)
    }
}

/// `r1, r2 and 7 more`.
pub fn listed(all: impl ExactSizeIterator<Item: ToString>) -> String {
    let count = all.len();
    let first: Vec<String> = all.take(LISTED_MAX).map(|one| one.to_string()).collect();
    match count.saturating_sub(LISTED_MAX) {
        0 => first.join(", "),
        more => format!("{} and {more} more", first.join(", ")),
    }
}

/// `1 region (r7)` or `2 regions (r7, r8)`.
pub fn regions_named(ids: impl ExactSizeIterator<Item: ToString>) -> String {
    format!("{} ({})", counted(ids.len(), "region", "regions"), listed(ids))
}

/// Why nothing moves away from a store that is being drained, or why it is not known whether it is empty. Empty if something is moving, or
/// if the store is empty.
pub fn drain_waits(dispatch: &OperatorDispatcher, store: StoreId) -> String {
    let (planner, now_ms) = (dispatch.planner(), dispatch.now_ms());
    let Some(map) = planner.map().store(store).filter(|store| planner.config().is_drained(store)) else {
        return String::new();
    };
    let leaves = |operator: &&Operator| {
        planner.map().region(operator.plan.region).is_some_and(|region| region.reported.region.peer_on(store).is_some())
    };
    if planner.operators().active().any(|operator| leaves(&operator)) {
        return String::new();
    }
    if map.replicas.is_empty() {
        return dispatch.complete_map().err().unwrap_or_default();
    }
    if let Err(why) = dispatch.ready() {
        return why;
    }
    if planner.is_paused(SchedulerKind::Drain) {
        return "the drain scheduler is paused; `braid admin scheduler resume drain` resumes it".to_owned();
    }
    let proposal = planner.propose(SchedulerKind::Drain, now_ms);
    if proposal.plans.is_empty() { proposal.message } else { String::new() }
}
