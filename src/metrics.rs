//! `/metrics`: all metrics of the process, as Prometheus text.
//!
//! The page combines three sources: braid's own metrics (crate `metrics`), those of the raft log (crate `prometheus`, its default
//! registry), and a few about the process from `/proc`.

use std::collections::BTreeMap;
use std::fmt::{Display, Write as _};
use std::sync::{Arc, Mutex, PoisonError};
use std::time::{Duration, Instant, SystemTime, UNIX_EPOCH};

use metrics_exporter_prometheus::{BuildError, Matcher, PrometheusBuilder, PrometheusHandle};
use procfs::process::Process;
use prometheus::{Encoder as _, TextEncoder};
use rustix::time::{ClockId, clock_gettime};
use tokio::task::JoinHandle;
use tracing::error;

use crate::{open_files, version};

pub mod descriptions;

/// Upper bounds in seconds for all durations: from 50 µs, a read from memory, to 10 s, when clients give up.
const SECONDS: [f64; 17] =
    [0.000_05, 0.000_1, 0.000_2, 0.000_5, 0.001, 0.002, 0.005, 0.01, 0.02, 0.05, 0.1, 0.2, 0.5, 1.0, 2.0, 5.0, 10.0];
const BYTES: [f64; 10] =
    [256.0, 1024.0, 4096.0, 16384.0, 65536.0, 262_144.0, 1_048_576.0, 4_194_304.0, 16_777_216.0, 67_108_864.0];
/// Upper bounds for counts, such as the requests of one batch.
const COUNTS: [f64; 13] = [1.0, 2.0, 4.0, 8.0, 16.0, 32.0, 64.0, 128.0, 256.0, 512.0, 1024.0, 4096.0, 16384.0];
/// How often histograms are folded. Until then, their samples stay in memory.
const FOLD_EVERY: Duration = Duration::from_secs(5);
/// The series about another store are left out once none of them has changed for this long.
const STORE_IDLE_MAX: Duration = Duration::from_secs(600);

#[derive(Clone)]
pub struct Metrics {
    recorder: PrometheusHandle,
    /// Approximate start time of the process, in seconds since 1970.
    started: f64,
    stores: Arc<Mutex<StoreActivity>>,
}

/// For each store, the sum of its series and when that last changed. Processes are not told that a store was removed, and the recorder
/// cannot delete series. A store that is only down stays, because its send failures grow.
#[derive(Default)]
struct StoreActivity(BTreeMap<u64, (u64, Instant)>);

impl StoreActivity {
    fn without_idle(&mut self, page: &str, now: Instant) -> String {
        let sample = |line: &str| {
            let (store, rest) = line.strip_prefix("etcd_network_peer_")?.split_once("=\"s")?.1.split_once('"')?;
            Some((store.parse::<u64>().ok()?, rest.split_whitespace().next_back()?.parse::<u64>().unwrap_or(0)))
        };
        let mut sums = BTreeMap::new();
        page.lines().filter_map(sample).for_each(|(store, value)| *sums.entry(store).or_insert(0) += value);
        sums.retain(|store, sum| self.0.get(store).is_none_or(|(before, _)| before != sum));
        self.0.extend(sums.into_iter().map(|(store, sum)| (store, (sum, now))));
        let is_active = |line: &&str| sample(line).is_none_or(|(store, _)| now - self.0[&store].1 < STORE_IDLE_MAX);
        page.split_inclusive('\n').filter(is_active).collect()
    }
}

impl Metrics {
    /// Installs the recorder for the whole process. Call it once.
    pub fn install() -> Result<Self, BuildError> {
        let recorder = PrometheusBuilder::new()
            .set_buckets(&COUNTS)?
            .set_buckets_for_metric(Matcher::Suffix("_seconds".to_owned()), &SECONDS)?
            .set_buckets_for_metric(Matcher::Suffix("_bytes".to_owned()), &BYTES)?
            .install_recorder()?;
        for metric in descriptions::all() {
            // The recorder takes the descriptions of all kinds of metrics alike.
            metrics::describe_gauge!(metric.name(), metric.help());
        }
        metrics::gauge!("braid_build_info", "version" => version()).set(1.0);
        let started = SystemTime::now().duration_since(UNIX_EPOCH).unwrap_or_default().as_secs_f64();
        Ok(Self { recorder, started, stores: Arc::default() })
    }

