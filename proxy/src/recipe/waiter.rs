//! A caller's place in a queue.
//!
//! Calls with the same lease share a key and therefore a place, so a client that gives up at one server and tries another one keeps its
//! place. The key's create revision determines the position in the queue, and its mod revision shows which call it belongs to. Every call
//! puts the key, and deletes it only if no other call has put it since. Otherwise the end of a cancelled call could delete the lock that
//! the next one has acquired.

use std::sync::Arc;

use braid_proto::error::NO_SPACE;
use braid_proto::etcd::etcdserverpb::compare::{CompareTarget, TargetUnion};
use braid_proto::etcd::etcdserverpb::{
    Compare, DeleteRangeRequest, PutRequest, ResponseHeader, TxnRequest, request_op,
};
use braid_proto::pb::ClientBound;
use braid_store_client::deadline::Timeouts;
use bytes::Bytes;
use tokio::runtime::Handle;
use tonic::Status;

use super::{RecipeCaller, RecipeContext, created_at, first, found, get, op, own_key, prefix};
use crate::audit::{self, AuditContext};
use crate::in_flight::too_many;

pub struct QueueWaiter {
    recipes: Arc<RecipeContext>,
    /// The prefix of all keys in the queue.
    prefix: Bytes,
    pub key: Bytes,
    pub lease: i64,
    /// The revision at which the key was created.
    pub created: i64,
    /// The revision at which this call put the key.
    put: i64,
    /// Whether it was first when the key was put.
    pub is_first: bool,
    audit: AuditContext,
}

impl QueueWaiter {
    /// Takes a place in the queue of `name`, or the one that `lease` already has there, and sets its value. Also returns the header of the
    /// response.
    pub async fn enqueue(
        recipes: &Arc<RecipeContext>,
        name: &[u8],
        lease: i64,
        value: Bytes,
        by: &RecipeCaller,
    ) -> Result<(Self, Option<ResponseHeader>), Status> {
        audit::with(|record| _ = record.text("name", name));
        let lease = recipes.lease(lease, by).await?;
        let (context, key) = (&recipes.context, own_key(&prefix(name), lease));
        let (recipes, prefix, by) = (Arc::clone(recipes), prefix(name), by.clone());
        // Counted in addition to its request, which ends when the caller goes away, while this goes on.
        let ticket = recipes.context.in_flight.begin_resting().ok_or_else(|| too_many(ClientBound::Resting))?;
        // In a task of its own: a caller that goes away while its key is being put must not leave it behind.
        let taken = tokio::spawn(async move {
            let _ticket = ticket;
            let (place, header) = Self::put(recipes, prefix, lease, value, &by).await?;
            // An older key may be the lock that another call with this lease has acquired.
            let withdrawal = (place.put == place.created).then(|| place.withdrawal());
            Ok::<_, Status>((place, header, withdrawal))
        });
        let taken = taken
            .await
            .unwrap_or_else(|error| Err(Status::internal(format!("braid: cannot join the wait queue: {error}"))));
        if taken.as_ref().is_err_and(|status| status.message() == NO_SPACE.message) {
            // That task cannot annotate the call.
            context.heartbeater.with_blocked(|blocked| blocked.check_put(&key))?;
        }
        let (place, header, withdrawal) = taken?;
        if let Some(withdrawal) = withdrawal {
            withdrawal.keep();
        }
        Ok((place, header))
    }

