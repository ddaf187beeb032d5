//! A client that grants a lease again as soon as it has revoked it, with the same id. The new lease must keep its keys (rule L5).

use std::time::Duration;

use braid_judges::{KvOpRequest, Random};
use braid_proto::error;
use braid_proto::etcd::etcdserverpb::kv_client::KvClient;
use braid_proto::etcd::etcdserverpb::lease_client::LeaseClient;
use braid_proto::etcd::etcdserverpb::{LeaseGrantRequest, LeaseRevokeRequest, PutRequest, RangeRequest};
use tokio::time::{Instant, sleep, sleep_until, timeout};
use tonic::Status;

use super::channel::SimChannel;
use super::fault_scenarios::{KEY, SETTLED, ScenarioResult};
use super::{PAUSE, RESPONSE_TIMEOUT, SimClients};
use crate::SimSetup;
use crate::computers::ComputerExit;
use crate::faults::RequestedFault;
use crate::net::ComputerId;

/// No lease expires during a run.
const TTL: i64 = 3_600;
/// The leases of a run.
const LEASES: u32 = 20;
/// A key of the first region, which has the records of leases.
const BESIDE_RECORDS: &str = "a/key";
/// For how long a link holds requests. This is long enough to find a way around it, and shorter than their time limit.
const DELAY: Duration = Duration::from_millis(4_500);

impl SimClients {
    /// Runs as the only client, under whatever faults there are.
    pub async fn reuse_lease_ids(self, seed: u64) -> ComputerExit {
        let mut random = Random::new(seed, 27_000);
        self.retry_until_ok(&mut random, KvOpRequest::get(KEY)).await;
        *self.begun.borrow_mut() = true;
        let mut id = 1;
        for _ in 0..LEASES {
            let prefixes = SimSetup::prefixes();
            let mut key = || format!("{}key{id}", prefixes[random.below(prefixes.len() as u64) as usize]);
            let keys = [key(), key()];
            let keys = &keys[..=random.below(2) as usize];
            self.begin_lease(&mut random, None, id, keys).await;
            sleep(Duration::from_millis(random.below(1_500))).await;
            self.check_keys(&mut random, id, keys).await;
            // A revocation without an answer may still happen, and rightly end the next lease.
            id += i64::from(!revoke(self.connect(&mut random), id).await);
        }
        *self.busy.borrow_mut() = 0;
        Ok(())
    }

    /// Revokes a lease just when the link has become very slow between the leaders of its record and of its key.
    pub(super) async fn revoke_at_slow_link(
        &self,
        seed: u64,
        [near, of_key, of_record]: [ComputerId; 3],
    ) -> ScenarioResult {
        let (mut random, id, keys) = (Random::new(seed, 27_000), 1, [KEY.to_owned()]);
        self.lead_region(BESIDE_RECORDS, of_record).await?;
        self.begin_lease(&mut random, Some(of_record), id, &keys).await;
        self.request_fault(RequestedFault::Delay(of_record, of_key, DELAY)).await;
        let arrives = Instant::now() + DELAY;
        if !revoke(self.connect_at(near), id).await {
            return Err("a revocation does not get around a slow link".to_owned());
        }
        self.begin_lease(&mut random, Some(near), id, &keys).await;
        if Instant::now() < arrives {
            tracing::info!("a lease was revoked and granted again while a request was on its way");
        }
        sleep_until(arrives + SETTLED).await;
        self.check_keys(&mut random, id, &keys).await;
        Ok(())
    }

    /// Grants a lease and puts its keys, at `server` or at any.
    async fn begin_lease(&self, random: &mut Random, server: Option<ComputerId>, id: i64, keys: &[String]) {
        let mut connect = || server.map_or_else(|| self.connect(random), |server| self.connect_at(server));
        until_done(async || {
            let granted = LeaseClient::new(connect()).lease_grant(LeaseGrantRequest { ttl: TTL, id }).await;
            match granted {
                Err(status) if status.message() != error::LEASE_EXISTS.message => Err(status),
                _ => Ok(()),
            }
        })
        .await;
        for key in keys {
            let put = PutRequest { key: key.clone().into(), lease: id, ..PutRequest::default() };
            until_done(async || KvClient::new(connect()).put(put.clone()).await).await;
        }
    }

    async fn check_keys(&self, random: &mut Random, id: i64, keys: &[String]) {
        for key in keys {
            let get = RangeRequest { key: key.clone().into(), ..RangeRequest::default() };
            let read = until_done(async || KvClient::new(self.connect(random)).range(get.clone()).await).await;
            if read.get_ref().kvs.is_empty() {
                self.violated("living lease", format!("{key} is gone, and its lease {id} has not ended"));
            }
        }
    }
}

/// Revokes a lease, once. Returns whether that was acknowledged.
async fn revoke(channel: SimChannel, id: i64) -> bool {
    let revoked = timeout(RESPONSE_TIMEOUT, LeaseClient::new(channel).lease_revoke(LeaseRevokeRequest { id })).await;
    matches!(revoked, Ok(Ok(_)))
}

async fn until_done<T>(mut call: impl AsyncFnMut() -> Result<T, Status>) -> T {
    loop {
        if let Ok(Ok(answer)) = timeout(RESPONSE_TIMEOUT, call()).await {
            return answer;
        }
        sleep(PAUSE).await;
    }
}
