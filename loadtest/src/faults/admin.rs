//! Faults that use braid's admin service: splits, leadership transfers and replica moves.

use std::time::Duration;

use anyhow::{Context, bail};
use braid_control::pb::region_plan_request::Plan as Operator;
use braid_control::pb::{MovePeer, RegionState};
use braid_judges::Random;
use braid_proto::key::user_key;
use bytes::Bytes;

use super::FaultType;
use crate::admin::{AdminEndpoint as Service, OperatorEnding};
use crate::client::EndpointAddress;

/// How long to wait for a move. All members are up meanwhile, because such a request is a fault of its own.
const MOVE: Duration = Duration::from_secs(30);

/// Sends random requests to any endpoint that responds.
#[derive(Debug)]
pub struct AdminFaults {
    endpoints: Vec<EndpointAddress>,
    at: usize,
    random: Random,
    /// Keys at which regions may be split.
    keys: Vec<Bytes>,
}

impl AdminFaults {
    /// Uses these endpoints. Regions are split at one of `keys`, which must not be empty.
    pub fn new(endpoints: &[EndpointAddress], keys: Vec<Bytes>, seed: u64) -> Self {
        Self { endpoints: endpoints.to_vec(), at: 0, random: Random::new(seed, 7), keys }
    }

    /// Sends one request. Returns what was done, or an error with the reason why it was not.
    pub async fn inject(&mut self, fault: FaultType) -> anyhow::Result<String> {
        let endpoint = self.endpoints[self.at % self.endpoints.len()].clone();
        self.at += 1;
        let mut service = Service::connect(&endpoint).await?;
        match fault {
            FaultType::Split => self.split(&mut service).await,
            FaultType::TransferLeader => self.transfer_leader(&mut service).await,
            FaultType::MovePeer => self.move_peer(&mut service).await,
            _ => bail!("{fault} is not a request to the admin service"),
        }
    }

    async fn split(&mut self, service: &mut Service) -> anyhow::Result<String> {
        let key = self.keys[self.random.below(self.keys.len() as u64) as usize].clone();
        service.split(user_key(&key)).await?;
        Ok(format!("split at {}", key.escape_ascii()))
    }

    async fn transfer_leader(&mut self, service: &mut Service) -> anyhow::Result<String> {
        let region = self.region(service, |_| true).await?;
        let report = region.report.unwrap_or_default();
        let known = report.region.unwrap_or_default();
        let others: Vec<u64> = known
            .peers
            .iter()
            .filter(|peer| !peer.learner && !peer.changing && peer.store_id != region.leader_store)
            .map(|peer| peer.store_id)
            .collect();
        let to_store = self.one_of(&others).with_context(|| format!("region r{} has no other voter", known.id))?;
        service.transfer_leader(known.id, to_store).await?;
        Ok(format!("leader of r{} to s{to_store}", known.id))
    }

    /// Waits until the move has ended. If it ends in any other way than planned, it counts as not done. If it is still running, it
    /// continues during the next faults.
    async fn move_peer(&mut self, service: &mut Service) -> anyhow::Result<String> {
        let up = service.stores_up().await?;
        // Schedulers also change regions, so use one without an operator.
        let region = self.region(service, |region| region.operator.is_none()).await?;
        let known = region.report.and_then(|report| report.region).unwrap_or_default();
        let has = |store: &u64| known.peers.iter().any(|peer| peer.store_id == *store);
        let free: Vec<u64> = up.iter().copied().filter(|store| !has(store)).collect();
        let from: Vec<u64> = known.peers.iter().map(|peer| peer.store_id).collect();
        let (Some(from_store), Some(to_store)) = (self.one_of(&from), self.one_of(&free)) else {
            bail!("every store that is up has a replica of r{}: this needs more stores than replicas", known.id)
        };
        let what = format!("replica of r{} from s{from_store} to s{to_store}", known.id);
        let plan = Operator::MovePeer(MovePeer { region_id: known.id, from_store, to_store });
        let operator = service.plan(plan).await.with_context(|| what.clone())?;
        let begin = std::time::Instant::now();
        match service.follow(&operator, MOVE).await.with_context(|| format!("{what}, started"))? {
            OperatorEnding::Done => Ok(format!("{what}, done after {:.1} s", begin.elapsed().as_secs_f64())),
            OperatorEnding::Open(how) => Ok(format!("{what}, still running after {MOVE:?}: {how}")),
            OperatorEnding::Otherwise(how) => bail!("{what}: {how}"),
        }
    }

    /// A random region that fits.
    async fn region(
        &mut self,
        service: &mut Service,
        fits: impl FnMut(&RegionState) -> bool,
    ) -> anyhow::Result<RegionState> {
        let regions = service.regions().await?;
        anyhow::ensure!(!regions.is_empty(), "the cluster reports no regions yet");
        let mut fitting: Vec<_> = regions.into_iter().filter(fits).collect();
        anyhow::ensure!(!fitting.is_empty(), "every region has an operator running");
        let at = self.random.below(fitting.len() as u64) as usize;
        Ok(fitting.swap_remove(at))
    }

    fn one_of(&mut self, stores: &[u64]) -> Option<u64> {
        match stores.len() as u64 {
            0 => None,
            count => Some(stores[self.random.below(count) as usize]),
        }
    }
}
