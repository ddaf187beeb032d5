//! Measures the cost of region changes: splits, leadership transfers, replica moves and a full rebalance, all under a steady load.
//!
//! 1. Three stores are loaded with regions of about the same size, then a fourth one is added. The schedulers are paused.
//! 2. Each single operation is repeated on different regions. Puts in the region show how long it was interrupted.
//! 3. The schedulers are resumed. The rebalance moves replicas to the fourth store, and the steady load shows what that costs.

use std::collections::BTreeMap;
use std::path::Path;
use std::time::Duration;

use anyhow::{Context, bail, ensure};
use braid_control::pb::region_plan_request::Plan as Operator;
use braid_control::pb::{MovePeer, RegionState};
use braid_judges::Random;
use braid_proto::key::user_key;
use braid_proto::pb::Region;
use bytes::Bytes;
use serde::Serialize;
use tokio::time::{Instant, sleep};

use super::balance::{self, RebalanceReport, ReplicaLayout};
use super::fill::DataSet;
use super::foreground::{self, ForegroundLoad, ForegroundWindow};
use super::probe::PutProbe;
use crate::admin::{AdminEndpoint, OperatorEnding};
use crate::cluster::{Binary, ClusterSetup, ProcessCluster};
use crate::loader::Loader;
use crate::progress;

/// How long puts in a region run before a change, for comparison.
const CALM: Duration = Duration::from_secs(1);
/// Interval between two checks of a leader.
const POLL_INTERVAL: Duration = Duration::from_millis(5);
/// How long it may take until placement knows all regions with their sizes.
const KNOWN: Duration = Duration::from_secs(60);
/// Number of keys in a region that are written to detect interruptions.
const PROBED: u64 = 64;

/// The parameters of the measurement.
#[derive(Debug, Clone)]
pub struct MovesPlan {
    pub data: DataSet,
    /// Initial size of a region, keys and values.
    pub region_bytes: u64,
    /// Members of placement's group.
    pub placements: usize,
    pub proxies: usize,
    /// Clients while loading.
    pub fillers: u64,
    /// Puts in one transaction while loading.
    pub batch: u64,
    /// Maximum number of operations in flight for the steady load.
    pub clients: usize,
    /// Operations per second of the steady load.
    pub rate: f64,
    /// How often each single operation is repeated.
    pub repeat: usize,
    /// Duration of the measurement before the rebalance.
    pub before: Duration,
    /// How long a move or the rebalance may take.
    pub balance_timeout: Duration,
    /// Additional flags of each store.
    pub store_flags: Vec<String>,
    /// Makes keys and values repeatable.
    pub seed: u64,
}

/// One split.
#[derive(Debug, Clone, Copy, Serialize)]
pub struct MeasuredSplit {
    /// Time from the request to its answer.
    pub answer_seconds: f64,
    /// Time from the request until both halves had acknowledged a put.
    pub serving_seconds: f64,
    /// The longest time without an acknowledged put in the region, from the request until both halves serve requests.
    pub gap_seconds: f64,
    /// The same in the second before.
    pub gap_before_seconds: f64,
}

/// One transfer of leadership.
#[derive(Debug, Clone, Copy, Serialize)]
pub struct MeasuredTransfer {
    /// Time from the request to its answer.
    pub answer_seconds: f64,
    /// Time from the request until placement knew the new leader.
    pub known_seconds: f64,
    /// The longest time without an acknowledged put in the region.
    pub gap_seconds: f64,
    /// The same in the second before.
    pub gap_before_seconds: f64,
}

/// One move of a replica.
#[derive(Debug, Clone, Copy, Serialize)]
pub struct MeasuredMove {
    /// Bytes of keys and values in the region.
    pub user_bytes: u64,
    /// The region's size on disk, as reported by the store.
    pub approximate_bytes: u64,
    /// Time from the request until the operator was done.
    pub seconds: f64,
    /// The longest time without an acknowledged put in the region.
    pub gap_seconds: f64,
    /// The same in the second before.
    pub gap_before_seconds: f64,
}

/// The results.
#[derive(Debug, Clone, Serialize)]
pub struct MovesReport {
    /// Bytes of keys and values.
    pub user_bytes: u64,
    /// Regions after loading.
    pub regions: usize,
    /// How long loading took.
    pub load_seconds: f64,
    /// Splits by key.
    pub splits: Vec<MeasuredSplit>,
    /// Transfers of leadership.
    pub transfers: Vec<MeasuredTransfer>,
    /// Moves of a replica to the fourth store.
    pub moves: Vec<MeasuredMove>,
    /// All other moves to the fourth store.
    pub rebalance: RebalanceReport,
    /// The steady load before the rebalance, while the schedulers were paused.
    pub before: ForegroundWindow,
    /// The steady load during the rebalance.
    pub during: ForegroundWindow,
    /// The ratio of the p99 during the rebalance to that before, for puts and for gets.
    pub p99_ratio: (f64, f64),
    /// Errors of the steady load, with their number.
    pub errors: BTreeMap<String, u64>,
}

