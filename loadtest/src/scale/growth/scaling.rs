//! Capacity and cost by number of stores, in a model: [time dilation](crate::scale::dilation) gives each thread of each server a core.
//!
//! 1. One cluster is started for each size, with little or no dilation. It gets a fixed layout (`copysets`), its keys, and some creates.
//! 2. The loads run in the order of [`ScalingLoad`], in which the dilation only rises (`clients`).
//! 3. A load is warmed up once. Its rounds are consecutive windows, each of which yields a row (`meter`, `figures`).
//!
//! All times in the results are on the servers' clocks.

use std::time::Duration;

use anyhow::{Context, ensure};
use serde::Serialize;
use tokio::time::sleep;

use super::{GrowthBench, GrowthPart, GrowthPlan, GrowthRow};
use crate::client::EndpointAddress;
use crate::cluster::{ClusterSetup, ProcessCluster};
use crate::resources;
use crate::scale::balance::RebalanceReport;
use crate::scale::dilation::Dilation;
use crate::session::{SessionPool, SessionRetryPolicy};

mod clients;
mod copysets;
pub(super) mod figures;
pub(super) mod meter;

use clients::{ClientPlan, RoundTimes};
use copysets::CopysetLayout;
use meter::Meter;

/// Clients for each store that saturate it with gets or puts. Creates have half as many.
const CLIENTS_PER_STORE: usize = 256;
/// Proxies that serve puts at a fixed rate, and watch them.
const PACED_PROXIES: usize = 3;
/// Puts at a fixed rate have enough clients for this latency.
const PACED_LATENCY_MAX: Duration = Duration::from_millis(32);
/// The shortest warm-up, on the servers' clocks. Followers apply entries up to 50 ms late, and cost less until then.
const WARMUP_MIN: Duration = Duration::from_millis(60);

/// What is measured under dilation.
#[derive(Debug, Clone, Copy, PartialEq, Eq, PartialOrd, Ord, clap::ValueEnum)]
pub enum ScalingLoad {
    /// Sockets of a store, --idle-seconds after some creates
    Idle,
    /// Puts at --rate, through three proxies
    PacedPut,
    /// The same, while each of these proxies has a watch of all keys
    WatchedPut,
    /// Uniform linearizable gets, in a closed loop
    Get,
    /// Uniform puts, in a closed loop
    Put,
    /// File creates over two regions, in a closed loop
    Create,
    /// Puts in a closed loop, and one watch of all keys on a proxy without other clients
    SaturatedWatch,
}

/// The parameters that only this part has.
#[derive(Debug, Clone)]
pub struct ScalingPlan {
    /// The dilation of closed loops is this times the number of stores.
    pub dilation_per_store: u32,
    /// Replaces that product in every cluster. The dilation affects the results, so this compares sizes under the same conditions.
    pub same_dilation: Option<u32>,
    /// The dilation while a cluster is set up or idle. Without any, a large cluster loses its leaders on a busy machine.
    pub start_dilation: u32,
    /// None: two for every three stores.
    pub proxies: Option<usize>,
    /// Replaces the plan's number of keys, so that a store holds as many in every cluster.
    pub keys_per_store: Option<u64>,
    /// Puts per second of the loads with a fixed rate.
    pub rate: f64,
    /// How long the cluster is idle before its sockets are counted, on the servers' clocks.
    pub idle: Duration,
}

/// The conditions of a row that comes from the model.
#[derive(Debug, Clone, Serialize)]
pub struct ModelConditions {
    /// How many times slower the servers' clocks ran.
    pub dilation: u32,
    /// The cores of the real machine that were busy, with any process.
    pub real_cores: f64,
    /// Why the row's rates and latencies cannot be trusted, if so.
    pub invalid: Option<String>,
}

impl ScalingLoad {
    /// All but `Idle`, which takes long.
    const USUAL: [Self; 6] =
        [Self::PacedPut, Self::WatchedPut, Self::Get, Self::Put, Self::Create, Self::SaturatedWatch];

    /// The name of one operation.
    pub(super) fn operation(self) -> &'static str {
        match self {
            Self::Idle => "idle second",
            Self::PacedPut => "paced put",
            Self::WatchedPut => "watched put",
            Self::Get => "get",
            Self::Put => "put",
            Self::Create => "create",
            Self::SaturatedWatch => "saturating watched put",
        }
    }

    fn is_paced(self) -> bool {
        matches!(self, Self::PacedPut | Self::WatchedPut)
    }
}

impl ScalingPlan {
    /// The proxies that serve closed loops.
    fn loaded_proxies(&self, stores: usize) -> usize {
        self.proxies.unwrap_or(2 * stores / 3)
    }

    fn started_proxies(&self, stores: usize) -> usize {
        self.proxies.unwrap_or(self.loaded_proxies(stores).max(PACED_PROXIES))
    }

