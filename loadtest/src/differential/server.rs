//! A server as a target. Every request goes to the next of its endpoints, one at a time; regions may be split meanwhile.

use std::time::Duration;

use anyhow::{Context as _, bail};
use braid_judges::differential::ProgramTarget;
use braid_judges::{KvOpRequest, KvOpResponse};
use braid_proto::etcd::etcdserverpb::lease_client::LeaseClient;
use braid_proto::etcd::etcdserverpb::{LeaseGrantRequest, RangeRequest};
use tokio::time::timeout;
use tonic::{Code, Response, Status};

use super::split::Splitter;
use crate::client::{AuthChannel, EndpointAddress, KvConnection, send};

/// A request without an answer fails after this time.
const REQUEST_TIMEOUT: Duration = Duration::from_secs(30);
/// The same for a physical compaction. It rewrites all history, also that from before the run.
const PHYSICAL_COMPACTION_TIMEOUT: Duration = Duration::from_secs(600);
/// Longer than any run: etcd's largest lease is 285 years.
const LEASE_SECONDS: i64 = 30 * 24 * 3600;

/// A server.
#[derive(Debug)]
pub struct ServerTarget {
    connections: Vec<KvConnection>,
    leases: LeaseClient<AuthChannel>,
    next: usize,
    splitter: Option<Splitter>,
}

impl ServerTarget {
    /// Connects to every endpoint.
    pub async fn connect(endpoints: &[EndpointAddress]) -> anyhow::Result<Self> {
        let mut connections = Vec::new();
        for endpoint in endpoints {
            connections.push(endpoint.connect().await?);
        }
        let first = endpoints.first().context("no endpoints")?;
        let leases = LeaseClient::new(first.channel().await?);
        Ok(Self { connections, leases, next: 0, splitter: None })
    }

    /// Makes `splitter` split regions while requests are answered.
    pub fn split_with(&mut self, splitter: Splitter) {
        self.splitter = Some(splitter);
    }

    /// Returns the splitter.
    pub fn take_splitter(&mut self) -> Option<Splitter> {
        self.splitter.take()
    }

    async fn send(&mut self, request: KvOpRequest) -> Result<KvOpResponse, Status> {
        let at = self.next % self.connections.len();
        self.next += 1;
        let several = self.connections.len() > 1;
        let kv = &mut self.connections[at];
        if several && is_answered_locally(&request) {
            // Makes this endpoint catch up with the others.
            let _: Response<_> = kv.range(RangeRequest { key: "x".into(), ..RangeRequest::default() }).await?;
        }
        send(kv, request).await
    }
}

/// A transaction without operations: an etcd member answers it with the state that it happens to have applied.
fn is_answered_locally(request: &KvOpRequest) -> bool {
    matches!(request, KvOpRequest::Txn(txn) if txn.success.is_empty() && txn.failure.is_empty())
}

impl ProgramTarget for ServerTarget {
    async fn respond(&mut self, request: &KvOpRequest) -> KvOpResponse {
        if let Some(splitter) = &mut self.splitter {
            splitter.step();
        }
        let is_physical = matches!(request, KvOpRequest::Compact(compaction) if compaction.physical);
        let limit = if is_physical { PHYSICAL_COMPACTION_TIMEOUT } else { REQUEST_TIMEOUT };
        match timeout(limit, self.send(request.clone())).await {
            Ok(Ok(answer)) => answer,
            Ok(Err(status)) => KvOpResponse::rejected(&status),
            Err(_) => KvOpResponse::rejected(&Status::deadline_exceeded(format!("no answer within {limit:?}"))),
        }
    }

    async fn grant(&mut self, lease: i64) -> anyhow::Result<bool> {
        let request = LeaseGrantRequest { id: lease, ttl: LEASE_SECONDS };
        match timeout(REQUEST_TIMEOUT, self.leases.lease_grant(request)).await.context("a lease grant")? {
            Ok(_) => Ok(true),
            // From an earlier run.
            Err(status) if status.code() == Code::FailedPrecondition => Ok(true),
            Err(status) if status.code() == Code::Unimplemented => Ok(false),
            Err(status) => bail!("cannot grant a lease: {status}"),
        }
    }
}
