//! Suspects among the stores. A figure counts with the lower value of a store's last two steps.
//!
//! The scheduler that moves leaders off slow stores has higher limits, and only ever picks a minority, because its mistakes have a price.

use braid_proto::pb::suspect::Kind;
use braid_proto::pb::{SlowRequest, StoreFigures, Suspect};

use super::{WINDOW_MS, worst};
use crate::STEP_MS;
use crate::vitals::{History, Stores};

/// From this multiple on, a time stands out from another.
const FACTOR: u64 = 5;
/// A shorter time never stands out.
const NOTICED_MICROS: u64 = 20_000;
/// A sync or a late thread is slow from here on, even if all stores are alike.
const SLOW_MICROS: u64 = 100_000;
/// Stores at distant sites answer within this time. A shorter round trip is suspect only if it has grown.
const DISTANT_MICROS: u64 = 150_000;
/// A process that uses this share of its cores has none to spare.
const BUSY_PERCENT: u64 = 90;

type Figure = fn(&StoreFigures) -> u32;
const SYNC: Figure = |step| step.sync_micros;
const LATE: Figure = |step| step.late_micros;
const ROUND_TRIP: Figure = |step| step.round_trip_micros;

pub(super) fn find(stores: &Stores, now_ms: u64) -> Vec<Suspect> {
    // A step is reported after its end.
    let since_ms = now_ms.saturating_sub(WINDOW_MS + 2 * STEP_MS);
    let is_current = |store: &&History| store.steps.iter().nth_back(1).is_some_and(|step| step.unix_ms >= since_ms);
    let stores: Vec<&History> = stores.histories().filter(is_current).collect();
    let (sync, round_trip) = (median(&stores, SYNC), median(&stores, ROUND_TRIP));
    let mut suspects = worst(stores.iter().filter_map(|store| slow_disk(store, sync)));
    suspects.extend(worst(stores.iter().filter_map(|store| slow_network(store, round_trip))));
    suspects.extend(worst(stores.iter().copied().filter_map(short_of_cpu)));
    suspects
}

/// Whether the store of `suspect` is reason enough for `request` to be slow. A lack of CPU is not: clients cause it.
pub(super) fn explains(suspect: &Suspect, request: &SlowRequest) -> bool {
    suspect.store_id == request.store_id && suspect.kind() != Kind::ShortOfCpu
}

fn slow_disk(store: &History, usual: u64) -> Option<(u64, Suspect)> {
    let sync = lasting(store, SYNC);
    let evidence = if stands_out(sync, usual) {
        format!("a sync of its log takes {}, and {} on most stores", ms(sync), ms(usual))
    } else if sync >= SLOW_MICROS {
        format!("a sync of its log takes {}", ms(sync))
    } else {
        return None;
    };
    Some((sync, suspect(Kind::SlowDisk, store, evidence)))
}

fn slow_network(store: &History, usual: u64) -> Option<(u64, Suspect)> {
    let trip = lasting(store, ROUND_TRIP);
    // A store that wakes up late also reads answers late.
    if trip < NOTICED_MICROS.max(2 * lasting(store, LATE)) {
        return None;
    }
    let best = u64::from(store.steps.iter().map(ROUND_TRIP).filter(|micros| *micros > 0).min()?);
    let (is_long, has_grown) = (trip >= DISTANT_MICROS, stands_out(trip, best));
    let evidence = if stands_out(trip, usual) && (is_long || has_grown) {
        format!("a round trip to other stores takes {}, and {} from most stores", ms(trip), ms(usual))
    } else if is_long && has_grown {
        format!("a round trip to other stores takes {}, and took {} earlier", ms(trip), ms(best))
    } else {
        return None;
    };
    Some((trip, suspect(Kind::SlowNetwork, store, evidence)))
}

fn short_of_cpu(store: &History) -> Option<(u64, Suspect)> {
    let late = lasting(store, LATE);
    let used = (100 * lasting(store, |step| step.cpu_percent)).checked_div(store.newest.cpu_percent_limit.into());
    let evidence = match used {
        Some(percent @ BUSY_PERCENT..) => format!("its process uses {} % of its cores", percent.min(100)),
        // Syncs that take longer than usual also make the raft thread late.
        _ if late >= SLOW_MICROS && late > 2 * lasting(store, SYNC) => {
            format!("its raft thread wakes up {} late", ms(late))
        }
        _ => return None,
    };
    Some((late, suspect(Kind::ShortOfCpu, store, evidence)))
}

fn lasting(store: &History, figure: Figure) -> u64 {
    store.steps.iter().rev().take(2).map(figure).min().map_or(0, u64::from)
}

/// Among the stores that have the figure. Of two in the middle, the lower one.
fn median(stores: &[&History], figure: Figure) -> u64 {
    let mut values: Vec<u64> = stores.iter().map(|store| lasting(store, figure)).filter(|value| *value > 0).collect();
    values.sort_unstable();
    values.get(values.len().saturating_sub(1) / 2).copied().unwrap_or(0)
}

fn stands_out(micros: u64, usual: u64) -> bool {
    micros >= NOTICED_MICROS.max(FACTOR * usual)
}

fn suspect(kind: Kind, store: &History, evidence: String) -> Suspect {
    Suspect { kind: kind.into(), store_id: store.newest.store_id, evidence, ..Suspect::default() }
}

fn ms(micros: u64) -> String {
    if micros < 1_000 { "less than 1 ms".to_owned() } else { format!("{} ms", micros / 1_000) }
}