    /// A fixed rate needs few cores, and a lower dilation gives more samples.
    fn dilation(&self, load: ScalingLoad, stores: usize) -> u32 {
        let saturated = self.same_dilation.unwrap_or(self.dilation_per_store * stores as u32);
        let needed = if load.is_paced() { (saturated / 5).max(20).min(saturated) } else { saturated };
        needed.max(self.start_dilation)
    }
}

/// Checks the parameters for a cluster of this size.
pub(super) fn check(plan: &GrowthPlan, stores: usize) -> anyhow::Result<()> {
    ensure!(plan.scaling.rate.is_finite() && plan.scaling.rate >= 1.0, "--rate: must be at least 1");
    ensure!(
        plan.scaling.started_proxies(stores) > 1 || !loads(plan).contains(&ScalingLoad::SaturatedWatch),
        "--proxies: saturated-watch needs at least 2. Add one, or choose other --workloads"
    );
    let (keys, regions) = (sized(plan, stores).keys.count, layout(plan, stores).regions());
    ensure!(regions as u64 <= keys, "--regions: {stores} stores would have {regions}, but there are only {keys} keys");
    Ok(())
}

pub(super) async fn run(
    bench: GrowthBench<'_>,
    part: GrowthPart,
    stores: usize,
    tell: &mut dyn FnMut(GrowthRow),
) -> anyhow::Result<()> {
    let (plan, layout) = (&sized(bench.plan, stores), layout(bench.plan, stores));
    let library_dir = tempfile::tempdir_in(bench.dir)?;
    let mut dilation = Dilation::new(bench.binary, library_dir.path())?;
    dilation.slow_to(plan.scaling.start_dilation).await?;
    let setup = ClusterSetup {
        role_counts: Some([plan.scaling.started_proxies(stores), plan.placements, 0]),
        env: dilation.env(),
        ..plan.setup(stores, layout.copysets() as u64)
    };
    let (_dir, mut cluster) = bench.start(setup).await?;
    layout.arrange(&cluster, &plan.keys).await?;
    plan.fill(&cluster).await?;

    let empty = GrowthRow::new(part, stores, RebalanceReport::default());
    let (mut unwatched, mut is_warm) = (Vec::new(), false);
    for load in loads(plan) {
        if !is_warm {
            warm_up(plan, &cluster, layout).await?;
        }
        // An idle cluster closes connections.
        is_warm = load != ScalingLoad::Idle;
        let rows = match load {
            ScalingLoad::Idle => idle(plan, &cluster, &dilation, empty.clone()).await.map(|row| vec![row]),
            _ => measure(plan, &cluster, &mut dilation, load, &empty).await,
        };
        // The exit of a process may explain the error.
        cluster.check()?;
        let mut rows = rows.with_context(|| format!("cannot measure {}s", load.operation()))?;
        match load {
            ScalingLoad::PacedPut => unwatched.clone_from(&rows),
            ScalingLoad::WatchedPut => figures::add_cost_of_watches(&mut rows, &unwatched),
            _ => {}
        }
        rows.into_iter().for_each(&mut *tell);
    }
    Ok(())
}

fn loads(plan: &GrowthPlan) -> Vec<ScalingLoad> {
    let mut loads = plan.workloads.clone().unwrap_or_else(|| ScalingLoad::USUAL.into());
    loads.sort_unstable();
    loads.dedup();
    loads
}

/// The plan with the keys of a cluster of this size.
fn sized(plan: &GrowthPlan, stores: usize) -> GrowthPlan {
    let mut plan = plan.clone();
    plan.keys.count = plan.scaling.keys_per_store.map_or(plan.keys.count, |keys| keys * stores as u64);
    plan.keys.value_bytes = plan.keys.value_bytes.max(clients::STAMP_BYTES);
    plan
}

fn layout(plan: &GrowthPlan, stores: usize) -> CopysetLayout {
    let regions = plan.regions(GrowthPart::Scaling, stores) as usize;
    CopysetLayout::new(stores, regions)
}

/// Gives all processes their routes and connections, and puts back leaders that the busy machine has cost their place.
async fn warm_up(plan: &GrowthPlan, cluster: &ProcessCluster, layout: CopysetLayout) -> anyhow::Result<()> {
    let endpoints = cluster.endpoints();
    for endpoint in endpoints.chunks(1) {
        plan.keys.present(&SessionPool::new(endpoint, 1, SessionRetryPolicy::default())).await?;
    }
    let creates = client_plan(plan, ScalingLoad::Create, cluster.stores.len(), &endpoints);
    ClientPlan { clients: 2 * cluster.stores.len(), endpoints, ..creates }.create_some().await?;
    layout.place(cluster).await
}

