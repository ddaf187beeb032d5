//! The lock and election recipes, run by the server: etcd's v3lock and v3election services, implemented with this proxy's own keys, leases
//! and watches.
//!
//! Both are queues. Every caller puts a key, attached to its lease, under a common prefix, and the key with the lowest create revision is
//! the owner's. Each of the others waits for the key before its own to be deleted.
//!
//! ```text
//!   name/2f1  create 7   owner
//!   name/9a0  create 9   waits for the delete of name/2f1
//!   name/55c  create 12  waits for the delete of name/9a0
//! ```
//!
//! If a caller disconnects before it has an answer, its key is deleted. An owner is not monitored, only its lease is.

pub mod election;
mod local_watch;
pub mod lock;
mod waiter;

use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use braid_auth::{Access, RequiredPermissions};
use braid_proto::error;
use braid_proto::etcd::etcdserverpb::compare::{CompareResult, CompareTarget, TargetUnion};
use braid_proto::etcd::etcdserverpb::range_request::{SortOrder, SortTarget};
use braid_proto::etcd::etcdserverpb::{
    Compare, LeaseGrantRequest, RangeRequest, RangeResponse, RequestOp, ResponseOp, TxnRequest, TxnResponse,
    request_op, response_op,
};
use braid_proto::etcd::mvccpb::KeyValue;
use braid_proto::etcd::mvccpb::event::EventType;
use braid_proto::key::{KeyRange, prefix_end};
use braid_store_client::RequestContext;
use braid_store_client::deadline::Timeouts;
use braid_store_client::read_revision;
use bytes::Bytes;
use prost::Message as _;
use tokio::sync::watch;
use tonic::{Request, Status};

use crate::audit::AuditContext;
use crate::auth::{AllowedRequest, Caller, RightsAge, UserCredentials};
use crate::change::ClientChange;
use crate::context::ProxyContext;
use crate::context::retry::NoMemoryRetry;
use crate::kv::{range, txn};
use crate::lease::{self, grant};
use crate::watch::{EventSource, SubscriptionId, SubscriptionSpec};
use local_watch::LocalWatch;

/// TTL in seconds of the lease for callers that bring none.
const LEASE_TTL: i64 = 60;
/// Subscriptions of recipes have names that client streams never use.
const NAMES: u64 = 1 << 63;

/// The caller for whom a recipe runs.
#[derive(Clone)]
struct RecipeCaller {
    credentials: UserCredentials,
    /// Determined once, because its token may expire while it waits.
    caller: Caller,
    /// The metadata `hasleader`.
    require_leader: bool,
    audit: AuditContext,
}

/// What both services need.
pub struct RecipeContext {
    context: Arc<ProxyContext>,
    source: Arc<dyn EventSource>,
    stopped: watch::Receiver<bool>,
    names: AtomicU64,
}

impl RecipeContext {
    /// Recipes that receive events from `source`. Waiting callers are notified when `stopped` becomes true.
    pub fn new(context: Arc<ProxyContext>, source: Arc<dyn EventSource>, stopped: watch::Receiver<bool>) -> Arc<Self> {
        Arc::new(Self { context, source, stopped, names: AtomicU64::new(NAMES) })
    }

    /// The context of a single step of a caller that was [identified](Self::identify). Only the caller limits the time for waiting in a queue.
    fn step(&self, by: &RecipeCaller) -> RequestContext {
        let timeouts = Timeouts::within(self.context.config.request_timeout);
        RequestContext::confirmed(Timeouts { require_leader: by.require_leader, ..timeouts })
    }

    /// The caller's lease, or a new one that is not renewed.
    async fn lease(&self, lease: i64, by: &RecipeCaller) -> Result<i64, Status> {
        if lease != 0 {
            return Ok(lease);
        }
        let (request, call) = (LeaseGrantRequest { ttl: LEASE_TTL, id: 0 }, self.step(by));
        let _changing = self.context.may_change(ClientChange::LeaseGrant, call.timeouts).await?;
        Ok(grant::grant(&self.context, request, call).await?.id)
    }

    /// Identifies the caller of a request, with the current permissions (rule A1). Its later steps use those that this proxy knows then.
    async fn identify<T: Sync>(&self, request: &Request<T>) -> Result<RecipeCaller, Status> {
        let timeouts = self.context.timeouts(request.metadata());
        let (credentials, require_leader) = (UserCredentials::of(request), timeouts.require_leader);
        let caller = self.context.auth.caller(&credentials, RightsAge::Newest, timeouts).await?;
        Ok(RecipeCaller { credentials, caller, require_leader, audit: AuditContext::current() })
    }

    /// Fails unless the caller may do this. If authentication was off when it started to wait, it is identified now.
    async fn authorize(&self, needs: RequiredPermissions, by: &RecipeCaller) -> Result<AllowedRequest, Status> {
        if self.context.auth.is_off() {
            return Caller::ANYBODY.authorize(|| Ok(needs));
        }
        let call = self.step(by);
        let caller = match by.caller.is_anybody() {
            true => self.context.auth.caller(&by.credentials, RightsAge::Checked, call.timeouts).await?,
            false => by.caller.clone(),
        };
        self.context.auth.heard(RightsAge::Checked, call.timeouts).await?;
        let asked = caller.authorize(|| Ok(needs))?;
        lease::permissions::may_all(&self.context, &caller, Access::Write, asked.leases(), call).await?;
        Ok(asked)
    }

    /// `rejection` is the error that the call ends with if the compares fail, for the audit record.
    async fn txn(
        &self,
        request: TxnRequest,
        rejection: Option<&str>,
        by: &RecipeCaller,
    ) -> Result<TxnResponse, Status> {
        let size = request.encoded_len();
        let received = self.context.receive(size)?;
        let _charge = self.context.budget().take_for_write(size, self.step(by).deadline()).await?;
        drop(received);
        self.authorize(RequiredPermissions::txn(&request), by).await?;
        self.send_txn(&request, rejection, &by.audit, self.step(by).timeouts).await
    }

