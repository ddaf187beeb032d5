//! Everything that has a name in `run` and `compare`: repeated operations of workers (`workload`), watches (`watch`), puts beside idle
//! watches, and progress requests.

use std::fmt;
use std::str::FromStr;

use anyhow::Context;
use indicatif::ProgressBar;

use crate::loader::Loader;
use crate::progress;
use crate::report::RunReport;
use crate::runner::{self, RunPlan};
use crate::session::{SessionPool, SessionRetryPolicy};
use crate::watch::idle::IdleWatches;
use crate::watch::stream::WatchedKeys;
use crate::watch::{self, ShapeChange, WatchLoadShape, WatchScenario};
use crate::workload::Workload;
use crate::workload::kubernetes::objects;

/// Something that can be measured.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum Benchmark {
    /// Repeated operations of workers.
    Operations(Workload),
    /// Puts, with `IDLE_WATCHES` watches on keys that are never written.
    PutIdleWatchers,
    /// Progress requests, beside puts to the watched keys.
    WatchProgress,
    Watch(WatchScenario),
}

/// Number of watches for `PutIdleWatchers`, in the shape of `WatchScenario::Keys`.
pub const IDLE_WATCHES: usize = 10_000;

impl Benchmark {
    const NAMES: [(Self, &'static str); 5] = [
        (Self::PutIdleWatchers, "put-idle-watchers"),
        (Self::Watch(WatchScenario::Fanout), "watch-fanout"),
        (Self::Watch(WatchScenario::Keys), "watch-keys"),
        (Self::Watch(WatchScenario::Latency), "watch-latency"),
        (Self::WatchProgress, "watch-progress"),
    ];

    /// Whether the keys must exist before it starts.
    pub fn reads(self) -> bool {
        matches!(self, Self::Operations(workload) if workload.reads())
    }

    /// Every name, for help and errors; capital letters stand for numbers.
    pub fn names() -> Vec<&'static str> {
        let mut names = Workload::names();
        names.extend(Self::NAMES.map(|(_, name)| name));
        names
    }

    /// Its progress bar.
    pub fn bar(self, plan: &RunPlan) -> ProgressBar {
        progress::timing(&self.to_string(), plan.duration)
    }

    /// Puts the keys that it reads, unless they exist.
    pub async fn fill(self, plan: &RunPlan) -> anyhow::Result<()> {
        plan.keys.check()?;
        if !self.reads() {
            return Ok(());
        }
        let pool = SessionPool::new(&plan.endpoints, 1, SessionRetryPolicy::default());
        let loader = Loader::spread(&plan.endpoints, FILLERS);
        let bar = progress::counting("filling", plan.keys.count);
        if let Self::Operations(Workload::Kubernetes(_)) = self {
            objects::fill(&plan.keys, &pool, &loader, plan.seed, &bar).await?;
        } else if plan.keys.present(&pool).await? < plan.keys.count {
            plan.keys.fill(&loader, plan.seed, &bar).await?;
        }
        bar.finish_and_clear();
        Ok(())
    }

    /// Whether it only makes sense at a fixed rate.
    pub fn needs_rate(self) -> bool {
        matches!(self, Self::WatchProgress | Self::Watch(WatchScenario::Latency))
    }

    /// Runs it as described in `plan`, whose workload is ignored. There are as many watches as clients, in the default shape with `change`.
    /// Blocks the calling thread, which must not belong to a runtime.
    pub fn run(self, plan: &RunPlan, change: ShapeChange, bar: &ProgressBar) -> anyhow::Result<RunReport> {
        match self {
            Self::Operations(workload) => runner::run(&RunPlan { workload, ..plan.clone() }, bar),
            Self::PutIdleWatchers => {
                let shape = change.of(WatchLoadShape::of(WatchScenario::Keys, IDLE_WATCHES));
                let target = |number: usize| WatchedKeys::key(format!("idle/{number:010}").into());
                let held = IdleWatches::start(&plan.endpoints, shape, target).context("opening the idle watches")?;
                let report = runner::run(&RunPlan { workload: Workload::Put, ..plan.clone() }, bar)?;
                held.finish().context("the idle watches")?;
                Ok(RunReport { workload: self.to_string(), ..report })
            }
            Self::WatchProgress => {
                watch::progress::run(&RunPlan { workload: Workload::Put, ..plan.clone() }, &self.to_string(), bar)
            }
            Self::Watch(scenario) => {
                let watch = watch::WatchPlan {
                    scenario,
                    endpoints: plan.endpoints.clone(),
                    shape: change.of(WatchLoadShape::of(scenario, plan.clients)),
                    put_connections: plan.connections,
                    threads: plan.threads,
                    warmup: plan.warmup,
                    duration: plan.duration,
                    rate: plan.rate,
                    delivery_timeout: watch::DELIVERY_TIMEOUT,
                    keys: plan.keys.clone(),
                    seed: plan.seed,
                    servers: plan.servers.clone(),
                };
                watch::run(&watch, &self.to_string(), bar)
            }
        }
    }
}

impl FromStr for Benchmark {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        if let Some((measure, _)) = Self::NAMES.iter().find(|(_, name)| *name == text) {
            return Ok(*measure);
        }
        match text.parse() {
            Ok(workload) => Ok(Self::Operations(workload)),
            // If the text looks like a name with numbers, the error says what is wrong with it.
            Err(error) if !error.contains("is not one of") => Err(error),
            Err(_) => {
                let near = Self::names().into_iter().find(|name| name.starts_with(text) || text.starts_with(name));
                let hint = near.map_or_else(String::new, |name| format!("; did you mean {name}?"));
                Err(format!("{text:?} is not one of {}{hint}", Self::names().join(", ")))
            }
        }
    }
}

impl fmt::Display for Benchmark {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Operations(workload) => workload.fmt(f),
            _ => {
                let (_, name) = Self::NAMES.iter().find(|(measure, _)| measure == self).expect("all others are named");
                f.write_str(name)
            }
        }
    }
}

/// Puts in flight while keys are loaded.
pub const FILLERS: usize = 128;

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn everything_is_read_by_the_name_it_prints() {
        for (measure, name) in Benchmark::NAMES {
            assert_eq!(name.parse(), Ok(measure));
            assert_eq!(measure.to_string(), name);
        }
        assert_eq!("txn".parse(), Ok(Benchmark::Operations(Workload::Txn)));
        let error = "watch".parse::<Benchmark>().unwrap_err();
        assert!(error.contains("get-serializable") && error.contains("watch-latency"), "{error}");
    }
}
