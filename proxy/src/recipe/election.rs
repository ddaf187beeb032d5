//! etcd's Election service. The candidates wait in the election's queue. The first one leads, and the value of its key is what it
//! proclaims.

use std::sync::Arc;

use braid_auth::RequiredPermissions;
use braid_proto::etcd::etcdserverpb::{DeleteRangeRequest, PutRequest, TxnRequest, request_op};
use braid_proto::etcd::mvccpb::KeyValue;
use braid_proto::etcd::mvccpb::event::EventType;
use braid_proto::etcd::v3electionpb::election_server::Election;
use braid_proto::etcd::v3electionpb::{
    CampaignRequest, CampaignResponse, LeaderKey, LeaderRequest, LeaderResponse, ProclaimRequest, ProclaimResponse,
    ResignRequest, ResignResponse,
};
use braid_proto::key::prefix_end;
use bytes::Bytes;
use futures::stream::BoxStream;
use tonic::{Code, Request, Response, Status};

use super::local_watch::LocalWatch;
use super::waiter::QueueWaiter;
use super::{RecipeCaller, RecipeContext, created_at, op, prefix};
use crate::request_recorder::annotate;

const NOT_LEADER: &str = "election: not leader";

pub struct ElectionService(Arc<RecipeContext>);

impl ElectionService {
    pub fn new(recipes: Arc<RecipeContext>) -> Self {
        Self(recipes)
    }
}

#[tonic::async_trait]
impl Election for ElectionService {
    type ObserveStream = BoxStream<'static, Result<LeaderResponse, Status>>;

    async fn campaign(&self, request: Request<CampaignRequest>) -> Result<Response<CampaignResponse>, Status> {
        let by = &self.0.identify(&request).await?;
        campaign(&self.0, request.into_inner(), by).await.map(Response::new)
    }

    async fn proclaim(&self, request: Request<ProclaimRequest>) -> Result<Response<ProclaimResponse>, Status> {
        let by = &self.0.identify(&request).await?;
        let ProclaimRequest { leader, value } = request.into_inner();
        let LeaderKey { key, rev, lease, .. } = leader.ok_or_else(no_key)?;
        let lease = self.0.lease(lease, by).await?;
        let header = proclaim(&self.0, &key, rev, value, lease, by).await?;
        Ok(Response::new(ProclaimResponse { header: self.0.context.header(header) }))
    }

    async fn leader(&self, request: Request<LeaderRequest>) -> Result<Response<LeaderResponse>, Status> {
        let by = &self.0.identify(&request).await?;
        let (leader, revision) = self.0.first(&prefix(&request.get_ref().name), by).await?;
        let leader = leader.ok_or_else(|| Status::unknown("election: no leader"))?;
        Ok(Response::new(LeaderResponse { header: self.0.context.header(revision), kv: Some(leader) }))
    }

    async fn observe(&self, request: Request<LeaderRequest>) -> Result<Response<Self::ObserveStream>, Status> {
        let by = self.0.identify(&request).await?;
        let observer = ElectionObserver {
            recipes: Arc::clone(&self.0),
            prefix: prefix(&request.get_ref().name),
            phase: ObserverPhase::Read,
            by,
        };
        let leaders = futures::stream::try_unfold(observer, |mut observer| async move {
            let leader = observer.next().await?;
            // Checked each time, because the last leader may have been long ago.
            let prefix = &observer.prefix;
            _ = observer
                .recipes
                .authorize(RequiredPermissions::read(prefix, &prefix_end(prefix)), &observer.by)
                .await?;
            Ok(Some((leader, observer)))
        });
        Ok(Response::new(Box::pin(leaders)))
    }

    /// Succeeds even if the caller does not lead, or no longer does.
    async fn resign(&self, request: Request<ResignRequest>) -> Result<Response<ResignResponse>, Status> {
        let by = &self.0.identify(&request).await?;
        let LeaderKey { key, rev, .. } = request.into_inner().leader.ok_or_else(no_key)?;
        let compare = vec![created_at(&key, rev)];
        let delete = DeleteRangeRequest { key, ..DeleteRangeRequest::default() };
        let success = vec![op(request_op::Request::RequestDeleteRange(delete))];
        let response = self.0.txn(TxnRequest { compare, success, failure: Vec::new() }, None, by).await?;
        Ok(Response::new(ResignResponse { header: self.0.context.complete_header(response.header) }))
    }
}

