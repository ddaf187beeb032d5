//! A client that meets a [`FaultScenario`]. Afterwards every server must reach every other one, whoever leads, and no failed put may come
//! back.

use std::time::Duration;

use braid_control::pb::admin_client::AdminClient;
use braid_control::pb::{AdminTransferLeaderRequest, RegionListRequest, SchedulerSetRequest};
use braid_judges::Random;
use braid_proto::etcd::etcdserverpb::kv_client::KvClient;
use braid_proto::etcd::etcdserverpb::maintenance_client::MaintenanceClient;
use braid_proto::etcd::etcdserverpb::{MoveLeaderRequest, PutRequest, RangeRequest, StatusRequest};
use braid_proto::key::user_key;
use tokio::time::{Instant, sleep, sleep_until, timeout};
use tonic::{Request, Status};

use super::{PAUSE, RESPONSE_TIMEOUT, SimClients};
use crate::computers::ComputerExit;
use crate::faults::{FaultScenario, RequestedFault};
use crate::net::ComputerId;

/// A key of the last region.
pub(super) const KEY: &str = "z/key";
/// Every step succeeds within this time, also if it needs a restart, an election and a few slow look-ups first.
const REACHED: Duration = Duration::from_secs(20);
/// How long a put may still happen after its deadline, and how long one that was held up needs to arrive and happen.
pub(super) const SETTLED: Duration = Duration::from_secs(1);
/// The deadline of a put, and for how long its link is broken. The sender's kernel gives up during the second break, not during the first.
const BREAKS: [(Duration, Duration); 2] =
    [(Duration::from_millis(500), Duration::from_millis(2_500)), (Duration::from_secs(3), Duration::from_secs(8))];

/// A step has failed again and again. The text says which.
pub(super) type ScenarioResult<T = ()> = Result<T, String>;

impl SimClients {
    /// Runs as the only client of three servers.
    pub async fn run_fault_scenario(self, seed: u64, scenario: FaultScenario) -> ComputerExit {
        let servers = [0, 1, 2].map(|place| 1 + (seed + place) % 3);
        match self.run_scenario_steps(seed, scenario, servers).await {
            // Most servers are gone.
            Ok(()) if scenario == FaultScenario::ScaleIn => {}
            // These need a login, or longer timeouts.
            Ok(())
                if matches!(
                    scenario,
                    FaultScenario::PausedProxy | FaultScenario::CutOffProxy | FaultScenario::LongDistance
                ) => {}
            Ok(()) => self.see_health(&mut Random::new(seed, 26_000)).await,
            Err(text) => self.violated("out of reach", text),
        }
        *self.busy.borrow_mut() = 0;
        Ok(())
    }

    async fn run_scenario_steps(&self, seed: u64, scenario: FaultScenario, servers: [ComputerId; 3]) -> ScenarioResult {
        let [first, second, third] = servers;
        if scenario == FaultScenario::LongDistance {
            return self.serve_at_long_distance(servers).await;
        }
        self.put_at(first, "first").await?;
        *self.begun.borrow_mut() = true;
        let pause = || SchedulerSetRequest { pause: vec!["all".to_owned()], ..SchedulerSetRequest::default() };
        soon("pausing the schedulers", async || {
            done(AdminClient::new(self.connect_at(first)).scheduler_set(pause()).await?.into_inner().failed)
        })
        .await?;
        self.lead_placement(first).await?;
        if self.servers == 3 && self.separate_proxy.is_none() {
            self.lead_region(KEY, second).await?;
        }
        match scenario {
            FaultScenario::FailedNode => self.request_fault(RequestedFault::Vanish(second)).await,
            FaultScenario::SlowDns => self.request_fault(RequestedFault::SlowDns(second)).await,
            FaultScenario::DeadDns => self.request_fault(RequestedFault::DeadDns).await,
            FaultScenario::ReusedAddress => {
                self.request_fault(RequestedFault::Reuse(second)).await;
                sleep(FaultScenario::STALE).await;
            }
            FaultScenario::LateWrite => {
                self.fail_put(second, (first, third), BREAKS[0]).await?;
                return self.fail_put(second, (third, first), BREAKS[1]).await;
            }
            FaultScenario::LateRevocation => return self.revoke_at_slow_link(seed, servers).await,
            FaultScenario::FailingStore => {
                self.put_at_failing_store(first, second).await;
                return Ok(());
            }
            FaultScenario::Handover => return self.hand_over_placement(servers).await,
            FaultScenario::SlowMove => return self.move_slowly(seed, servers).await,
            FaultScenario::Partition => return self.partition_follower(seed, servers).await,
            FaultScenario::ScaleIn => return self.scale_in(seed).await,
            FaultScenario::PausedRegionLeader => return self.pause_region_leader(seed, servers).await,
            FaultScenario::PausedSequencer => return self.pause_sequencer(seed, servers).await,
            FaultScenario::PausedProxy => return self.pause_proxy(seed, servers).await,
            FaultScenario::CutOffProxy => return self.enable_auth_behind_proxy(seed, first).await,
            FaultScenario::LongDistance => unreachable!("it has its own first steps"),
        }
        for leader in servers {
            self.lead_placement(leader).await?;
            self.reach_all(leader).await.map_err(|text| format!("while n{leader} leads placement, {text}"))?;
        }
        Ok(())
    }

