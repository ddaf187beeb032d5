//! What the members of placement's group tell each other about themselves.

use std::sync::Arc;

use braid_common::version_tracker::PeerRelease;
use braid_proto::id::ClusterId;
use braid_proto::pb::members_server::Members;
use braid_proto::pb::{
    ChangeMembersRequest, ChangeMembersResponse, EventLogCopy, JoinRequest, JoinResponse, MemberRequest,
    MemberResponse, PlacementHeader,
};
use tonic::{Request, Response, Status};

use crate::context::PlacementContext;
use crate::membership::change::{self, MemberListChangeError};
use crate::membership::join;

pub struct MembersService {
    context: Arc<PlacementContext>,
}

impl MembersService {
    pub fn new(context: Arc<PlacementContext>) -> Self {
        Self { context }
    }

    /// Rejects a member of another cluster.
    fn admit(&self, theirs: u64) -> Result<(), Status> {
        let (theirs, ours) = (ClusterId(theirs), self.context.cluster_id);
        if theirs == ours {
            return Ok(());
        }
        Err(Status::failed_precondition(format!(
            "the process at this address belongs to cluster {ours}, not {theirs}: correct the address, remove the member if it is gone, or \
             make --initial-cluster and its token match on all members if the two should be one cluster"
        )))
    }
}

#[tonic::async_trait]
impl Members for MembersService {
    async fn get_member(&self, request: Request<MemberRequest>) -> Result<Response<MemberResponse>, Status> {
        self.admit(request.into_inner().cluster_id)?;
        Ok(Response::new(self.context.own_status()))
    }

    async fn join(&self, request: Request<JoinRequest>) -> Result<Response<JoinResponse>, Status> {
        let (release, request) = (PeerRelease::of_request(&request), request.into_inner());
        self.admit(request.cluster_id)?;
        let (header, term) = self.context.confirmed_header().await;
        let answer = match term {
            Some(term) => join::join(&self.context, term, request, release).await,
            None => JoinResponse::default(),
        };
        let conf_ver = self.context.peer().map_or(0, |handle| handle.region().region_epoch().conf_ver);
        Ok(Response::new(JoinResponse { header: Some(header), conf_ver, ..answer }))
    }

    async fn share_chronicle(&self, request: Request<EventLogCopy>) -> Result<Response<EventLogCopy>, Status> {
        let copy = request.into_inner();
        self.admit(copy.cluster_id)?;
        Ok(Response::new(self.context.event_log.merge(copy)))
    }

    async fn change_members(
        &self,
        request: Request<ChangeMembersRequest>,
    ) -> Result<Response<ChangeMembersResponse>, Status> {
        let request = request.into_inner();
        self.admit(request.cluster_id)?;
        let (header, term) = self.context.confirmed_header().await;
        let mut answer = ChangeMembersResponse { header: Some(header), ..Default::default() };
        let Some(term) = term else { return Ok(Response::new(answer)) };
        match change::change(&self.context, term, request).await {
            Ok(member_id) => answer.member_id = member_id,
            Err(MemberListChangeError::Judged(error)) => answer.error = Some(error),
            Err(MemberListChangeError::NotLeader) => {
                let not_leader = self.context.leader_addr();
                answer.header = Some(PlacementHeader { not_leader, refused: true, ..Default::default() });
            }
            Err(MemberListChangeError::NotDone(why)) => return Err(Status::unavailable(why)),
            Err(MemberListChangeError::Unknown(why)) => return Err(Status::deadline_exceeded(why)),
        }
        Ok(Response::new(answer))
    }
}
