//! The vitals of all stores and of the processes without one, at placement's leader: the newest report of each in full, and its figures
//! for an hour. That is 26 KB for each.

use std::collections::{BTreeMap, VecDeque};

use braid_proto::pb::suspect::Kind;
use braid_proto::pb::{ProcessVitals, Reporter, SlowRequest, StoreFigures, StoreVitals};
use braid_proto::slow_thresholds::SATURATED_PERCENT;

use crate::{STEP_MS, STEPS};

/// A process whose workers wake up this late is short of CPU.
pub const LATE_WORKERS_MS: u32 = 20;
/// A process is also short of CPU if it uses up its CPU quota in this many of a hundred periods.
const THROTTLED_PERCENT: u32 = 25;
/// The most thread names in a report, and the most round trips.
pub const LISTED_MAX: usize = 16;
/// A step is out of date this long after it has begun: it is reported after its end, and the next report may be lost.
const CURRENT_MS: u64 = 4 * STEP_MS;

#[derive(Debug, Default)]
pub struct VitalsTable {
    /// By the id of the store and that of the process, of which one is 0.
    histories: BTreeMap<(u64, u64), VitalsHistory>,
    pub(crate) slow: Vec<SlowStore>,
}

/// A store that the planner finds slow at the moment.
#[derive(Clone, Debug)]
pub struct SlowStore {
    pub store_id: u64,
    /// What is to blame.
    pub kind: Kind,
    /// See `Suspect::may_be_cpu`.
    pub may_be_cpu: bool,
    /// What takes how long, for people.
    pub evidence: String,
    /// That time.
    pub ms: u32,
    /// Whether most stores are much faster.
    pub stands_out: bool,
}

/// The separate proxies that report, by whether they use all the CPU that they may.
#[derive(Debug, Default)]
pub struct ProxySaturation {
    /// The names of those that have done so in both of their last two steps, in order.
    pub saturated: Vec<String>,
    /// The number of the others.
    pub others: usize,
}

#[derive(Debug, Default)]
pub(crate) struct VitalsHistory {
    /// Empty for a store, like `name`.
    pub role: String,
    pub name: String,
    pub newest: StoreVitals,
    /// The oldest first.
    pub steps: VecDeque<StoreFigures>,
}

impl VitalsTable {
    /// Adds a store's step at `unix_ms`, or replaces it. Steps may come in any order.
    pub fn add(&mut self, unix_ms: u64, vitals: StoreVitals) {
        self.histories.entry((vitals.store_id, 0)).or_default().add(unix_ms, vitals);
    }

    /// The same for a process without a store.
    pub fn add_process(&mut self, unix_ms: u64, reporter: &Reporter, process: ProcessVitals) {
        let history = self.histories.entry((0, reporter.member_id)).or_default();
        (history.role, history.name) = (process.role, reporter.name.clone());
        history.add(unix_ms, process.vitals.unwrap_or_default());
    }

    /// Drops older steps, and the histories that have no others.
    pub fn forget_before(&mut self, unix_ms: u64) {
        self.histories.retain(|_, history| {
            let old = history.steps.partition_point(|step| step.unix_ms < unix_ms);
            history.steps.drain(..old);
            !history.steps.is_empty()
        });
    }

    /// The last report of a store, however old.
    pub fn newest(&self, store_id: u64) -> Option<&StoreVitals> {
        self.store(store_id).map(|history| &history.newest)
    }

    /// The steps that a store has reported, the oldest first.
    pub fn hour(&self, store_id: u64) -> Vec<StoreFigures> {
        self.store(store_id).map(|history| history.steps.iter().copied().collect()).unwrap_or_default()
    }

    /// The last reports of the processes without a store that still report, by role and name.
    pub fn processes(&self, now_ms: u64) -> Vec<ProcessVitals> {
        let mut others: Vec<&VitalsHistory> = self.current(now_ms).filter(|history| !history.role.is_empty()).collect();
        others.sort_by(|a, b| (&a.role, &a.name).cmp(&(&b.role, &b.name)));
        let report = |history: &VitalsHistory| ProcessVitals {
            role: history.role.clone(),
            name: history.name.clone(),
            vitals: Some(history.newest.clone()),
        };
        others.into_iter().map(report).collect()
    }

    /// Late workers alone do not count: other processes on the machine cause them too.
    pub fn proxy_saturation(&self, now_ms: u64) -> ProxySaturation {
        let mut found = ProxySaturation::default();
        for history in self.current(now_ms).filter(|history| history.role == "proxy") {
            let is_saturated = |step: &&StoreFigures| {
                step.throttled_percent >= THROTTLED_PERCENT || history.used_percent(step) >= SATURATED_PERCENT
            };
            match history.steps.iter().rev().take(2).filter(is_saturated).count() {
                2 => found.saturated.push(history.name.clone()),
                _ => found.others += 1,
            }
        }
        found.saturated.sort();
        found
    }

    /// See `SlowRequest::short_of_cpu`. `reporters` are all proxies and stores. A server's proxy has the name of its store.
    pub fn short_of_cpu(&self, request: &SlowRequest, reporters: &[Reporter]) -> String {
        let was_short = |reporter: &&Reporter| {
            self.histories.get(&(reporter.store_id, reporter.member_id)).is_some_and(|history| {
                let step = history.steps.iter().rev().find(|step| step.unix_ms <= request.unix_ms);
                step.filter(|step| request.unix_ms < step.unix_ms + STEP_MS).is_some_and(|step| {
                    step.machine_percent >= SATURATED_PERCENT || history.lack_of_cpu(step).is_some()
                })
            })
        };
        let is_an_end = |reporter: &&Reporter| {
            reporter.name == request.reporter || (request.store_id != 0 && reporter.store_id == request.store_id)
        };
        reporters.iter().filter(is_an_end).find(was_short).map(|reporter| reporter.name.clone()).unwrap_or_default()
    }

