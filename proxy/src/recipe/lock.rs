//! etcd's Lock service. The key of the caller's lease waits in the queue for the lock's name; the first in the queue owns the lock.

use std::sync::Arc;

use braid_auth::RequiredPermissions;
use braid_proto::etcd::etcdserverpb::DeleteRangeRequest;
use braid_proto::etcd::v3lockpb::lock_server::Lock;
use braid_proto::etcd::v3lockpb::{LockRequest, LockResponse, UnlockRequest, UnlockResponse};
use bytes::Bytes;
use tonic::{Request, Response, Status};

use super::waiter::QueueWaiter;
use super::{RecipeCaller, RecipeContext};
use crate::audit;
use crate::auth::RightsAge;
use crate::change::ClientChange;
use crate::context::retry::NoMemoryRetry;
use crate::kv::delete_range;
use crate::request_recorder::annotate;

pub struct LockService(Arc<RecipeContext>);

impl LockService {
    pub fn new(recipes: Arc<RecipeContext>) -> Self {
        Self(recipes)
    }
}

#[tonic::async_trait]
impl Lock for LockService {
    async fn lock(&self, request: Request<LockRequest>) -> Result<Response<LockResponse>, Status> {
        let by = self.0.identify(&request).await?;
        lock(&self.0, request.into_inner(), &by).await.map(Response::new)
    }

    /// Deletes any key, without checking that it belongs to a lock.
    async fn unlock(&self, request: Request<UnlockRequest>) -> Result<Response<UnlockResponse>, Status> {
        let timeouts = self.0.context.timeouts(request.metadata());
        let by = self.0.identify(&request).await?;
        let delete = DeleteRangeRequest { key: request.into_inner().key, ..DeleteRangeRequest::default() };
        self.0.authorize(RequiredPermissions::delete_range(&delete), &by).await?;
        let _changing = self.0.context.may_change(ClientChange::DeleteRange(&delete), timeouts).await?;
        let attempt = |call| delete_range::delete_range(&self.0.context, delete.clone(), call);
        let response = Box::pin(self.0.context.retry(RightsAge::Newest, timeouts, &mut NoMemoryRetry, attempt)).await?;
        audit::written(response.header.as_ref());
        Ok(Response::new(UnlockResponse { header: self.0.context.complete_header(response.header) }))
    }
}

async fn lock(recipes: &Arc<RecipeContext>, request: LockRequest, by: &RecipeCaller) -> Result<LockResponse, Status> {
    annotate::write(&request.name, &Bytes::new(), request.name.len());
    let (place, header) = QueueWaiter::enqueue(recipes, &request.name, request.lease, Bytes::new(), by).await?;
    if place.is_first {
        return Ok(LockResponse { header: recipes.context.complete_header(header), key: place.key });
    }
    let withdrawal = place.withdrawal();
    match place.wait_for_turn(by).await {
        Ok(header) => {
            withdrawal.keep();
            let header = header.ok_or_else(|| Status::unknown("mutex: session is expired"))?;
            Ok(LockResponse { header: recipes.context.complete_header(Some(header)), key: place.key })
        }
        Err(status) => {
            withdrawal.now().await;
            Err(status)
        }
    }
}