impl MovesPlan {
    fn check(&self) -> anyhow::Result<()> {
        ensure!(self.region_bytes > 0, "--region-mebibytes must be above 0");
        ensure!(
            self.regions() >= 2 * self.repeat as u64,
            "{} regions are too few to do everything {} times on different ones: raise --gigabytes, or lower --repeat or \
             --region-mebibytes",
            self.regions(),
            self.repeat
        );
        Ok(())
    }

    fn regions(&self) -> u64 {
        self.data.bytes().div_ceil(self.region_bytes)
    }
}

/// Starts a cluster in `dir` and runs everything; `tell` receives a text for each step.
pub async fn run(
    binary: &Binary,
    plan: &MovesPlan,
    dir: &Path,
    mut tell: impl FnMut(&str),
) -> anyhow::Result<MovesReport> {
    plan.check()?;
    let setup = ClusterSetup {
        placement_flags: plan.data.space.split_flags(plan.regions()),
        store_flags: plan.store_flags.clone(),
        ..ClusterSetup::growing(plan.proxies, plan.placements, 3)
    };
    let mut cluster = ProcessCluster::start_with_stores(binary, &setup, dir).await?;
    let mut admin = cluster.admin().await?;
    admin.pause_schedulers(true).await.context("pausing the schedulers")?;
    let load_seconds = load(&cluster, plan).await?;
    tell(&format!("loaded {} keys in {load_seconds:.1} s", plan.data.space.count));

    cluster.grow_to(4).await?;
    let steady = foreground::ForegroundPlan {
        endpoints: cluster.endpoints(),
        clients: plan.clients,
        rate: plan.rate,
        data: plan.data.clone(),
        seed: plan.seed,
    };
    let mut steady = ForegroundLoad::start(steady).await?;
    let mut bench = MovesBench { plan, cluster, admin };
    let regions = bench.regions().await?.len();

    let mut splits = Vec::new();
    for _ in 0..plan.repeat {
        splits.push(bench.split().await.context("split")?);
    }
    tell(&format!("{} splits done", splits.len()));
    let mut transfers = Vec::new();
    for number in 0..plan.repeat {
        transfers.push(bench.transfer(number).await.context("transfer of a leader")?);
    }
    tell(&format!("{} leaders transferred", transfers.len()));
    let mut moves = Vec::new();
    for _ in 0..plan.repeat {
        moves.push(bench.move_peer().await.context("move of a replica")?);
    }
    tell(&format!("{} replicas moved", moves.len()));

    bench.cluster.check()?;
    let before = steady.window_of(plan.before).await?;
    let (rebalance, during) = bench.rebalance(&mut steady).await.context("rebalance")?;
    tell(&format!("rebalanced in {:.1} s", rebalance.seconds));
    Ok(MovesReport {
        user_bytes: plan.data.bytes(),
        regions,
        load_seconds,
        splits,
        transfers,
        moves,
        rebalance,
        p99_ratio: (ratio(during.puts.p99_us, before.puts.p99_us), ratio(during.gets.p99_us, before.gets.p99_us)),
        before,
        during,
        errors: steady.stop().await,
    })
}

async fn load(cluster: &ProcessCluster, plan: &MovesPlan) -> anyhow::Result<f64> {
    let loader = Loader::spread(&cluster.endpoints(), plan.fillers as usize);
    let bar = progress::counting("loading", plan.data.space.count);
    let loaded = plan.data.load(&loader, plan.batch, plan.seed, &bar).await?;
    bar.finish_and_clear();
    Ok(loaded.seconds)
}

fn ratio(now: f64, before: f64) -> f64 {
    if before > 0.0 { now / before } else { 0.0 }
}

/// A region, with the numbers of its keys.
struct FilledRegion {
    state: RegionState,
    region: Region,
    numbers: std::ops::Range<u64>,
}

struct MovesBench<'a> {
    plan: &'a MovesPlan,
    cluster: ProcessCluster,
    admin: AdminEndpoint,
}

