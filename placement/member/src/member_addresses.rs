//! Keeps track of the other members' addresses. Addresses are changed in the flags of one member after the other, so for a while members
//! have different flags. Therefore every member keeps asking the others, and tells them its own address:
//!
//! 1. If a member answers at its last known address, that is its address, whatever the flags say.
//! 2. Otherwise, it is looked for at the address that it has announced, the one in the flags, and the one in the directory.
//! 3. Only a process that identifies itself as that member of this cluster is accepted.
//!
//! The results go into the address book, which raft and placement use, and which is saved in the directory.

use std::collections::BTreeMap;
use std::path::Path;
use std::sync::Arc;
use std::time::Duration;

use braid_common::pool::PoolPeer;
use braid_host::transport::AddressBook;
use braid_proto::pb::meeting_server::MeetingServer;
use braid_proto::pb::{ClusterMember, Domain, ListedMember, MeetRequest, MeetResponse, MemberList};
use braid_proto::url::Url;
use tokio::sync::watch;
use tokio::task::{AbortHandle, JoinSet};
use tracing::{info, warn};

use super::identify::{self, IdentityService};
use crate::cluster::admission::IdentifyResult;
use crate::cluster::known_cluster::KnownCluster;
use crate::cluster::{Membership, MembershipEntry};
use crate::data_dir::members;

const REPLY_TIMEOUT: Duration = Duration::from_secs(1);
/// Pause between two checks of a member that is at its known address.
const CHECK_INTERVAL: Duration = Duration::from_secs(5);
/// Pause between two attempts to find a missing member.
const RETRY_INTERVAL: Duration = Duration::from_secs(1);

struct AddressTracker {
    membership: watch::Sender<Membership>,
    begins: bool,
    is_founded: Box<dyn Fn() -> bool + Send + Sync>,
    /// The members according to placement, including those that have not started yet.
    member_list: watch::Receiver<MemberList>,
    book: AddressBook,
    /// The addresses that members have announced, by id.
    announced: watch::Sender<BTreeMap<u64, String>>,
}

/// Tracks the addresses of the other members until it is dropped.
pub struct MemberAddresses {
    directory: Arc<AddressTracker>,
    tasks: JoinSet<()>,
}

impl MemberAddresses {
    /// Starts with the last known addresses, and keeps `book` up to date. `member_list` has the members that are added and removed.
    pub fn follow(
        membership: &Membership,
        is_new: bool,
        is_founded: impl Fn() -> bool + Send + Sync + 'static,
        book: &AddressBook,
        member_list: watch::Receiver<MemberList>,
    ) -> Self {
        let directory = Arc::new(AddressTracker {
            membership: watch::Sender::new(membership.clone()),
            begins: is_new,
            is_founded: Box::new(is_founded),
            member_list: member_list.clone(),
            book: book.clone(),
            announced: watch::Sender::default(),
        });
        let mut tasks = JoinSet::new();
        tasks.spawn(Arc::clone(&directory).track_all(member_list));
        Self { directory, tasks }
    }

    /// Saves the members and their addresses in `data_dir`, the process's data directory. `known` is what it has now.
    pub fn persist_in(&mut self, data_dir: &Path, known: KnownCluster) {
        let (rosters, book) = (watch::Sender::new(known.clone()), self.directory.book.clone());
        self.tasks.spawn(members::persist_changes(Arc::from(data_dir), known, rosters.subscribe(), book));
        let mut memberships = self.directory.membership.subscribe();
        self.tasks.spawn(async move {
            loop {
                let known_cluster = memberships.borrow_and_update().roster();
                rosters.send_replace(known_cluster);
                if memberships.changed().await.is_err() {
                    return;
                }
            }
        });
    }

    /// Tells callers which process this is and where the members are, and receives their own addresses.
    pub fn service(&self) -> MeetingServer<IdentityService> {
        let directory = Arc::clone(&self.directory);
        IdentityService::serving(move |request| directory.respond(request))
    }
}

pub fn add_known(membership: &Membership, book: &AddressBook) {
    for member in membership.others() {
        book.set(Domain::Placement, member.id, &member.last.addr);
    }
}