fn no_key() -> Status {
    Status::unknown("\"leader\" field must be provided")
}

async fn campaign(
    recipes: &Arc<RecipeContext>,
    request: CampaignRequest,
    by: &RecipeCaller,
) -> Result<CampaignResponse, Status> {
    annotate::write(&request.name, &Bytes::new(), request.name.len());
    let CampaignRequest { name, lease, value } = request;
    let (place, header) = QueueWaiter::enqueue(recipes, &name, lease, value, by).await?;
    if !place.is_first {
        let withdrawal = place.withdrawal();
        let waited = place.wait_for_turn(by).await;
        // After an error, the candidate may call again and keep its place. But a refusal says that nothing has happened.
        if !waited.as_ref().is_err_and(|status| status.code() == Code::ResourceExhausted) {
            withdrawal.keep();
        }
        waited?.ok_or_else(|| Status::unknown("election: session is expired"))?;
    }
    let leader = LeaderKey { name, key: place.key, rev: place.created, lease: place.lease };
    Ok(CampaignResponse { header: recipes.context.complete_header(header), leader: Some(leader) })
}

/// Sets the value if the leadership is still valid. Returns the revision.
async fn proclaim(
    recipes: &RecipeContext,
    key: &Bytes,
    created: i64,
    value: Bytes,
    lease: i64,
    by: &RecipeCaller,
) -> Result<i64, Status> {
    let put = PutRequest { key: key.clone(), value, lease, ..PutRequest::default() };
    let request = TxnRequest {
        compare: vec![created_at(key, created)],
        success: vec![op(request_op::Request::RequestPut(put))],
        failure: Vec::new(),
    };
    let response = recipes.txn(request, Some(NOT_LEADER), by).await?;
    if response.succeeded { Ok(response.header.unwrap_or_default().revision) } else { Err(Status::unknown(NOT_LEADER)) }
}

/// Reports every leader and every value, in order.
struct ElectionObserver {
    recipes: Arc<RecipeContext>,
    prefix: Bytes,
    phase: ObserverPhase,
    by: RecipeCaller,
}

enum ObserverPhase {
    /// Reads the current leader.
    Read,
    /// There is no leader. Waits for the first candidate.
    Vacant(LocalWatch),
    /// Follows the key of the current leader.
    Led(LocalWatch),
}

impl ElectionObserver {
    async fn next(&mut self) -> Result<LeaderResponse, Status> {
        loop {
            match &mut self.phase {
                ObserverPhase::Read => {
                    let (leader, revision) = self.recipes.first(&self.prefix, &self.by).await?;
                    match leader {
                        Some(leader) => return self.lead(leader, revision).await,
                        None => {
                            let end = prefix_end(&self.prefix);
                            let follow = self.recipes.follow(&self.prefix, &end, revision, &self.by);
                            self.phase = ObserverPhase::Vacant(follow.await?);
                        }
                    }
                }
                ObserverPhase::Vacant(follow) => match self.recipes.unless_stopped(follow.next()).await? {
                    Some((revision, event)) if event.r#type == EventType::Put as i32 => {
                        return self.lead(event.kv.unwrap_or_default(), revision).await;
                    }
                    Some(_) => {}
                    None => self.phase = ObserverPhase::Read,
                },
                ObserverPhase::Led(follow) => match self.recipes.unless_stopped(follow.next()).await? {
                    Some((revision, event)) if event.r#type == EventType::Put as i32 => {
                        return Ok(LeaderResponse { header: self.recipes.context.header(revision), kv: event.kv });
                    }
                    Some(_) | None => self.phase = ObserverPhase::Read,
                },
            }
        }
    }

    async fn lead(&mut self, leader: KeyValue, revision: i64) -> Result<LeaderResponse, Status> {
        let follow = self.recipes.follow(&leader.key, b"", revision, &self.by).await?;
        self.phase = ObserverPhase::Led(follow);
        Ok(LeaderResponse { header: self.recipes.context.header(revision), kv: Some(leader) })
    }
}