impl MovesBench<'_> {
    /// Regions with keys, by their keys, the largest first. Waits until placement knows the sizes of all of them.
    async fn regions(&mut self) -> anyhow::Result<Vec<FilledRegion>> {
        let deadline = Instant::now() + KNOWN;
        loop {
            let states = self.admin.regions().await?;
            let held = states.into_iter().filter_map(|state| {
                let region = state.report.as_ref()?.region.clone()?;
                let numbers = self.plan.data.numbers(&region.start, &region.end)?;
                Some(FilledRegion { state, region, numbers })
            });
            let mut held: Vec<_> = held.collect();
            let keys: u64 = held.iter().map(|held| held.numbers.end - held.numbers.start).sum();
            let sized = held.iter().all(|held| held.approximate_bytes() > 0);
            if keys == self.plan.data.space.count && sized {
                held.sort_by_key(|held| std::cmp::Reverse(held.numbers.end - held.numbers.start));
                return Ok(held);
            }
            self.cluster.check()?;
            ensure!(
                Instant::now() < deadline,
                "placement knows regions with {keys} of {} keys after {KNOWN:?}, all of them with sizes: {sized}",
                self.plan.data.space.count
            );
            sleep(POLL_INTERVAL).await;
        }
    }

    /// Number `number` of the regions that fit.
    async fn region(&mut self, number: usize, fits: impl Fn(&FilledRegion) -> bool) -> anyhow::Result<FilledRegion> {
        let regions = self.regions().await?;
        regions.into_iter().filter(fits).nth(number).context("no region is left for it")
    }

    /// Starts puts in a region, before a change.
    async fn probe(&self, numbers: &std::ops::Range<u64>) -> anyhow::Result<(PutProbe, Instant)> {
        let data = &self.plan.data;
        let step = ((numbers.end - numbers.start) / PROBED).max(1) as usize;
        let keys = numbers.clone().step_by(step).map(|number| data.key(number)).collect();
        let value = data.value(&mut Random::new(self.plan.seed, 3));
        let probe = PutProbe::start(&self.cluster.endpoints()[0], keys, value).await?;
        let calm = Instant::now();
        sleep(CALM).await;
        Ok((probe, calm))
    }

    /// Splits one of the largest regions in the middle.
    async fn split(&mut self) -> anyhow::Result<MeasuredSplit> {
        let held = self.region(0, |_| true).await?;
        let middle = held.numbers.start + (held.numbers.end - held.numbers.start) / 2;
        let endpoint = self.cluster.endpoints()[0].clone();
        let value = self.plan.data.value(&mut Random::new(self.plan.seed, 4));
        let (probe, calm) = self.probe(&held.numbers).await?;
        let begin = Instant::now();
        let (left, right) = self.admin.split(user_key(&self.plan.data.key(middle))).await?;
        let answered = Instant::now();
        ensure!(left.end == right.start, "the halves do not meet: {left:?} and {right:?}");
        for half in [held.numbers.start..middle, middle..held.numbers.end] {
            let keys: Vec<Bytes> = half.take(1).map(|number| self.plan.data.key(number)).collect();
            PutProbe::start(&endpoint, keys, value.clone()).await.context("a half does not serve")?;
        }
        let serving = Instant::now();
        Ok(MeasuredSplit {
            answer_seconds: (answered - begin).as_secs_f64(),
            serving_seconds: (serving - begin).as_secs_f64(),
            gap_seconds: probe.longest_gap(begin, serving).as_secs_f64(),
            gap_before_seconds: probe.longest_gap(calm, begin).as_secs_f64(),
        })
    }

    /// Gives a region another leader.
    async fn transfer(&mut self, number: usize) -> anyhow::Result<MeasuredTransfer> {
        let held = self.region(number, |held| held.other_voter().is_some()).await?;
        let to_store = held.other_voter().context("no other voter")?;
        let (mut probe, calm) = self.probe(&held.numbers).await?;
        let begin = Instant::now();
        self.admin.transfer_leader(held.region.id, to_store).await?;
        let answered = Instant::now();
        let deadline = begin + KNOWN;
        while self.admin.region(held.region.id).await?.leader_store != to_store {
            ensure!(Instant::now() < deadline, "r{} is not led by s{to_store} after {KNOWN:?}", held.region.id);
            sleep(POLL_INTERVAL).await;
        }
        let known = Instant::now();
        probe.acked_after(known).await?;
        Ok(MeasuredTransfer {
            answer_seconds: (answered - begin).as_secs_f64(),
            known_seconds: (known - begin).as_secs_f64(),
            gap_seconds: probe.longest_gap(begin, Instant::now()).as_secs_f64(),
            gap_before_seconds: probe.longest_gap(calm, begin).as_secs_f64(),
        })
    }

    /// Moves a replica of a region that was not split to the store with the fewest.
    async fn move_peer(&mut self) -> anyhow::Result<MeasuredMove> {
        let stores = self.admin.stores().await?;
        let emptiest = stores.iter().min_by_key(|state| state.replicas).and_then(|state| state.store.as_ref());
        let to_store = emptiest.context("placement names no stores")?.id;
        let held = self.region(0, |held| !held.has(to_store)).await?;
        // A follower, because the cost of a leadership transfer is measured separately.
        let from_store = held.other_voter().context("no other voter")?;
        let (mut probe, calm) = self.probe(&held.numbers).await?;
        let begin = Instant::now();
        let plan = Operator::MovePeer(MovePeer { region_id: held.region.id, from_store, to_store });
        let operator = self.admin.plan(plan).await?;
        match self.admin.follow(&operator, self.plan.balance_timeout).await? {
            OperatorEnding::Done => {}
            OperatorEnding::Otherwise(how) => bail!("r{} from s{from_store} to s{to_store}: {how}", held.region.id),
            OperatorEnding::Open(how) => bail!(
                "r{} from s{from_store} to s{to_store}: not done after {:?}: {how}",
                held.region.id,
                self.plan.balance_timeout
            ),
        }
        let done = Instant::now();
        probe.acked_after(done).await?;
        Ok(MeasuredMove {
            user_bytes: (held.numbers.end - held.numbers.start) * self.plan.data.space.entry_bytes(),
            approximate_bytes: held.approximate_bytes(),
            seconds: (done - begin).as_secs_f64(),
            gap_seconds: probe.longest_gap(begin, Instant::now()).as_secs_f64(),
            gap_before_seconds: probe.longest_gap(calm, begin).as_secs_f64(),
        })
    }

    /// Resumes the schedulers, and waits until the cluster is balanced.
    async fn rebalance(&mut self, steady: &mut ForegroundLoad) -> anyhow::Result<(RebalanceReport, ForegroundWindow)> {
        let (before, counted) = (ReplicaLayout::read(&mut self.admin).await?, self.admin.balance().await?);
        let begin = Instant::now();
        self.admin.pause_schedulers(false).await.context("resuming the schedulers")?;
        let bar = progress::timing("rebalancing", self.plan.balance_timeout);
        let done = balance::wait(&mut self.cluster, &before, &counted, begin, self.plan.balance_timeout, &bar).await?;
        bar.finish_and_clear();
        let end = begin + Duration::from_secs_f64(done.seconds);
        Ok((done, steady.window(begin, end).await?))
    }
}

