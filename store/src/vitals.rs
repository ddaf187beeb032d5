//! Measures a store for its page in the console. It sends nothing to do so: the round trips are those of the support that stores with
//! common regions exchange anyway. A report has the same size in any cluster.

use std::cmp::Reverse;
use std::collections::BTreeMap;
use std::path::Path;

use braid_host::Host;
use braid_insight::vitals::LISTED_MAX;
use braid_proto::id::StoreId;
use braid_proto::pb::{StoreVitals, ThreadCpu};
use braid_world::{machine, world};
use tokio::time::Instant;

use crate::process::{self, Threads};

/// Measures from one call to the next.
pub struct VitalsMeter {
    store_id: StoreId,
    /// `None` in a simulation, where nothing may depend on the machine.
    last: Option<Usage>,
}

/// What the process has used since its start.
struct Usage {
    at: Instant,
    cpu_ticks: u64,
    disk_bytes: [u64; 2],
    threads: Threads,
}

impl VitalsMeter {
    /// Begins the first step.
    pub fn start(store_id: StoreId) -> Self {
        Self { store_id, last: (!world::is_simulated()).then(Usage::now) }
    }

    /// Ends a step, and begins the next.
    pub fn take(&mut self, host: &Host) -> StoreVitals {
        let (mut figures, mut round_trips) = host.take_timings();
        let answering_stores = round_trips.len() as u32;
        round_trips.truncate(LISTED_MAX);
        let mut vitals =
            StoreVitals { store_id: self.store_id.0, round_trips, answering_stores, ..StoreVitals::default() };
        if let Some(last) = &mut self.last {
            let before = std::mem::replace(last, Usage::now());
            let ms = (last.at - before.at).as_millis() as u64;
            let disk = |way: usize| per_second(last.disk_bytes[way].saturating_sub(before.disk_bytes[way]), ms);
            let cache = host.db().take_cache_hits();
            figures.cpu_percent = per_second(last.cpu_ticks.saturating_sub(before.cpu_ticks), ms) as u32;
            figures.memory_bytes = process::memory_bytes();
            (figures.disk_read_bytes_per_second, figures.disk_written_bytes_per_second) = (disk(0), disk(1));
            (figures.cache_lookups, figures.cache_hits) = (cache.lookups, cache.hits);
            vitals.threads = busiest(&before.threads, &last.threads, ms);
            vitals.cpu_percent_limit = (100.0 * machine::cores()) as u32;
            vitals.memory_bytes_limit = machine::memory(Path::new("/")).unwrap_or(0);
        }
        StoreVitals { figures: Some(figures), ..vitals }
    }
}

impl Usage {
    fn now() -> Self {
        Self {
            at: Instant::now(),
            cpu_ticks: process::cpu_ticks().unwrap_or(0),
            disk_bytes: process::disk_bytes(),
            threads: process::threads(),
        }
    }
}

/// A step counts as at least a second: the kernel's counters are too coarse for less.
fn per_second(amount: u64, ms: u64) -> u64 {
    let ms = ms.max(1_000);
    (amount * 1_000 + ms / 2) / ms
}

/// The CPU that threads have used within `ms`, by their names without numbers.
fn busiest(before: &Threads, after: &Threads, ms: u64) -> Vec<ThreadCpu> {
    let mut ticks_by_name: BTreeMap<&str, Vec<u64>> = BTreeMap::new();
    for (id, thread) in after {
        let name = thread.name.trim_end_matches(|last: char| last.is_ascii_digit() || last == '-');
        let earlier = before.get(id).map_or(0, |thread| thread.cpu_ticks);
        ticks_by_name.entry(name).or_default().push(thread.cpu_ticks.saturating_sub(earlier));
    }
    let groups = ticks_by_name.into_iter().map(|(name, ticks)| ThreadCpu {
        name: name.to_owned(),
        threads: ticks.len() as u32,
        cpu_percent: per_second(ticks.iter().sum(), ms) as u32,
        busiest_percent: per_second(ticks.iter().copied().max().unwrap_or(0), ms) as u32,
    });
    let mut groups: Vec<ThreadCpu> = groups.collect();
    groups.sort_by_key(|group| Reverse(group.cpu_percent));
    groups.truncate(LISTED_MAX);
    groups
}

#[cfg(test)]
mod tests {
    use super::*;
    use crate::process::Task;
    use crate::test_store::TestStore;

    #[test]
    fn threads_are_summed_up_by_name_while_they_come_and_go() {
        let thread = |(id, name, cpu_ticks): (&str, &str, u64)| {
            (std::ffi::OsString::from(id), Task { name: name.to_owned(), cpu_ticks })
        };
        let before = Threads::from([("1", "raft-0", 100), ("2", "raft-1", 100), ("3", "gone", 900)].map(thread));
        let after = Threads::from([("1", "raft-0", 400), ("2", "raft-1", 200), ("4", "new", 50)].map(thread));
        let groups = busiest(&before, &after, 10_000);
        let rows: Vec<_> =
            groups.iter().map(|of| (of.name.as_str(), of.threads, of.cpu_percent, of.busiest_percent)).collect();
        assert_eq!(rows, [("raft", 2, 40, 30), ("new", 1, 5, 5)]);
    }

    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn a_running_store_has_figures() {
        let store = TestStore::open(1);
        let vitals = VitalsMeter::start(StoreId(7)).take(&store.host);
        assert!(vitals.store_id == 7 && vitals.cpu_percent_limit > 0, "{vitals:?}");
        let has_process = vitals.figures.unwrap().memory_bytes > 0 && !vitals.threads.is_empty();
        assert_eq!(has_process, cfg!(target_os = "linux"));
        store.close().await;
    }
}