    async fn put(
        recipes: Arc<RecipeContext>,
        prefix: Bytes,
        lease: i64,
        value: Bytes,
        by: &RecipeCaller,
    ) -> Result<(Self, Option<ResponseHeader>), Status> {
        let key = own_key(&prefix, lease);
        let put = PutRequest { key: key.clone(), value, lease, ..PutRequest::default() };
        let success = vec![
            op(request_op::Request::RequestPut(put)),
            op(request_op::Request::RequestRange(get(&key))),
            op(request_op::Request::RequestRange(first(&prefix))),
        ];
        let joined = recipes.txn(TxnRequest { success, ..TxnRequest::default() }, None, by).await?;
        let (own, first) = (found(joined.responses.get(1)), found(joined.responses.get(2)));
        let own = own.ok_or_else(|| Status::internal("braid: a key that was just put does not exist"))?;
        let place = Self {
            recipes,
            audit: by.audit.clone(),
            created: own.create_revision,
            put: own.mod_revision,
            is_first: first.is_none_or(|first| first.create_revision == own.create_revision),
            prefix,
            key,
            lease,
        };
        Ok((place, joined.header))
    }

    /// Waits until it is first. `None` if the place was lost in the meantime, usually with the lease.
    pub async fn wait_for_turn(&self, by: &RecipeCaller) -> Result<Option<ResponseHeader>, Status> {
        self.recipes.wait_for_turn(&self.prefix, self.created, by).await?;
        let response = self.recipes.range(get(&self.key), by).await?;
        match response.kvs.first().filter(|kv| kv.create_revision == self.created) {
            None => Ok(None),
            Some(kv) if kv.mod_revision == self.put => Ok(response.header),
            // Another call with this lease has put the key since, and would delete it when it is cancelled.
            Some(_) => self.put_again(by).await,
        }
    }

    async fn put_again(&self, by: &RecipeCaller) -> Result<Option<ResponseHeader>, Status> {
        let put = PutRequest { key: self.key.clone(), lease: self.lease, ignore_value: true, ..PutRequest::default() };
        let request = TxnRequest {
            compare: vec![created_at(&self.key, self.created)],
            success: vec![op(request_op::Request::RequestPut(put))],
            failure: Vec::new(),
        };
        let response = self.recipes.txn(request, Some("session is expired"), by).await?;
        Ok(response.header.filter(|_| response.succeeded))
    }

    /// Returns a guard that gives the place up unless it is told to keep it.
    pub fn withdrawal(&self) -> WithdrawGuard {
        let delete = DeleteRangeRequest { key: self.key.clone(), ..DeleteRangeRequest::default() };
        let still_own = Compare {
            target: CompareTarget::Mod as i32,
            target_union: Some(TargetUnion::ModRevision(self.put)),
            ..created_at(&self.key, 0)
        };
        let request = TxnRequest {
            compare: vec![still_own],
            success: vec![op(request_op::Request::RequestDeleteRange(delete))],
            failure: Vec::new(),
        };
        WithdrawGuard { recipes: Arc::clone(&self.recipes), request: Some(request), audit: self.audit.clone() }
    }
}

/// Gives a place up when it is dropped, unless it is [kept](WithdrawGuard::keep).
pub struct WithdrawGuard {
    recipes: Arc<RecipeContext>,
    /// `None` if there is nothing to give up.
    request: Option<TxnRequest>,
    audit: AuditContext,
}

impl WithdrawGuard {
    pub fn keep(mut self) {
        self.request = None;
    }

    /// Gives the place up now, as far as possible. If it fails, the key ends with its lease.
    pub async fn now(mut self) {
        if let Some(request) = self.request.take() {
            take_back(&self.recipes, request, &self.audit).await;
        }
    }
}

impl Drop for WithdrawGuard {
    fn drop(&mut self) {
        let Some(request) = self.request.take() else { return };
        // Without a runtime, the process is about to end.
        if let Ok(runtime) = Handle::try_current() {
            let (recipes, audit) = (Arc::clone(&self.recipes), self.audit.clone());
            runtime.spawn(async move { take_back(&recipes, request, &audit).await });
        }
    }
}

async fn take_back(recipes: &RecipeContext, request: TxnRequest, audit: &AuditContext) {
    let taken = recipes.send_txn(&request, None, audit, Timeouts::within(recipes.context.config.request_timeout));
    if let Err(why) = taken.await {
        tracing::debug!(%why, "cannot delete the key of a disconnected client; it will expire with its lease");
    }
}