async fn idle(
    plan: &GrowthPlan,
    cluster: &ProcessCluster,
    dilation: &Dilation,
    mut row: GrowthRow,
) -> anyhow::Result<GrowthRow> {
    let factor = plan.scaling.start_dilation;
    let meter = Meter::new(cluster, dilation, factor);
    sleep((plan.scaling.idle * factor).saturating_sub(plan.duration)).await;
    let before = meter.sample()?;
    sleep(plan.duration).await;
    let (usage, model) = meter.between(&before, &meter.sample()?);
    let mut sockets = 0;
    for store in &cluster.stores {
        sockets = sockets.max(resources::sockets(store.process.pid())?);
    }
    // These counts do not depend on a free core.
    row.model = Some(ModelConditions { invalid: None, ..model });
    figures::add_idle(&mut row, sockets, &usage);
    Ok(row)
}

async fn measure(
    plan: &GrowthPlan,
    cluster: &ProcessCluster,
    dilation: &mut Dilation,
    load: ScalingLoad,
    empty: &GrowthRow,
) -> anyhow::Result<Vec<GrowthRow>> {
    let clients = client_plan(plan, load, cluster.stores.len(), &cluster.endpoints());
    eprintln!("{}: {}s, with a dilation of {}", empty.label(), load.operation(), clients.dilation);
    dilation.slow_to(clients.dilation).await?;
    let warmup = plan.warmup.max(WARMUP_MIN * clients.dilation);
    let times = RoundTimes { warmup, window: plan.duration, rounds: plan.rounds };
    let rounds = clients.run(times, &Meter::new(cluster, dilation, clients.dilation)).await?;
    Ok(rounds.into_iter().map(|round| figures::row(empty.clone(), &clients, round)).collect())
}

fn client_plan(plan: &GrowthPlan, load: ScalingLoad, stores: usize, proxies: &[EndpointAddress]) -> ClientPlan {
    let scaling = &plan.scaling;
    let (loaded, last) = (scaling.loaded_proxies(stores), proxies.len() - 1);
    let paced = &proxies[..PACED_PROXIES.min(proxies.len())];
    let (endpoints, watching) = match load {
        ScalingLoad::PacedPut => (paced, &[][..]),
        ScalingLoad::WatchedPut => (paced, paced),
        ScalingLoad::SaturatedWatch => (&proxies[..loaded.min(last)], &proxies[last..]),
        _ => (&proxies[..loaded], &[][..]),
    };
    let usual = if load == ScalingLoad::Create { CLIENTS_PER_STORE / 2 } else { CLIENTS_PER_STORE };
    ClientPlan {
        load,
        endpoints: endpoints.to_vec(),
        watching: watching.to_vec(),
        clients: match load.is_paced() {
            true => (scaling.rate * PACED_LATENCY_MAX.as_secs_f64()).ceil() as usize,
            false => stores * plan.clients_per_store.unwrap_or(usual),
        },
        rate: load.is_paced().then_some(scaling.rate),
        dilation: scaling.dilation(load, stores),
        keys: plan.keys.clone(),
        seed: plan.seed,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    const PLAN: ScalingPlan = ScalingPlan {
        dilation_per_store: 10,
        same_dilation: None,
        start_dilation: 1,
        proxies: None,
        keys_per_store: None,
        rate: 2_000.0,
        idle: Duration::ZERO,
    };

    #[test]
    fn the_dilation_never_falls_from_one_load_to_the_next() {
        assert!(ScalingLoad::USUAL.is_sorted());
        for (dilation_per_store, stores) in [(1, 3), (10, 3), (10, 24), (40, 100)] {
            let plan = ScalingPlan { dilation_per_store, ..PLAN };
            assert!(ScalingLoad::USUAL.map(|load| plan.dilation(load, stores)).is_sorted());
        }
        assert_eq!([ScalingLoad::WatchedPut, ScalingLoad::Put].map(|load| PLAN.dilation(load, 24)), [48, 240]);
        assert_eq!(ScalingPlan { start_dilation: 25, ..PLAN }.dilation(ScalingLoad::PacedPut, 3), 25);
    }

    #[test]
    fn all_sizes_can_have_the_same_dilation() {
        let dilations = |plan: &ScalingPlan| [3, 24].map(|stores| plan.dilation(ScalingLoad::Get, stores));
        assert_eq!(dilations(&PLAN), [30, 240]);
        assert_eq!(dilations(&ScalingPlan { same_dilation: Some(360), ..PLAN }), [360, 360]);
    }

    #[test]
    fn closed_loops_have_two_proxies_for_three_stores_also_where_watches_need_a_third() {
        let proxies = |plan: &ScalingPlan, stores| (plan.loaded_proxies(stores), plan.started_proxies(stores));
        assert_eq!([3, 6, 24].map(|stores| proxies(&PLAN, stores)), [(2, 3), (4, 4), (16, 16)]);
        assert_eq!(proxies(&ScalingPlan { proxies: Some(1), ..PLAN }, 24), (1, 1));
    }
}