impl AddressTracker {
    /// Tracks each member for as long as it is one.
    async fn track_all(self: Arc<Self>, mut member_list: watch::Receiver<MemberList>) {
        let mut trackers = JoinSet::new();
        let mut known: BTreeMap<u64, (MembershipEntry, AbortHandle)> = BTreeMap::new();
        loop {
            let now = self.membership.borrow().after(&member_list.borrow_and_update());
            if let Some(update) = now.update.as_ref().filter(|update| update.moves(&now.me().url)) {
                warn!(
                    announced = now.me().url.addr,
                    listed = update.addr,
                    "the member list has a new address for this member: restart it there, and update or remove \
                     --initial-advertise-peer-urls"
                );
            }
            known.retain(|id, (member, tracker)| {
                let stays = now.others().any(|other| other.id == *id && other.url == member.url);
                if !stays {
                    tracker.abort();
                }
                stays
            });
            for member in now.others() {
                if self.book.get(Domain::Placement, member.id).is_none() {
                    self.book.set(Domain::Placement, member.id, &member.last.addr);
                }
                known
                    .entry(member.id)
                    .or_insert_with(|| (member.clone(), trackers.spawn(Arc::clone(&self).track(member.clone()))));
            }
            self.membership.send_replace(now);
            if member_list.changed().await.is_err() {
                // Placement has stopped, so no members will be added or removed.
                trackers.join_all().await;
                return;
            }
        }
    }

    fn respond(&self, request: &MeetRequest) -> MeetResponse {
        let membership = self.membership.borrow().clone();
        let is_other = membership.others().any(|member| member.id == request.member_id);
        if request.cluster_id == membership.cluster_id.0 && is_other && !request.peer_addr.is_empty() {
            self.announced.send_if_modified(|announced| {
                announced
                    .insert(request.member_id, request.peer_addr.clone())
                    .is_none_or(|before| before != request.peer_addr)
            });
        }
        let member = |member: &MembershipEntry| ClusterMember {
            id: member.id,
            name: member.name.clone(),
            peer_addr: member.url.addr.clone(),
            last_addr: self.addr_of(member),
        };
        let mut members: Vec<ClusterMember> = membership.members.iter().map(member).collect();
        members.extend(self.expected());
        let mut updated = self.member_list.borrow().members.clone();
        updated.retain(|member| !member.peer_urls_before.is_empty());
        MeetResponse {
            name: membership.me().name.clone(),
            token: membership.token.clone(),
            cluster_id: membership.cluster_id.0,
            members,
            begins: self.begins,
            has_changed: membership.has_changed,
            is_founded: (self.is_founded)(),
            updated,
        }
    }

    /// Members that were added but have never been started.
    fn expected(&self) -> Vec<ClusterMember> {
        let member_list = self.member_list.borrow();
        let expected = member_list.members.iter().filter(|member| member.name.is_empty());
        let known = |member: &ListedMember| {
            let url = member.peer_urls.first().and_then(|url| url.parse::<Url>().ok());
            let addr = url.map(|url| url.addr).unwrap_or_default();
            ClusterMember { id: member.id, peer_addr: addr.clone(), last_addr: addr, ..ClusterMember::default() }
        };
        expected.map(known).collect()
    }

    fn addr_of(&self, member: &MembershipEntry) -> String {
        let known = self.book.get(Domain::Placement, member.id);
        known.map_or_else(|| member.url.addr.clone(), |addr| addr.to_string())
    }

    async fn track(self: Arc<Self>, member: MembershipEntry) {
        let mut announced = self.announced.subscribe();
        let mut logged = None;
        loop {
            let announced_addr = announced.borrow_and_update().get(&member.id).cloned();
            let pause = match self.find(&member, announced_addr).await {
                Ok(()) => CHECK_INTERVAL,
                Err(wrong) => {
                    if wrong.is_some() && wrong != logged {
                        warn!("{}", wrong.as_deref().unwrap_or_default());
                        logged = wrong;
                    }
                    RETRY_INTERVAL
                }
            };
            tokio::select! {
                // The sender lives as long as this task.
                _ = announced.changed() => {}
                () = tokio::time::sleep(pause) => {}
            }
        }
    }