impl FilledRegion {
    fn approximate_bytes(&self) -> u64 {
        self.state.report.as_ref().map_or(0, |report| report.approximate_bytes)
    }

    /// A store with a voter that is not the leader.
    fn other_voter(&self) -> Option<u64> {
        let voters = self.region.peers.iter().filter(|peer| !peer.learner && !peer.changing);
        voters.map(|peer| peer.store_id).find(|store| *store != self.state.leader_store)
    }

    fn has(&self, store: u64) -> bool {
        self.region.peers.iter().any(|peer| peer.store_id == store)
    }
}

#[cfg(test)]
mod tests {
    use braid_proto::pb::Peer;

    use super::*;

    #[test]
    fn there_must_be_regions_enough() {
        let mut plan = MovesPlan {
            data: DataSet::new("k/".into(), 1_000, 88, 0).unwrap(),
            region_bytes: 20_000,
            placements: 1,
            proxies: 1,
            fillers: 1,
            batch: 1,
            clients: 1,
            rate: 1.0,
            repeat: 2,
            before: CALM,
            balance_timeout: CALM,
            store_flags: Vec::new(),
            seed: 1,
        };
        assert_eq!(plan.regions(), 5);
        assert!(plan.check().is_ok());
        plan.repeat = 3;
        assert!(plan.check().unwrap_err().to_string().contains("--repeat"));
        plan.region_bytes = 0;
        assert!(plan.check().is_err());
    }

    #[test]
    fn a_transfer_goes_to_a_voter_that_does_not_lead() {
        let peer = |store_id, learner| Peer { id: store_id, store_id, learner, changing: false };
        let region = Region { peers: vec![peer(1, false), peer(2, true), peer(3, false)], ..Region::default() };
        let state = RegionState { leader_store: 1, ..RegionState::default() };
        let mut held = FilledRegion { state, region, numbers: 0..1 };
        assert_eq!(held.other_voter(), Some(3));
        assert!(held.has(2) && !held.has(4));
        held.region.peers.pop();
        assert_eq!(held.other_voter(), None);
    }

    #[test]
    fn nothing_before_makes_no_ratio() {
        assert!((ratio(6.0, 3.0) - 2.0).abs() < 1e-9);
        assert!(ratio(6.0, 0.0).abs() < 1e-9);
    }
}