    fn store(&self, store_id: u64) -> Option<&VitalsHistory> {
        self.histories.get(&(store_id, 0))
    }

    /// Those that still report.
    pub(crate) fn current(&self, now_ms: u64) -> impl Iterator<Item = &VitalsHistory> {
        let is_recent = move |step: &StoreFigures| now_ms <= step.unix_ms + CURRENT_MS;
        self.histories.values().filter(move |history| history.steps.back().is_some_and(is_recent))
    }
}

impl VitalsHistory {
    fn add(&mut self, unix_ms: u64, vitals: StoreVitals) {
        let figures = StoreFigures { unix_ms, ..vitals.figures.unwrap_or_default() };
        let Self { newest, steps, .. } = self;
        if steps.back().is_none_or(|last| last.unix_ms <= unix_ms) {
            *newest = StoreVitals { figures: Some(figures), ..vitals };
        }
        steps.reserve_exact(STEPS as usize + 1 - steps.len());
        match steps.binary_search_by_key(&unix_ms, |step| step.unix_ms) {
            Ok(at) => steps[at] = figures,
            Err(at) => steps.insert(at, figures),
        }
        if steps.len() > STEPS as usize {
            steps.pop_front();
        }
    }

    /// What the process used of its cores in `step`.
    fn used_percent(&self, step: &StoreFigures) -> u32 {
        step.cpu_percent.saturating_mul(100).checked_div(self.newest.cpu_percent_limit).unwrap_or(0)
    }

    /// What shows that the process was short of CPU in `step`, if anything does.
    pub(crate) fn lack_of_cpu(&self, step: &StoreFigures) -> Option<String> {
        let (throttled, late_ms) = (step.throttled_percent, step.wake_micros / 1_000);
        let used = self.used_percent(step);
        if throttled >= THROTTLED_PERCENT {
            Some(format!(
                "it exhausts its CPU quota in {throttled} % of the periods, and its workers wake up {late_ms} ms late"
            ))
        } else if used >= SATURATED_PERCENT {
            Some(format!("its process uses {} % of its cores", used.min(100)))
        } else {
            (late_ms >= LATE_WORKERS_MS).then(|| format!("its workers wake up {late_ms} ms late"))
        }
    }

    /// The same for memory.
    pub(crate) fn lack_of_memory(&self, step: &StoreFigures) -> Option<String> {
        let limit = self.newest.memory_bytes_limit;
        let used = step.memory_bytes.saturating_mul(100).checked_div(limit)?;
        (used >= u64::from(SATURATED_PERCENT))
            .then(|| format!("its process uses {used} % of its {} MiB limit", limit >> 20))
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_newest_hour_is_kept_whatever_the_order_of_reports() {
        let mut stores = VitalsTable::default();
        for step in (200..500).chain((0..300).rev()) {
            stores.add(step, StoreVitals { store_id: 1, memory_bytes_limit: step, ..StoreVitals::default() });
        }
        assert!(stores.hour(1).iter().map(|step| step.unix_ms).eq(500 - STEPS..500));
        assert_eq!(stores.newest(1).unwrap().memory_bytes_limit, 499);
        stores.forget_before(499);
        assert_eq!(stores.hour(1).len(), 1);
        stores.forget_before(500);
        assert_eq!(stores.newest(1), None);
    }

    #[test]
    fn a_slow_request_names_the_end_that_lacked_cpu_at_its_time() {
        let reporters = [(0, 7, "x1"), (0, 8, "n1"), (1, 0, "n1"), (2, 0, "n2")]
            .map(|(store_id, member_id, name)| Reporter { store_id, member_id, name: name.to_owned() });
        let late = |store_id| {
            let figures = Some(StoreFigures { wake_micros: 50_000, ..StoreFigures::default() });
            StoreVitals { store_id, figures, ..StoreVitals::default() }
        };
        let mut stores = VitalsTable::default();
        let proxy = ProcessVitals { role: "proxy".to_owned(), name: String::new(), vitals: Some(late(0)) };
        stores.add_process(0, &reporters[0], proxy);
        stores.add(STEP_MS, late(1));
        let figures = Some(StoreFigures { machine_percent: 100, ..StoreFigures::default() });
        stores.add(2 * STEP_MS, StoreVitals { store_id: 2, figures, ..StoreVitals::default() });
        for (proxy, store_id, step, named) in [
            ("x1", 2, 0, "x1"),
            ("x1", 2, 1, ""),
            ("x1", 1, 1, "n1"),
            ("n1", 2, 1, "n1"),
            ("n1", 0, 0, ""),
            ("x1", 2, 2, "n2"),
        ] {
            let (unix_ms, reporter) = (step * STEP_MS + 5, proxy.to_owned());
            let request = SlowRequest { unix_ms, reporter, store_id, ..SlowRequest::default() };
            assert_eq!(stores.short_of_cpu(&request, &reporters), named, "{request:?}");
        }
        assert_eq!(stores.processes(STEP_MS).iter().map(|process| &process.name).collect::<Vec<_>>(), ["x1"]);
        assert!(stores.processes(CURRENT_MS + 1).is_empty());
    }
}
