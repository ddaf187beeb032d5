//! Suspects among stores and processes: the stores that the planner finds slow, and the processes that lack CPU or memory in both of their
//! last two steps.

use braid_proto::pb::suspect::Kind;
use braid_proto::pb::{SlowRequest, StoreFigures, Suspect};

use super::worst;
use crate::vitals::{SlowStore, VitalsHistory, VitalsTable};

#[cfg(test)]
pub(super) mod tests;

/// Round trips that all stores have are put down to distance, unless they have grown to this multiple within the hour.
const GROWN: u64 = 5;

pub(super) fn find(stores: &VitalsTable, now_ms: u64) -> Vec<Suspect> {
    // The first step of a process is that of its start.
    let judged = || stores.current(now_ms).filter(|history| history.steps.len() >= 2);
    let mut suspects = Vec::new();
    for kind in [Kind::SlowDisk, Kind::SlowNetwork, Kind::ShortOfCpu, Kind::ShortOfMemory] {
        suspects.extend(worst(judged().filter_map(|history| {
            let (figure, evidence) = lack(history, kind).or_else(|| verdict(&stores.slow, history, kind))?;
            let (store_id, role, process) = (history.newest.store_id, history.role.clone(), history.name.clone());
            let may_be_cpu =
                stores.slow.iter().any(|slow| (slow.store_id, slow.kind, slow.may_be_cpu) == (store_id, kind, true));
            Some((
                figure,
                Suspect { kind: kind.into(), may_be_cpu, store_id, role, process, evidence, ..Suspect::default() },
            ))
        })));
    }
    suspects
}

/// Whether the store of `suspect` is reason enough for `request` to be slow.
pub(super) fn explains(suspect: &Suspect, request: &SlowRequest) -> bool {
    suspect.store_id == request.store_id && is_slow_store(suspect)
}

/// A lack of CPU or memory does not count: clients cause it.
pub(super) fn is_slow_store(suspect: &Suspect) -> bool {
    matches!(suspect.kind(), Kind::SlowDisk | Kind::SlowNetwork)
}

/// A figure to order by, and the evidence.
fn lack(history: &VitalsHistory, kind: Kind) -> Option<(u64, String)> {
    let of = |step: &StoreFigures| match kind {
        Kind::ShortOfCpu => Some((u64::from(step.wake_micros), history.lack_of_cpu(step)?)),
        Kind::ShortOfMemory => Some((step.memory_bytes, history.lack_of_memory(step)?)),
        _ => None,
    };
    of(history.steps.iter().nth_back(1)?)?;
    of(history.steps.back()?)
}

fn verdict(slow: &[SlowStore], history: &VitalsHistory, kind: Kind) -> Option<(u64, String)> {
    let slow = slow.iter().find(|slow| slow.store_id == history.newest.store_id && slow.kind == kind)?;
    let micros = u64::from(slow.ms) * 1_000;
    if kind != Kind::SlowNetwork || slow.stands_out {
        return Some((micros, slow.evidence.clone()));
    }
    let best = history.steps.iter().map(|step| u64::from(step.round_trip_micros)).filter(|best| *best > 0).min()?;
    (micros >= GROWN * best)
        .then(|| (micros, format!("{}, and took {} ms earlier", slow.evidence, best.div_ceil(1_000))))
}
