//! The questions that members ask each other about themselves. Tests implement the trait with members of their own.

use std::time::Duration;

use braid_common::pool::{Callee, PoolPeer};
use braid_host::transport::AddressBook;
use braid_proto::election_timing::plus_round_trips;
use braid_proto::id::ClusterId;
use braid_proto::pb::members_client::MembersClient;
use braid_proto::pb::{Domain, EventLogCopy, JoinRequest, JoinResponse, MemberRequest, MemberResponse};
use braid_proto::service::BoxFuture;
use braid_proto::slow_thresholds::UNREACHABLE_AFTER;
use tonic::{Code, Status};

use crate::context::member_list::MemberConfig;

/// How long a member may take to answer a question about itself.
const REPLY_TIMEOUT: Duration = Duration::from_secs(1);
/// How long an exchange of chronicles may take. They have a few megabytes at most.
const SHARE: Duration = Duration::from_secs(3);
/// How long a leader may take for the next step of a member that rejoins.
const JOIN: Duration = Duration::from_secs(10);

/// What a member says about itself, or why there is no answer.
pub type MemberStatusResult = Result<MemberResponse, String>;

pub trait MemberRpc: Send + Sync + 'static {
    /// Asks a member about itself.
    fn get_status(&self, member: &MemberConfig) -> BoxFuture<MemberStatusResult>;

    /// Asks a member to admit the sender to the group, if it leads. `None`: no answer.
    fn join(&self, member: &MemberConfig, request: JoinRequest) -> BoxFuture<Option<JoinResponse>>;

    /// Sends a member a part of the chronicle. `None`: no answer.
    fn send_events(&self, member: &MemberConfig, copy: EventLogCopy) -> BoxFuture<Option<EventLogCopy>>;

    /// The current address of a member, which may have moved since its address was configured here.
    fn addr_of(&self, member: &MemberConfig) -> String {
        member.peer_addr.clone()
    }

    /// The members that the member `own`, which runs in this process, has not reached or heard for some seconds.
    fn unreachable_from(&self, _own: u64) -> Vec<u64> {
        Vec::new()
    }
}

/// Reaches members over gRPC.
pub struct GrpcMemberRpc {
    cluster_id: ClusterId,
    addresses: AddressBook,
}

impl GrpcMemberRpc {
    /// The members of this cluster, at their addresses in `addresses`.
    pub fn new(cluster_id: ClusterId, addresses: AddressBook) -> Self {
        Self { cluster_id, addresses }
    }

    fn peer(&self, member: &MemberConfig) -> PoolPeer {
        PoolPeer::at(&self.addr_of(member))
    }
}

impl MemberRpc for GrpcMemberRpc {
    fn get_status(&self, member: &MemberConfig) -> BoxFuture<MemberStatusResult> {
        let mut client = MembersClient::new(self.peer(member).link().to(Callee::Member(self.cluster_id, member.id)));
        let request = MemberRequest { cluster_id: self.cluster_id.0 };
        Box::pin(async move {
            let answer = tokio::time::timeout(plus_round_trips(REPLY_TIMEOUT), client.get_member(request)).await;
            Ok(answer.map_err(|_| "no response".to_owned())?.map_err(message)?.into_inner())
        })
    }

    fn join(&self, member: &MemberConfig, request: JoinRequest) -> BoxFuture<Option<JoinResponse>> {
        let mut client = MembersClient::new(self.peer(member).link());
        Box::pin(async move { Some(tokio::time::timeout(JOIN, client.join(request)).await.ok()?.ok()?.into_inner()) })
    }

    fn send_events(&self, member: &MemberConfig, copy: EventLogCopy) -> BoxFuture<Option<EventLogCopy>> {
        let mut client = MembersClient::new(self.peer(member).link());
        Box::pin(async move {
            Some(
                tokio::time::timeout(plus_round_trips(SHARE), client.share_chronicle(copy))
                    .await
                    .ok()?
                    .ok()?
                    .into_inner(),
            )
        })
    }

    fn addr_of(&self, member: &MemberConfig) -> String {
        let known = self.addresses.get(Domain::Placement, member.id);
        known.map_or_else(|| member.peer_addr.clone(), |addr| addr.to_string())
    }

    fn unreachable_from(&self, own: u64) -> Vec<u64> {
        let contacts = self.addresses.contacts(Domain::Placement, own).into_iter();
        let broken = contacts.filter(|contact| contact.not_reached.max(contact.not_heard) >= UNREACHABLE_AFTER);
        broken.map(|contact| contact.host).collect()
    }
}

/// The reason of a refusal, or why there was no answer.
fn message(status: Status) -> String {
    match status.code() {
        Code::FailedPrecondition => status.message().to_owned(),
        Code::Unimplemented => "the process at its address is not a placement member".to_owned(),
        _ => cause(&status).unwrap_or_else(|| "no response".to_owned()),
    }
}

/// The root cause of a connection error: "Connection refused" instead of "transport error".
fn cause(status: &Status) -> Option<String> {
    let mut cause = std::error::Error::source(status)?;
    while let Some(next) = cause.source() {
        cause = next;
    }
    Some(cause.to_string())
}