    /// Looks for a member. If it is not found, and another process is at its address, returns a description of that.
    async fn find(&self, member: &MembershipEntry, announced: Option<String>) -> Result<(), Option<String>> {
        let (last, cluster) = (self.addr_of(member), self.membership.borrow().cluster_id.0);
        let mut tried: Vec<String> = Vec::new();
        let mut wrong = None;
        let places =
            std::iter::once(last.clone()).chain(announced).chain([member.url.addr.clone(), member.last.addr.clone()]);
        for addr in places {
            if tried.contains(&addr) {
                continue;
            }
            let reply = self.request_identity(&addr).await;
            let is_found =
                matches!(&reply, IdentifyResult::Member(it) if it.cluster_id == cluster && it.name == member.name);
            if !is_found && matches!(reply, IdentifyResult::Member(_)) {
                PoolPeer::at(&addr).reconnect();
            }
            match reply {
                IdentifyResult::Member(_) if is_found => {
                    if addr != last {
                        info!(member = member.name, from = last, to = addr, "member address changed");
                        self.book.set(Domain::Placement, member.id, &addr);
                    }
                    return Ok(());
                }
                // A process without a cluster is still finding out which one it belongs to.
                IdentifyResult::Member(response) if addr == member.url.addr && response.cluster_id != 0 => {
                    let of = match response.cluster_id == cluster {
                        true => "",
                        false => " of another cluster",
                    };
                    let (name, found, url) = (&member.name, &response.name, &member.url);
                    wrong = Some(format!(
                        "--initial-cluster has {name} at {url}, where {found}{of} responds; {name} was not found anywhere else"
                    ));
                }
                _ => {}
            }
            tried.push(addr);
        }
        Err(wrong)
    }

    async fn request_identity(&self, addr: &str) -> IdentifyResult {
        let (me, cluster) = {
            let membership = self.membership.borrow();
            (membership.me().clone(), membership.cluster_id)
        };
        let request = MeetRequest { name: me.name, cluster_id: cluster.0, member_id: me.id, peer_addr: me.url.addr };
        identify::within(REPLY_TIMEOUT, identify::request_identity_on(PoolPeer::at(addr).link(), request)).await
    }
}

#[cfg(test)]
mod tests {
    use braid_proto::id::ClusterId;
    use tokio::net::TcpListener;
    use tonic::transport::Server;
    use tonic::transport::server::TcpIncoming;

    use super::*;
    use crate::MemberSettings;
    use crate::cluster::InitialCluster;

    fn address(port: &TcpListener) -> String {
        port.local_addr().expect("it listens").to_string()
    }

    /// The flags of `name` if n1 and n2 use these ports.
    fn listed(name: &str, n1: &TcpListener, n2: &TcpListener) -> InitialCluster {
        let flags = format!("--name {name} --initial-cluster n1=http://{},n2=http://{}", address(n1), address(n2));
        InitialCluster::of(&MemberSettings::of_flags(&flags)).expect("correct flags")
    }

    #[tokio::test]
    async fn a_member_that_has_moved_says_so_and_is_found() {
        let port = || async { TcpListener::bind("127.0.0.1:0").await.expect("a free port") };
        let (n1, n2, elsewhere) = (port().await, port().await, port().await);
        let old = listed("n1", &n1, &n2);
        let known_cluster = old.new_membership(ClusterId(7));
        let old = Membership::new(&old, &known_cluster).expect("the same members");
        let new = Membership::new(&listed("n2", &n1, &elsewhere), &known_cluster).expect("the same members");
        let (id, addr) = (new.me().id, new.me().url.addr.clone());

        let book = AddressBook::default();
        let unchanged = watch::Sender::default();
        add_known(&old, &book);
        let stays = MemberAddresses::follow(&old, true, || false, &book, unchanged.subscribe());
        assert_eq!(book.get(Domain::Placement, id).as_deref(), Some(address(&n2).as_str()));
        let moved = MemberAddresses::follow(&new, true, || false, &AddressBook::default(), unchanged.subscribe());
        drop(n2);
        for (port, member_addresses) in [(n1, &stays), (elsewhere, &moved)] {
            tokio::spawn(
                Server::builder().add_service(member_addresses.service()).serve_with_incoming(TcpIncoming::from(port)),
            );
        }
        let mut changes = book.changes();
        while book.get(Domain::Placement, id).as_deref() != Some(addr.as_str()) {
            changes.changed().await.expect("the book is here");
        }
    }
}