    /// Folds histograms until the task is aborted.
    pub fn keep_folded(&self) -> JoinHandle<()> {
        let recorder = self.recorder.clone();
        tokio::spawn(async move {
            let mut ticks = tokio::time::interval(FOLD_EVERY);
            loop {
                ticks.tick().await;
                recorder.run_upkeep();
            }
        })
    }

    pub fn render(&self) -> String {
        let page = self.recorder.render();
        let mut page = self.stores.lock().unwrap_or_else(PoisonError::into_inner).without_idle(&page, Instant::now());
        let mut encoded = Vec::new();
        match TextEncoder::new().encode(&prometheus::gather(), &mut encoded) {
            Ok(()) => page.push_str(&String::from_utf8_lossy(&encoded)),
            Err(error) => error!(%error, "cannot write the raft log's metrics"),
        }
        process(&mut page, self.started);
        page
    }
}

/// Adds the kernel's figures about the process, with Prometheus's standard names. Omits what the kernel does not report.
fn process(page: &mut String, started: f64) {
    let own = Process::myself().ok();
    let pages = own.as_ref().and_then(|own| own.statm().ok());
    let (resident, reserved) =
        pages.map(|pages| (pages.resident * procfs::page_size(), pages.size * procfs::page_size())).unzip();
    let files = own.and_then(|own| own.fd_count().ok());
    let cpu = clock_gettime(ClockId::ProcessCPUTime);
    let cpu = cpu.tv_sec as f64 + cpu.tv_nsec as f64 / 1e9;
    let gauge = "gauge";
    metric(
        page,
        "process_start_time_seconds",
        gauge,
        "Start time of the process, in seconds since 1970.",
        Some(started),
    );
    metric(page, "process_cpu_seconds_total", "counter", "CPU time used by the process, in seconds.", Some(cpu));
    metric(page, "process_resident_memory_bytes", gauge, "Resident memory of the process, in bytes.", resident);
    metric(page, "process_virtual_memory_bytes", gauge, "Address space of the process, in bytes.", reserved);
    metric(page, "process_open_fds", gauge, "Open files and connections of the process.", files);
    metric(page, "process_max_fds", gauge, "Limit of open files and connections.", Some(open_files::limit()));
}

fn metric(page: &mut String, name: &str, kind: &str, help: &str, value: Option<impl Display>) {
    if let Some(value) = value {
        // Writing to a String cannot fail.
        let _ = write!(page, "# HELP {name} {help}\n# TYPE {name} {kind}\n{name} {value}\n");
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_process_page_has_prometheus_names() {
        let mut page = String::new();
        process(&mut page, 1_900_000_000.5);
        let names = [
            "process_resident_memory_bytes",
            "process_virtual_memory_bytes",
            "process_open_fds",
            "process_max_fds",
            "process_cpu_seconds_total",
        ];
        for name in names {
            let value = page.lines().find_map(|line| line.strip_prefix(name)?.trim().parse::<f64>().ok());
            assert!(value.is_some_and(|value| value > 0.0), "{name}: {page}");
        }
        assert!(page.contains("\nprocess_start_time_seconds 1900000000.5\n"), "{page}");
    }

    #[test]
    fn the_series_of_an_idle_store_are_left_out_until_one_changes() {
        let page = |failures| {
            format!("up 1\netcd_network_peer_a{{From=\"s4\"}} 0.5\netcd_network_peer_b{{To=\"s4\"}} {failures}\n")
        };
        let (mut stores, now) = (StoreActivity::default(), Instant::now());
        assert_eq!(stores.without_idle(&page(1), now), page(1));
        assert_eq!(stores.without_idle(&page(1), now + STORE_IDLE_MAX), "up 1\n");
        assert_eq!(stores.without_idle(&page(2), now + STORE_IDLE_MAX), page(2));
    }
}