    /// Lets every store lead and take an order from placement, and every proxy send it a put.
    async fn reach_all(&self, first: ComputerId) -> ScenarioResult {
        for store in (0..self.servers).map(|place| 1 + (first + place) % self.servers) {
            self.lead_region(KEY, store).await?;
            for proxy in 1..=self.servers {
                self.put_at(proxy, "again").await?;
            }
        }
        Ok(())
    }

    /// Sends a put into the broken link from `near` to the `leader`, and a newer one through the `other` server. That one must stay
    /// (rule P4).
    async fn fail_put(
        &self,
        leader: ComputerId,
        (near, other): (ComputerId, ComputerId),
        (deadline, broken): (Duration, Duration),
    ) -> ScenarioResult {
        self.put_at(near, "before").await?;
        self.request_fault(RequestedFault::Cut(near, leader, broken)).await;
        let (sent, mut request) = (Instant::now(), Request::new(put("old")));
        request.set_timeout(deadline);
        if KvClient::new(self.connect_at(near)).put(request).await.is_err() {
            tracing::info!("a put has failed at a broken link");
        }
        sleep_until(sent + deadline + SETTLED).await;
        self.put_at(other, "new").await?;
        sleep_until(sent + broken + SETTLED).await;
        let get = || RangeRequest { key: KEY.into(), ..RangeRequest::default() };
        let read = soon("a get", async || KvClient::new(self.connect_at(other)).range(get()).await).await?;
        if read.get_ref().kvs.first().is_none_or(|kv| kv.value != "new") {
            let text = format!("a put with a deadline of {deadline:?} has happened after a break of {broken:?}");
            self.violated("late write", text);
        }
        Ok(())
    }

    /// Returns when the fault has begun.
    pub(super) async fn request_fault(&self, requested_fault: RequestedFault) {
        self.cluster_state.request_fault(requested_fault);
        sleep(PAUSE).await;
    }

    pub(super) async fn put_at(&self, server: ComputerId, value: &'static str) -> ScenarioResult {
        let send = async || KvClient::new(self.connect_at(server)).put(put(value)).await.map(drop);
        soon(&format!("a put at n{server}"), send).await
    }

    /// Makes the member of `server` lead placement.
    pub(super) async fn lead_placement(&self, server: ComputerId) -> ScenarioResult {
        let target_id = self.cluster_state.machine(server).dir.lock().member_id;
        soon(&format!("making n{server} placement's leader"), async || {
            let status = MaintenanceClient::new(self.connect_at(server)).status(StatusRequest {}).await?.into_inner();
            let leads = |other: &ComputerId| self.cluster_state.machine(*other).dir.lock().member_id == status.leader;
            match (1..=self.servers).find(leads) {
                Some(leader) if leader == server => return Ok(()),
                Some(leader) => {
                    MaintenanceClient::new(self.connect_at(leader)).move_leader(MoveLeaderRequest { target_id }).await?
                }
                None => return Err(Status::unavailable("it knows of no leader")),
            };
            Err(Status::unavailable("it does not lead yet"))
        })
        .await
    }

    /// Makes the store of `server` lead the region of `key`.
    pub(super) async fn lead_region(&self, key: &str, server: ComputerId) -> ScenarioResult {
        soon(&format!("making n{server} the leader of {key}"), async || {
            let to_store = self.cluster_state.store_of(server).ok_or_else(|| Status::unavailable("it has no store"))?;
            let mut admin = AdminClient::new(self.connect_at(server));
            let listed = admin.region_list(RegionListRequest::default()).await?.into_inner().regions;
            let mut regions = listed.into_iter().filter_map(|state| Some((state.report?.region?, state.leader_store)));
            let found = regions.find(|(region, _)| region.range().contains(&user_key(key.as_bytes())));
            let (region, leader) = found.ok_or_else(|| Status::unavailable("the region is not listed"))?;
            if leader == to_store {
                return Ok(());
            }
            let transfer = AdminTransferLeaderRequest { region_id: region.id, to_store };
            done(admin.region_transfer_leader(transfer).await?.into_inner().failed)?;
            Err(Status::unavailable("it does not lead yet"))
        })
        .await
    }
}

fn put(value: &'static str) -> PutRequest {
    PutRequest { key: KEY.into(), value: value.into(), ..PutRequest::default() }
}

/// The outcome of an order, from the text in its response.
pub(super) fn done(failed: String) -> Result<(), Status> {
    if failed.is_empty() { Ok(()) } else { Err(Status::unavailable(failed)) }
}

/// Repeats `call` until it succeeds, for [`REACHED`] at most.
pub(super) async fn soon<T>(what: &str, call: impl AsyncFn() -> Result<T, Status>) -> ScenarioResult<T> {
    let until = Instant::now() + REACHED;
    loop {
        let why = match timeout(RESPONSE_TIMEOUT, call()).await {
            Ok(Ok(answer)) => return Ok(answer),
            Ok(Err(status)) => status.message().to_owned(),
            Err(_) => "no answer in time".to_owned(),
        };
        if Instant::now() > until {
            return Err(format!("{what} fails for {REACHED:?}: {why}"));
        }
        sleep(PAUSE).await;
    }
}
