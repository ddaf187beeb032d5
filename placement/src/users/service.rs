//! Lets proxies change users and roles, and follow the changes.

use std::sync::Arc;

use braid_auth::PAGE_BYTES;
use braid_control::pb::users_server::Users;
use braid_control::pb::{
    ChangeUsersRequest, ChangeUsersResponse, FollowUsersRequest, FollowUsersResponse, ReadUsersRequest,
    ReadUsersResponse,
};
use braid_proto::id::ClusterId;
use tonic::{Request, Response, Status};

use crate::context::PlacementContext;
use crate::users::auth_versions::Followers;
use crate::users::{self, AuthChangeError};

pub struct UserService {
    pub context: Arc<PlacementContext>,
    pub followers: Arc<Followers>,
}

#[tonic::async_trait]
impl Users for UserService {
    async fn change_users(
        &self,
        request: Request<ChangeUsersRequest>,
    ) -> Result<Response<ChangeUsersResponse>, Status> {
        let change = request.into_inner().change.and_then(|change| change.change);
        let change =
            change.ok_or_else(|| Status::invalid_argument("this version does not support the requested change"))?;
        let (header, term) = self.context.confirmed_header().await;
        let mut answer = ChangeUsersResponse { header: Some(header), ..Default::default() };
        let Some(term) = term else { return Ok(Response::new(answer)) };
        match users::change(&self.context, &self.followers, term, change).await {
            Ok(()) => {}
            Err(AuthChangeError::Judged(error)) => answer.error = Some(error.into()),
            Err(AuthChangeError::NotYet(why)) => return Err(Status::failed_precondition(format!("braid: {why}"))),
            Err(AuthChangeError::NotDone(why)) => return Err(Status::unavailable(why)),
            Err(AuthChangeError::Unknown(why)) => return Err(Status::deadline_exceeded(why)),
        }
        Ok(Response::new(answer))
    }

    async fn follow_users(
        &self,
        request: Request<FollowUsersRequest>,
    ) -> Result<Response<FollowUsersResponse>, Status> {
        let request = request.into_inner();
        // Only a request for the current state relies on this member's leadership (rule A1).
        let (header, term) =
            if request.at_once { self.context.confirmed_header().await } else { self.context.header() };
        check_cluster(request.cluster_id, self.context.cluster_id)?;
        let answer = match term {
            Some(term) => users::follow(&self.context, &self.followers, term, &request).await,
            None => FollowUsersResponse::default(),
        };
        Ok(Response::new(FollowUsersResponse { header: Some(header), ..answer }))
    }

    async fn read_users(&self, request: Request<ReadUsersRequest>) -> Result<Response<ReadUsersResponse>, Status> {
        let request = request.into_inner();
        check_cluster(request.cluster_id, self.context.cluster_id)?;
        // Confirmed, so that no page is older than the one before.
        let (header, term) = self.context.confirmed_header().await;
        let page = term.map(|_| self.context.replica.read(|state| state.users().page(&request, PAGE_BYTES)));
        Ok(Response::new(ReadUsersResponse { header: Some(header), ..page.unwrap_or_default() }))
    }
}

/// Rejects a proxy that names another cluster.
fn check_cluster(theirs: u64, ours: ClusterId) -> Result<(), Status> {
    if theirs == 0 || theirs == ours.0 {
        return Ok(());
    }
    Err(Status::failed_precondition(format!("the proxy belongs to cluster {}, this is {ours}", ClusterId(theirs))))
}
