//! Leases in this scene: one whose client keeps trying outlasts an outage (rule L6), and none from before a recovery is renewed (rule L7).

use std::error::Error;
use std::time::Duration;

use braid_judges::Random;
use braid_proto::etcd::etcdserverpb::kv_client::KvClient;
use braid_proto::etcd::etcdserverpb::lease_client::LeaseClient;
use braid_proto::etcd::etcdserverpb::{LeaseGrantRequest, LeaseKeepAliveRequest, PutRequest, RangeRequest};
use tokio::time::{sleep, timeout};
use tonic::metadata::MetadataValue;
use tonic::{Request, Status};

use super::{PAUSE, RESPONSE_TIMEOUT, RecoveryScenario, SOON};
use crate::client::{SimChannel, connect_to};
use crate::computers::{self, ComputerExit};
use crate::net::ComputerId;
use crate::server::name;

/// TTLs in seconds. A long lease outlasts the run.
const SHORT_TTL: i64 = 6;
pub const LONG_TTL: i64 = 100_000;
/// Every store has heard from placement by then, and every expired lease is gone.
const SETTLED: Duration = Duration::from_secs(3);
/// Keys sort before those of the scene's other client.
const KEY: &str = "/held";

impl RecoveryScenario {
    /// Kills a majority of the members, or all, or all proxies, for up to three TTLs. The lease's client keeps trying, and then dies.
    pub(super) async fn check_lease_over_outage(&self, seed: u64) -> ComputerExit {
        let (mut random, ttl) = (Random::new(seed, 33_000), Duration::from_secs(SHORT_TTL as u64));
        let down: Vec<ComputerId> = match random.below(3) {
            0 => (1..=self.servers / 2 + 1).collect(),
            1 => (1..=self.servers).collect(),
            _ => self.proxies(),
        };
        let id = self.grant(SHORT_TTL, KEY).await?;
        let keep_trying = async {
            loop {
                _ = timeout(RESPONSE_TIMEOUT, keep_alive(self.any_proxy(), id)).await;
                sleep(ttl / 6).await;
            }
        };
        let outage = async {
            sleep(Duration::from_millis(random.below(2_000))).await;
            for server in &down {
                self.kill(*server).await;
            }
            sleep(Duration::from_millis(random.below(3 * ttl.as_millis() as u64))).await;
            for server in &down {
                self.start(*server).await;
            }
            self.serves().await?;
            sleep(SETTLED).await;
            self.has_key(KEY).await
        };
        let has_key = tokio::select! {
            biased;
            has_key = outage => has_key?,
            () = keep_trying => unreachable!("the client never gives up"),
        };
        if !has_key {
            self.violated("outage counted", format!("a lease has lost its key in an outage of {down:?}"));
        }
        // A new leader of the lease's region would begin the TTL again.
        sleep(2 * ttl + SETTLED).await;
        if self.has_key(KEY).await? {
            self.violated("immortal lease", "the key of a dead client remains after an outage".to_owned());
        }
        Ok(())
    }

    /// Checks that the lease `old` keeps its key but is not renewed, whereas a new lease is.
    pub(super) async fn check_leases_after_loss(&self, old: i64) -> ComputerExit {
        let new = self.grant(LONG_TTL, "/new").await?;
        sleep(SETTLED).await;
        if self.repeat("a keep-alive", |proxy| keep_alive(proxy, old)).await? > 0 {
            self.violated("renewed after a loss", "a lease from before the recovery is renewed".to_owned());
        }
        if !self.has_key("/old").await? {
            self.violated("wrong leases", "a lease from before the recovery has lost its key early".to_owned());
        }
        if self.repeat("a keep-alive", |proxy| keep_alive(proxy, new)).await? != LONG_TTL {
            self.violated("wrong leases", "a lease from after the recovery is not renewed".to_owned());
        }
        Ok(())
    }

    /// Grants a lease, and attaches `key` to it.
    pub(super) async fn grant(&self, ttl: i64, key: &'static str) -> Result<i64, Box<dyn Error>> {
        let grant = |proxy: SimChannel| async move {
            let lease =
                LeaseClient::new(proxy.clone()).lease_grant(LeaseGrantRequest { ttl, id: 0 }).await?.into_inner().id;
            KvClient::new(proxy).put(PutRequest { key: key.into(), lease, ..Default::default() }).await.map(|_| lease)
        };
        self.repeat("a grant", grant).await
    }

    async fn has_key(&self, key: &'static str) -> Result<bool, Box<dyn Error>> {
        let get = |proxy: SimChannel| async move {
            KvClient::new(proxy).range(RangeRequest { key: key.into(), ..Default::default() }).await
        };
        Ok(self.repeat("a get", get).await?.get_ref().count > 0)
    }

    /// Sends a request until it succeeds. A request is never abandoned, because a late put would attach its key to another lease.
    async fn repeat<T, F>(&self, what: &str, send: impl Fn(SimChannel) -> F) -> Result<T, Box<dyn Error>>
    where
        F: Future<Output = Result<T, Status>>,
    {
        let began = computers::elapsed();
        loop {
            match send(self.any_proxy()).await {
                Ok(response) => return Ok(response),
                Err(why) if computers::elapsed() > began + SOON => return Err(format!("{what} fails: {why}").into()),
                Err(_) => sleep(PAUSE).await,
            }
        }
    }

    /// The last proxy that runs, or any other one.
    fn any_proxy(&self) -> SimChannel {
        connect_to(&name(self.proxies().into_iter().rfind(|proxy| self.runs(*proxy)).unwrap_or(1)))
    }
}

/// Sends one keep-alive, and returns the TTL in the response. Like Go's client, it asks for an error while there is no leader.
async fn keep_alive(proxy: SimChannel, id: i64) -> Result<i64, Status> {
    let mut request = Request::new(futures::stream::iter([LeaseKeepAliveRequest { id }]));
    request.metadata_mut().insert("hasleader", MetadataValue::from_static("true"));
    let response = LeaseClient::new(proxy).lease_keep_alive(request).await?.into_inner().message().await?;
    response.map(|response| response.ttl).ok_or_else(|| Status::unavailable("the stream has ended"))
}
