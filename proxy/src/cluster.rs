//! etcd's Cluster service. The members are the proxies, so that clients that follow the member list find all of them, and servers that were
//! added but have not started yet. Stores are not included; `braid admin` shows those.
//!
//! The modules below serve the other calls about the cluster as a whole.

pub mod admin;
pub mod bundle;
pub mod hash_kv;
pub mod inspect;
pub mod maintenance;
pub mod members;

use std::sync::Arc;

use braid_proto::error;
use braid_proto::etcd::etcdserverpb::cluster_server::Cluster;
use braid_proto::etcd::etcdserverpb::{
    Member, MemberAddRequest, MemberAddResponse, MemberListRequest, MemberListResponse, MemberPromoteRequest,
    MemberPromoteResponse, MemberRemoveRequest, MemberRemoveResponse, MemberUpdateRequest, MemberUpdateResponse,
};
use braid_proto::frozen_text::PROXY_PEER_URL_SUFFIX;
use braid_proto::pb::change_members_request::Change;
use braid_proto::pb::{AddMember, ProxyMember, UpdateMember};
use braid_store_client::deadline::Timeouts;
use tonic::{Request, Response, Status};

use crate::auth::RightsAge;
use crate::context::ProxyContext;
use crate::heartbeat::ClusterStatus;
use crate::metrics::member_metrics;
use crate::restore_secret;

pub struct ClusterService {
    context: Arc<ProxyContext>,
}

impl ClusterService {
    pub fn new(context: Arc<ProxyContext>) -> Self {
        Self { context }
    }
}

impl ClusterService {
    /// The current member list from placement.
    async fn fetch_members(&self, timeouts: Timeouts) -> Result<Arc<ClusterStatus>, Status> {
        self.context.heartbeater.fetch_status(timeouts.deadline).await.map_err(|why| {
            tracing::debug!(%why, "cannot get the member list");
            Status::from(error::TIMEOUT)
        })
    }
}

#[tonic::async_trait]
impl Cluster for ClusterService {
    /// Returns placement's current list. If placement does not respond, the last known list is returned, unless the client asks for a
    /// linearizable one: clients before 3.5 cannot ask for it, and list the members to see what they have just changed elsewhere. Clients
    /// take the list to be complete, so a proxy that only knows itself returns no list.
    async fn member_list(&self, request: Request<MemberListRequest>) -> Result<Response<MemberListResponse>, Status> {
        let timeouts = self.context.timeouts(request.metadata());
        let status = match request.get_ref().linearizable || !self.context.heartbeater.status().knows_others() {
            true => self.fetch_members(timeouts).await?,
            false => self.context.heartbeater.fresh_or_last_status().await,
        };
        if !restore_secret::is_from_migration(&self.context, request.metadata()).await? {
            self.context.caller(&request, RightsAge::Any, timeouts).await?;
        }
        Ok(Response::new(MemberListResponse { header: self.context.header(0), members: listed(&status) }))
    }

    /// Adds a member, which joins when its process is started.
    async fn member_add(&self, request: Request<MemberAddRequest>) -> Result<Response<MemberAddResponse>, Status> {
        let timeouts = self.context.require_root(&request).await?;
        let MemberAddRequest { peer_ur_ls: peer_urls, is_learner: learner } = request.into_inner();
        let id = members::change(&self.context, Change::Add(AddMember { peer_urls, learner }), timeouts).await?;
        let status = self.fetch_members(timeouts).await?;
        // Tools build `--initial-cluster` from this list, so it omits proxies.
        let members: Vec<Member> =
            status.members.iter().filter(|known| !known.peer_urls.is_empty()).map(member).collect();
        let member = members.iter().find(|member| member.id == id).cloned();
        Ok(Response::new(MemberAddResponse { header: self.context.header(0), member, members }))
    }

    /// Returns when the member can be switched off.
    async fn member_remove(
        &self,
        request: Request<MemberRemoveRequest>,
    ) -> Result<Response<MemberRemoveResponse>, Status> {
        self.context.require_root(&request).await?;
        let (timeouts, id) = (members::removal_timeout(request.metadata()), request.get_ref().id);
        members::change(&self.context, Change::Remove(id), timeouts).await?;
        let status = self.fetch_members(self.context.timeouts(request.metadata())).await?;
        Ok(Response::new(MemberRemoveResponse { header: self.context.header(0), members: listed(&status) }))
    }

    async fn member_update(
        &self,
        request: Request<MemberUpdateRequest>,
    ) -> Result<Response<MemberUpdateResponse>, Status> {
        let timeouts = self.context.require_root(&request).await?;
        let MemberUpdateRequest { id: member_id, peer_ur_ls: peer_urls } = request.into_inner();
        members::change(&self.context, Change::Update(UpdateMember { member_id, peer_urls }), timeouts).await?;
        let members = listed(&*self.fetch_members(timeouts).await?);
        Ok(Response::new(MemberUpdateResponse { header: self.context.header(0), members }))
    }

    async fn member_promote(
        &self,
        request: Request<MemberPromoteRequest>,
    ) -> Result<Response<MemberPromoteResponse>, Status> {
        let timeouts = self.context.require_root(&request).await?;
        members::change(&self.context, Change::Promote(request.get_ref().id), timeouts).await?;
        member_metrics::promoted();
        let members = listed(&*self.fetch_members(timeouts).await?);
        Ok(Response::new(MemberPromoteResponse { header: self.context.header(0), members }))
    }
}

fn listed(status: &ClusterStatus) -> Vec<Member> {
    status.members.iter().map(member).collect()
}

fn member(proxy: &ProxyMember) -> Member {
    // kubeadm, k0s and Kubespray take the first peer URL of every member.
    let peer_urls = match proxy.peer_urls.is_empty() {
        true => vec![format!("http://{:x}{PROXY_PEER_URL_SUFFIX}", proxy.member_id)],
        false => proxy.peer_urls.clone(),
    };
    Member {
        id: proxy.member_id,
        name: proxy.name.clone(),
        peer_ur_ls: peer_urls,
        client_ur_ls: proxy.client_urls.clone(),
        is_learner: proxy.is_learner,
    }
}