    /// Sends a transaction that is authorised, or needs no permission.
    async fn send_txn(
        &self,
        request: &TxnRequest,
        rejection: Option<&str>,
        audit: &AuditContext,
        timeouts: Timeouts,
    ) -> Result<TxnResponse, Status> {
        let permit = self.context.may_change(ClientChange::RecipeTxn(request, audit), timeouts).await?;
        let attempt = |call| txn::txn(&self.context, request.clone(), call);
        let result = Box::pin(self.context.retry(RightsAge::Newest, timeouts, &mut NoMemoryRetry, attempt)).await;
        permit.end_recipe_txn(&result, rejection);
        result
    }

    async fn range(&self, request: RangeRequest, by: &RecipeCaller) -> Result<RangeResponse, Status> {
        let asked = self.authorize(RequiredPermissions::range(&request), by).await?;
        self.context.may_read(Some(self.step(by).timeouts)).await?;
        let answer = range::range(&self.context, request, self.step(by)).await?;
        asked.recheck()?;
        Ok(answer)
    }

    /// The oldest key of a prefix, and the revision of the read.
    async fn first(&self, prefix: &Bytes, by: &RecipeCaller) -> Result<(Option<KeyValue>, i64), Status> {
        let answer = self.range(first(prefix), by).await?;
        Ok((answer.kvs.into_iter().next(), answer.header.unwrap_or_default().revision))
    }

    /// Waits until `prefix` has no keys that were created before `own`.
    async fn wait_for_turn(&self, prefix: &Bytes, own: i64, by: &RecipeCaller) -> Result<(), Status> {
        loop {
            let request = RangeRequest {
                sort_order: SortOrder::Descend as i32,
                max_create_revision: own - 1,
                keys_only: true,
                ..first(prefix)
            };
            let answer = self.range(request, by).await?;
            let Some(before) = answer.kvs.into_iter().next() else { return Ok(()) };
            let seen = answer.header.unwrap_or_default().revision;
            let mut follow = self.follow(&before.key, b"", seen, by).await?;
            // If the event for the deletion was compacted, the next read shows it.
            while let Some((_, event)) = self.unless_stopped(follow.next()).await? {
                if event.r#type == EventType::Delete as i32 {
                    break;
                }
            }
        }
    }

    /// Follows the events of a range after revision `after`, which comes from a response.
    async fn follow(&self, key: &[u8], range_end: &[u8], after: i64, by: &RecipeCaller) -> Result<LocalWatch, Status> {
        if self.context.sequencer.max_seen_revision().1 < after {
            // A source must not be asked for revisions that this process has not heard of.
            read_revision::take(&self.context.sequencer, self.step(by)).await?;
        }
        let id = SubscriptionId(self.names.fetch_add(1, Ordering::Relaxed));
        let wanted = SubscriptionSpec { range: KeyRange::user(key, range_end), start: after + 1, prev_kv: false };
        Ok(LocalWatch::begin(Arc::clone(&self.source), id, wanted))
    }

    async fn unless_stopped<T>(&self, work: impl Future<Output = T>) -> Result<T, Status> {
        let mut stopped = self.stopped.clone();
        tokio::select! {
            biased;
            why = self.context.heartbeater.closed(|_| true) => Err(why),
            result = work => Ok(result),
            // An error means that the proxy no longer exists.
            _ = stopped.wait_for(|stopped| *stopped) => Err(error::STOPPED.into()),
        }
    }
}

fn prefix(name: &[u8]) -> Bytes {
    [name, b"/"].concat().into()
}

/// The key of `lease` under `prefix`: its id in hexadecimal with a sign, as Go prints it.
fn own_key(prefix: &[u8], lease: i64) -> Bytes {
    let sign = if lease < 0 { "-" } else { "" };
    [prefix, format!("{sign}{:x}", lease.unsigned_abs()).as_bytes()].concat().into()
}

/// A request for the oldest key of a prefix.
fn first(prefix: &Bytes) -> RangeRequest {
    RangeRequest {
        key: prefix.clone(),
        range_end: prefix_end(prefix),
        limit: 1,
        sort_order: SortOrder::Ascend as i32,
        sort_target: SortTarget::Create as i32,
        ..RangeRequest::default()
    }
}

fn get(key: &Bytes) -> RangeRequest {
    RangeRequest { key: key.clone(), ..RangeRequest::default() }
}

/// True if `key` was created at this revision; 0 means that it does not exist.
fn created_at(key: &Bytes, revision: i64) -> Compare {
    Compare {
        result: CompareResult::Equal as i32,
        target: CompareTarget::Create as i32,
        key: key.clone(),
        range_end: Bytes::new(),
        target_union: Some(TargetUnion::CreateRevision(revision)),
    }
}

fn op(request: request_op::Request) -> RequestOp {
    RequestOp { request: Some(request) }
}

/// The first key found by a range inside a transaction.
fn found(response: Option<&ResponseOp>) -> Option<&KeyValue> {
    match response?.response.as_ref()? {
        response_op::Response::ResponseRange(range) => range.kvs.first(),
        _ => None,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn keys_have_etcds_shape() {
        let prefix = prefix(b"my/lock");
        assert_eq!(prefix, "my/lock/");
        assert_eq!(own_key(&prefix, 0x1a2b), "my/lock/1a2b");
        assert_eq!(own_key(&prefix, -255), "my/lock/-ff");
        assert_eq!(own_key(&prefix, i64::MIN), "my/lock/-8000000000000000");
    }
}
