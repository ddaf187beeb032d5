//! A network between members in one process. Tests can interrupt it.

use std::collections::{BTreeMap, BTreeSet};
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use braid_host::{Inbound, SnapshotStream, Transport};
use braid_proto::pb::members_server::Members as _;
use braid_proto::pb::{EventLogCopy, JoinRequest, JoinResponse, MemberRequest, MemberResponse, RaftFrame};
use braid_proto::service::BoxFuture;
use braid_world::world;
use parking_lot::Mutex;
use tonic::{Request, Response};

use super::CLUSTER;
use crate::context::PlacementContext;
use crate::context::member_client::{MemberRpc, MemberStatusResult};
use crate::context::member_list::MemberConfig;
use crate::membership::service::MembersService;
use crate::placement::PlacementDriver;

/// Turns a member's answer about itself into that of another release.
pub type Disguise = fn(&mut MemberResponse);

#[derive(Default)]
pub struct Net {
    members: Mutex<BTreeMap<u64, Arc<dyn Inbound>>>,
    services: Mutex<BTreeMap<u64, Arc<PlacementContext>>>,
    isolated: Mutex<BTreeSet<u64>>,
    /// Members that answer the requests of others, but get no answers themselves.
    deaf: Mutex<BTreeSet<u64>>,
    disguises: Mutex<BTreeMap<u64, Option<Disguise>>>,
    pub snapshots: AtomicUsize,
}

impl Net {
    pub fn attach(&self, member: &PlacementDriver) {
        self.members.lock().insert(member.id(), member.inbound());
        self.services.lock().insert(member.id(), Arc::clone(&member.context));
    }

    pub fn detach(&self, member: u64) {
        self.members.lock().remove(&member);
        self.services.lock().remove(&member);
    }

    /// The service of `to`, if `from` can reach it.
    fn service(&self, from: u64, to: u64) -> Option<MembersService> {
        let isolated = self.isolated.lock();
        if isolated.contains(&from) || isolated.contains(&to) || self.deaf.lock().contains(&from) {
            return None;
        }
        self.services.lock().get(&to).map(|context| MembersService::new(Arc::clone(context)))
    }

    /// Interrupts all connections of `member`.
    pub fn isolate(&self, member: u64) {
        self.isolated.lock().insert(member);
    }

    /// From now on `member` answers the requests of others, but gets no answers itself.
    pub fn deafen(&self, member: u64) {
        self.deaf.lock().insert(member);
    }

    pub fn disguise(&self, member: u64, disguise: Option<Disguise>) {
        self.disguises.lock().insert(member, disguise);
    }

    pub fn heal(&self) {
        self.isolated.lock().clear();
        self.deaf.lock().clear();
    }

    fn inbound_of(&self, frame: &RaftFrame) -> Option<Arc<dyn Inbound>> {
        let isolated = self.isolated.lock();
        if isolated.contains(&frame.from_host) || isolated.contains(&frame.to_host) {
            return None;
        }
        self.members.lock().get(&frame.to_host).cloned()
    }
}

/// The network as seen by one member.
pub struct Port(pub Arc<Net>);

impl Transport for Port {
    fn send(&self, frame: RaftFrame) -> bool {
        let to = self.0.inbound_of(&frame);
        to.map(|inbound| inbound.receive(frame)).is_some()
    }

    fn send_snapshot(
        &self,
        frame: RaftFrame,
        mut data: SnapshotStream,
        done: Box<dyn FnOnce(Result<(), String>) + Send>,
    ) {
        let Some(inbound) = self.0.inbound_of(&frame) else { return done(Err("not reachable".to_owned())) };
        self.0.snapshots.fetch_add(1, Ordering::AcqRel);
        let deliver = move || {
            let saved = data.save(frame, inbound.snapshot_dir());
            done(saved.map(|(frame, dir)| inbound.receive_snapshot(frame, dir.keep())));
        };
        match world::is_simulated() {
            true => drop(world::off_thread(deliver)),
            false => drop(std::thread::spawn(deliver)),
        }
    }
}

/// The other members as seen by one of them.
pub struct FakeMemberRpc {
    pub net: Arc<Net>,
    pub from: u64,
}

impl MemberRpc for FakeMemberRpc {
    fn get_status(&self, member: &MemberConfig) -> BoxFuture<MemberStatusResult> {
        let service = self.net.service(self.from, member.id).ok_or("no response".to_owned());
        let request = MemberRequest { cluster_id: CLUSTER.0 };
        let disguise = self.net.disguises.lock().get(&member.id).copied().flatten();
        Box::pin(async move {
            let answer = service?.get_member(Request::new(request)).await.map(Response::into_inner);
            let mut answer = answer.map_err(|status| status.message().to_owned())?;
            disguise.into_iter().for_each(|disguise| disguise(&mut answer));
            Ok(answer)
        })
    }

    fn send_events(&self, member: &MemberConfig, copy: EventLogCopy) -> BoxFuture<Option<EventLogCopy>> {
        let service = self.net.service(self.from, member.id);
        Box::pin(async move { Some(service?.share_chronicle(Request::new(copy)).await.ok()?.into_inner()) })
    }

    fn join(&self, member: &MemberConfig, request: JoinRequest) -> BoxFuture<Option<JoinResponse>> {
        let service = self.net.service(self.from, member.id);
        Box::pin(async move {
            let answer = service?.join(Request::new(request)).await;
            // A member repeats this call until it has applied its promotion. Without latency, the simulated clock would stand still.
            tokio::time::sleep(Duration::from_millis(1)).await;
            Some(answer.ok()?.into_inner())
        })
    }
}
