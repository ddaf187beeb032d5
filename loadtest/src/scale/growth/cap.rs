//! The stores' share of a CPU, and what three stores bear with it. The same share gives three times the puts on one machine as on another,
//! so it is chosen by the rate that it gives. Each measurement is a closed loop on a new cluster.

use anyhow::ensure;
use serde::Serialize;

use super::{Bench, CLIENTS_PER_CAPPED_STORE, FIRST_STORES, Part, generate};
use crate::runner;
use crate::workload::Workload;

/// The first share that is tried, in percent.
const FIRST_PERCENT: f64 = 4.0;
const TRIES_MAX: usize = 5;
/// By this part, a rate may miss the wanted one. Two measurements with the same share differ by about as much.
const TOLERANCE: f64 = 0.1;

/// A limit on each store's CPU, and its effect.
#[derive(Debug, Clone, Copy, Default, Serialize)]
pub struct Cap {
    /// Of one CPU; 0: no limit.
    pub percent: f64,
    /// Puts per second of three stores.
    pub bears: f64,
}

impl Cap {
    /// Measures what the stores bear with this share. Without one, it looks for the share that gives the plan's rate.
    pub(super) async fn measure(bench: Bench<'_>, part: Part, percent: Option<f64>) -> anyhow::Result<Self> {
        let mut cap = Self::of(bench, part, percent.unwrap_or(FIRST_PERCENT)).await?;
        for _ in 1..TRIES_MAX {
            let Some(better) = cap.better(bench.plan.capped_rate).filter(|_| percent.is_none()) else { break };
            cap = Self::of(bench, part, better).await?;
        }
        ensure!(cap.bears > 0.0, "the stores served no put: raise --store-cpu-percent or --seconds");
        Ok(cap)
    }

    async fn of(bench: Bench<'_>, part: Part, percent: f64) -> anyhow::Result<Self> {
        let plan = bench.plan;
        let (_folder, cluster) = bench.start_capped(part, percent).await?;
        let clients = FIRST_STORES * plan.clients_per_store.unwrap_or(CLIENTS_PER_CAPPED_STORE);
        let load = runner::Plan { warmup: plan.warmup, ..plan.load(&cluster, Workload::Put, clients) };
        let bears = generate(load).await?.operations_per_second;
        eprintln!("{}: measured --store-cpu-percent {percent} --bears {bears:.0}", part.name());
        Ok(Self { percent, bears })
    }

    /// A share that should come closer to the wanted rate; none if this one is close enough, or the best there is.
    fn better(self, wanted: f64) -> Option<f64> {
        let factor = (wanted / self.bears).clamp(0.25, 4.0);
        let percent = ((10.0 * self.percent * factor).round() / 10.0).clamp(0.1, 100.0);
        ((self.bears - wanted).abs() > TOLERANCE * wanted && percent != self.percent).then_some(percent)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_share_follows_the_rate_in_bounded_steps() {
        let better = |percent, bears| Cap { percent, bears }.better(1_100.0);
        assert_eq!([better(8.0, 2_900.0), better(4.0, 0.0), better(50.0, 100.0)], [3.0, 16.0, 100.0].map(Some));
        assert_eq!([better(3.4, 1_000.0), better(100.0, 100.0)], [None, None]);
    }
}
