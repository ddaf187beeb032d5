//! Names the likely causes of slowness, for the console's first screen. A suspect is a hint for people: nothing acts on it.
//!
//! A healthy cluster must have none. So it is not enough to be the slowest store or the busiest client, which every cluster has: each rule
//! also has a floor, and ignores single hiccups. `docs/operations/slow.md` lists the limits.

use std::cmp::Reverse;

use braid_proto::pb::{LoadSources, SlowRequest, Suspect};

use crate::STEP_MS;
use crate::vitals::VitalsTable;

mod clients;
mod stores;
#[cfg(test)]
mod tests;

/// How far back the evidence goes.
pub const WINDOW_MS: u64 = 3 * STEP_MS;
/// The most suspects of one kind.
const NAMED_MAX: usize = 3;

/// The suspects by kind, and within a kind the worst first. `slow` and `load` are those of the last [`WINDOW_MS`], of which `load` covers
/// `load_seconds`.
pub fn find(
    vitals: &VitalsTable,
    now_ms: u64,
    slow: &[SlowRequest],
    load: &LoadSources,
    load_seconds: u64,
) -> Vec<Suspect> {
    let seconds = load_seconds.max(1);
    let mut suspects = stores::find(vitals, now_ms);
    let unexplained = unexplained(slow, &suspects);
    suspects.extend(clients::heavy(&unexplained, load, seconds));
    suspects.extend(clients::contended(&unexplained, load, seconds));
    suspects.extend(clients::unread(load, seconds));
    suspects
}

/// The user whose load slows the other users, if any. `slow` and `load` are those of the last [`WINDOW_MS`]. `has_limit` says whether a
/// user has a request limit.
pub fn heavy_user(
    vitals: &VitalsTable,
    now_ms: u64,
    slow: &[SlowRequest],
    load: &LoadSources,
    has_limit: impl Fn(&str) -> bool,
) -> Option<Suspect> {
    let suspects = stores::find(vitals, now_ms);
    let has_slow_store = suspects.iter().any(|suspect| stores::is_slow_store(suspect) && !suspect.may_be_cpu);
    clients::heavy_user(&unexplained(slow, &suspects), load, WINDOW_MS / 1_000, has_slow_store, has_limit)
}

/// On a slow store, requests wait for each other without being at fault.
fn unexplained<'s>(slow: &'s [SlowRequest], suspects: &[Suspect]) -> Vec<&'s SlowRequest> {
    slow.iter().filter(|request| suspects.iter().all(|suspect| !stores::explains(suspect, request))).collect()
}

/// The suspects with the highest figures.
fn worst(suspects: impl Iterator<Item = (u64, Suspect)>) -> Vec<Suspect> {
    let mut suspects: Vec<_> = suspects.collect();
    suspects.sort_by_key(|(figure, _)| Reverse(*figure));
    suspects.into_iter().take(NAMED_MAX).map(|(_, suspect)| suspect).collect()
}
