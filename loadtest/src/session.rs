//! A caller over several connections that retries idempotent calls until they succeed.
//!
//! 1. A call uses the session's current connection, with its own deadline.
//! 2. After a transient failure, the session moves to the next connection and waits a little, longer each time.
//! 3. If retries cannot help, or if the failure lasts longer than the policy allows, the caller gets the error.
//!
//! Only for reads, and for puts of a value that depends on nothing else, because a retried call may be executed twice.

use std::sync::Arc;
use std::time::Duration;

use braid_proto::etcd::etcdserverpb::{
    PutRequest, PutResponse, RangeRequest, RangeResponse, RequestOp, TxnRequest, TxnResponse, request_op,
};
use braid_world::backoff::Backoff;
use tokio::time::{Instant, sleep, timeout};
use tonic::{Response, Status};

use crate::client::{EndpointAddress, KvConnection, is_transient};

/// How long to retry.
#[derive(Debug, Clone, Copy)]
pub struct SessionRetryPolicy {
    /// The timeout of a single attempt; the server may still be working on it.
    pub attempt: Duration,
    /// After this time, a call without success is an error.
    pub total: Duration,
}

impl Default for SessionRetryPolicy {
    /// An attempt may take longer than etcd's own request timeout (7 s); a call may take longer than an election and a restart.
    fn default() -> Self {
        Self { attempt: Duration::from_secs(10), total: Duration::from_secs(60) }
    }
}

const BACKOFF: Backoff = Backoff::from_millis(10, 500);

/// Connections that sessions share.
#[derive(Debug, Clone)]
pub struct SessionPool {
    connections: Arc<[KvConnection]>,
    /// The number of addresses that the connections use in turn.
    addresses: usize,
    policy: SessionRetryPolicy,
}

impl SessionPool {
    /// Creates `connections` connections, round-robin over the addresses (at least one for each). They connect when they are first used.
    ///
    /// # Panics
    /// If there is no address.
    pub fn new(addresses: &[EndpointAddress], connections: usize, policy: SessionRetryPolicy) -> Self {
        assert!(!addresses.is_empty(), "no endpoints");
        let count = connections.max(addresses.len());
        let connections = (0..count).map(|i| addresses[i % addresses.len()].connect_lazy()).collect();
        Self { connections, addresses: addresses.len(), policy }
    }

    /// A session that starts at connection `number`, modulo the number of connections.
    pub fn session(&self, number: usize) -> RetrySession {
        let at = number % self.connections.len();
        RetrySession { pool: self.clone(), at, kv: self.connections[at].clone(), retries: 0 }
    }
}

/// One caller.
#[derive(Debug)]
pub struct RetrySession {
    pool: SessionPool,
    at: usize,
    kv: KvConnection,
    retries: u64,
}

impl RetrySession {
    /// Retries the call until it succeeds.
    pub async fn call<C: Idempotent>(&mut self, request: C) -> anyhow::Result<C::Reply> {
        let deadline = Instant::now() + self.pool.policy.total;
        let mut backoff = BACKOFF;
        loop {
            let status = match timeout(self.pool.policy.attempt, request.clone().send(&mut self.kv)).await {
                Ok(Ok(reply)) => return Ok(reply.into_inner()),
                Ok(Err(status)) => status,
                Err(_) => Status::deadline_exceeded(format!("no answer within {:?}", self.pool.policy.attempt)),
            };
            let what = || format!("{} failed: {} ({:?})", request.describe(), status.message(), status.code());
            let is_shed = status.message().contains("too many requests");
            anyhow::ensure!(is_shed || is_transient(&status), "{}", what());
            let pause = backoff.advance();
            anyhow::ensure!(Instant::now() + pause < deadline, "{}, for {:?}", what(), self.pool.policy.total);
            sleep(pause).await;
            self.advance();
            self.retries += 1;
        }
    }

    /// Moves to the next connection.
    pub fn advance(&mut self) {
        self.at = (self.at + 1) % self.pool.connections.len();
        self.kv = self.pool.connections[self.at].clone();
    }

    /// The current connection, for calls that must not be retried.
    pub fn kv(&mut self) -> &mut KvConnection {
        &mut self.kv
    }

    /// The index of its address in the pool.
    pub fn address(&self) -> usize {
        self.at % self.pool.addresses
    }

    /// How often a call was retried.
    pub fn retries(&self) -> u64 {
        self.retries
    }
}

/// A request that may be executed twice.
pub trait Idempotent: Clone + Send + Sync {
    type Reply: Send;

    /// Sends it once.
    fn send(self, kv: &mut KvConnection) -> impl Future<Output = Result<Response<Self::Reply>, Status>> + Send;

    /// A description for errors.
    fn describe(&self) -> String;
}

impl Idempotent for PutRequest {
    type Reply = PutResponse;

    fn send(self, kv: &mut KvConnection) -> impl Future<Output = Result<Response<PutResponse>, Status>> + Send {
        kv.put(self)
    }

    fn describe(&self) -> String {
        format!("put of {}", self.key.escape_ascii())
    }
}

/// Puts in one transaction.
#[derive(Clone)]
pub struct Puts(pub Vec<PutRequest>);

impl Idempotent for Puts {
    type Reply = TxnResponse;

    fn send(self, kv: &mut KvConnection) -> impl Future<Output = Result<Response<TxnResponse>, Status>> + Send {
        let op = |put| RequestOp { request: Some(request_op::Request::RequestPut(put)) };
        kv.txn(TxnRequest { success: self.0.into_iter().map(op).collect(), ..TxnRequest::default() })
    }

    fn describe(&self) -> String {
        format!("{} and of the next keys", self.0.first().map(Idempotent::describe).unwrap_or_default())
    }
}

impl Idempotent for RangeRequest {
    type Reply = RangeResponse;

    fn send(self, kv: &mut KvConnection) -> impl Future<Output = Result<Response<RangeResponse>, Status>> + Send {
        kv.range(self)
    }

    fn describe(&self) -> String {
        format!("range from {}", self.key.escape_ascii())
    }
}
