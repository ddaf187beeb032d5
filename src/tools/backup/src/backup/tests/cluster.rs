//! A cluster as seen by backups: changes of keys in revision order, behind the gRPC calls that backups make. It runs in the test's own
//! thread.

use std::collections::BTreeMap;
use std::convert::Infallible;
use std::future::ready;
use std::io;
use std::sync::atomic::{AtomicI64, Ordering};
use std::sync::{Arc, Weak};
use std::time::Duration;

use axum::routing::post;
use braid_control::admin::HELD_HISTORY;
use braid_control::pb::archival_server::{Archival, ArchivalServer};
use braid_control::pb::destination_hold_request::Change as HoldChange;
use braid_control::pb::{
    DestinationHoldRequest, DestinationHoldResponse, FollowedRequest, FollowedResponse, KeepHistoryRequest,
    KeepHistoryResponse, ReadOthersRequest, ReadVersionsRequest, ReadVersionsResponse, RestorePart, RestoredLease,
    UserChange, user_change,
};
use braid_proto::error;
use braid_proto::etcd::etcdserverpb::watch_request::RequestUnion;
use braid_proto::etcd::etcdserverpb::watch_server::{Watch, WatchServer};
use braid_proto::etcd::etcdserverpb::{AuthUserAddRequest, ResponseHeader, WatchRequest, WatchResponse};
use braid_proto::etcd::mvccpb::{Event, KeyValue, event::EventType};
use braid_proto::pb::{FollowingBackup, KeyVersion};
use bytes::Bytes;
use futures::stream::{self, BoxStream, StreamExt as _};
use hyper_util::rt::TokioIo;
use parking_lot::Mutex;
use tokio::net::TcpListener;
use tokio::sync::{mpsc, watch};
use tokio::time::Instant;
use tokio_stream::wrappers::{ReceiverStream, TcpListenerStream};
use tonic::service::Routes;
use tonic::transport::{Channel, Endpoint, Server, Uri};
use tonic::{Request, Response, Status, Streaming};
use tower::service_fn;

/// The revision of an empty cluster.
const EMPTY: i64 = 1;
/// Buffer size of a connection.
const PIPE: usize = 1 << 16;
/// The key at which reads can be divided.
const CUT: &[u8] = b"k3";
/// How long it takes to read what [`Cluster::set_others`] has set. Keys change in the meantime.
const READING: Duration = Duration::from_millis(300);

/// The value of a key at a revision; `None` if it was deleted.
type Change = (i64, Bytes, Option<Bytes>);
/// Live keys, with their values and revisions.
pub type Keys = BTreeMap<Bytes, (Bytes, i64)>;

/// One cluster. Cheap to clone.
#[derive(Clone)]
pub struct Cluster {
    held: Arc<Mutex<Contents>>,
    newest: watch::Sender<i64>,
    /// How often leases were requested.
    asked: Arc<AtomicI64>,
}

#[derive(Default)]
struct Contents {
    id: u64,
    changes: Vec<Change>,
    compacted: i64,
    /// The oldest revision for a watch of held history.
    floor: i64,
    /// Each lasts as long as its call.
    holds: Vec<Weak<i64>>,
    /// The revision that the only destination holds, and until when.
    destination_hold: Option<(i64, Instant)>,
    is_hold_lasting: bool,
    recoveries: u64,
    /// How often it has gone back. That ends all watches.
    restarts: u64,
    users: Vec<UserChange>,
    /// Replaces `users` and the made-up leases.
    others: Option<RestorePart>,
    /// The lease of the put at each revision.
    leases: BTreeMap<i64, i64>,
    reports: Vec<FollowingBackup>,
    /// Whether the made-up leases stay as they are.
    are_leases_steady: bool,
}

impl Cluster {
    /// A cluster without keys.
    pub fn new(id: u64) -> Self {
        let held = Contents { id, ..Contents::default() };
        Self { held: Arc::new(Mutex::new(held)), newest: watch::Sender::new(EMPTY), asked: Arc::default() }
    }

    /// From now on, a new, empty cluster answers at the same address.
    pub fn be_replaced_by(&self, id: u64) {
        *self.held.lock() = Contents { id, ..Contents::default() };
        self.newest.send_replace(EMPTY);
    }

    /// From now on, the cluster continues from a copy of its directories that was made at `revision`.
    pub fn go_back_to(&self, revision: i64) {
        self.held.lock().changes.retain(|(at, ..)| *at <= revision);
        self.held.lock().restarts += 1;
        self.newest.send_replace(revision);
    }

    /// Loses the change at `revision`, as a recovery of its region may.
    pub fn recover_without(&self, revision: i64) {
        let mut held = self.held.lock();
        held.changes.retain(|(at, ..)| *at != revision);
        held.recoveries += 1;
    }

    pub fn newest(&self) -> i64 {
        *self.newest.borrow()
    }

    /// Puts a key, or deletes it if it exists.
    pub fn change(&self, key: impl Into<Bytes>, value: Option<Bytes>) {
        let (revision, key) = (self.newest() + 1, key.into());
        if value.is_none() && !self.keys_at(revision).contains_key(&key) {
            return;
        }
        self.held.lock().changes.push((revision, key, value));
        self.newest.send_replace(revision);
    }

    /// Gives the newest put a lease.
    pub fn attach(&self, lease: i64) {
        self.held.lock().leases.insert(self.newest(), lease);
    }

    /// Sets all leases, users and settings.
    pub fn set_others(&self, others: RestorePart) {
        self.held.lock().others = Some(others);
    }

    pub fn set_leases_steady(&self, are_steady: bool) {
        self.held.lock().are_leases_steady = are_steady;
    }

    /// Adds a user, which takes no revision.
    pub fn add_user(&self, name: &str) {
        let add = AuthUserAddRequest { name: name.to_owned(), ..AuthUserAddRequest::default() };
        self.held.lock().users.push(UserChange { change: Some(user_change::Change::AddUser(add)) });
    }

    /// Compacts everything before the newest revision, except for held history, and for reads and watches that have already started.
    pub fn compact(&self) {
        let floor = self.oldest_hold().into_iter().chain(self.destination_hold()).fold(self.newest(), i64::min);
        let mut held = self.held.lock();
        (held.compacted, held.floor) = (self.newest(), held.floor.max(floor));
    }

    /// Ends all holds, and compacts.
    pub fn compact_physically(&self) {
        self.held.lock().holds.clear();
        self.held.lock().destination_hold = None;
        self.compact();
    }

    /// Leaves a revision without changes, as a new sequencer does.
    pub fn skip_revision(&self) {
        self.newest.send_modify(|newest| *newest += 1);
    }

    pub fn destination_hold(&self) -> Option<i64> {
        self.held.lock().destination_hold.filter(|(_, until)| *until > Instant::now()).map(|(revision, _)| revision)
    }

    /// The oldest revision that a running call holds.
    pub fn oldest_hold(&self) -> Option<i64> {
        self.held.lock().holds.iter().filter_map(Weak::upgrade).map(|revision| *revision).min()
    }

    /// The keys as they were at `revision`.
    pub fn keys_at(&self, revision: i64) -> Keys {
        let mut keys = Keys::new();
        for (at, key, value) in self.held.lock().changes.iter().filter(|(at, ..)| *at <= revision) {
            match value {
                Some(value) => _ = keys.insert(key.clone(), (value.clone(), *at)),
                None => _ = keys.remove(key),
            }
        }
        keys
    }

    /// What commands have reported about backups.
    pub fn reports(&self) -> Vec<FollowingBackup> {
        self.held.lock().reports.clone()
    }

    /// Takes reports at a port until the runtime ends.
    pub fn listen(&self, port: TcpListener) {
        let accepted = [("content-type", "application/grpc"), ("grpc-status", "0")];
        let routes = Routes::new(ArchivalServer::new(self.clone())).into_axum_router();
        let routes = routes.route("/braid.Version/Check", post(move || ready(accepted)));
        let served = Server::builder().add_routes(routes.into());
        tokio::spawn(served.serve_with_incoming(TcpListenerStream::new(port)));
    }

    /// A connection to the cluster. The server ends with the runtime.
    pub fn dial(&self) -> Channel {
        let (pipes, accepted) = mpsc::channel(1);
        // Reads of compacted revisions are rejected.
        let refused = [
            ("content-type", "application/grpc".to_owned()),
            ("grpc-status", "11".to_owned()),
            ("grpc-message", error::COMPACTED.message.replace(' ', "%20")),
        ];
        let routes = Routes::new(ArchivalServer::new(self.clone())).add_service(WatchServer::new(self.clone()));
        let routes = routes.into_axum_router();
        let routes = routes.route("/etcdserverpb.Maintenance/HashKV", post(move || ready(refused.clone())));
        let accepted = ReceiverStream::new(accepted).map(Ok::<_, Infallible>);
        tokio::spawn(Server::builder().add_routes(routes.into()).serve_with_incoming(accepted));
        Endpoint::from_static("http://cluster").connect_with_connector_lazy(service_fn(move |_: Uri| {
            let pipes = pipes.clone();
            async move {
                let (near, far) = tokio::io::duplex(PIPE);
                pipes.send(far).await.map_err(|_| io::ErrorKind::ConnectionRefused)?;
                Ok::<_, io::Error>(TokioIo::new(near))
            }
        }))
    }
}

/// All versions of the keys in `[start, end)` up to `revision`; an empty `end` means up to the last key.
fn versions(held: &Contents, revision: i64, start: &[u8], end: &[u8]) -> Vec<KeyVersion> {
    let mut versions = Vec::<KeyVersion>::new();
    let mut last = BTreeMap::<&Bytes, usize>::new();
    let is_in = |key: &Bytes| &key[..] >= start && (end.is_empty() || &key[..] < end);
    for (at, key, value) in held.changes.iter().filter(|(at, key, _)| *at <= revision && is_in(key)) {
        let before = last.insert(key, versions.len());
        let (mut create_revision, mut version) = (*at, 1);
        if let Some(before) = before {
            let before = &mut versions[before];
            before.until = *at;
            if let Some(kv) = before.kv.as_ref().filter(|_| !before.deleted) {
                (create_revision, version) = (kv.create_revision, kv.version + 1);
            }
        }
        let kv = KeyValue { key: key.clone(), mod_revision: *at, ..KeyValue::default() };
        let lease = held.leases.get(at).copied().unwrap_or(0);
        let kv = match value.clone() {
            Some(value) => KeyValue { value, create_revision, version, lease, ..kv },
            None => kv,
        };
        versions.push(KeyVersion { kv: Some(kv), sub: 0, deleted: value.is_none(), until: 0 });
    }
    versions
}

type Answers<T> = BoxStream<'static, Result<T, Status>>;

#[tonic::async_trait]
impl Archival for Cluster {
    type KeepHistoryStream = Answers<KeepHistoryResponse>;
    type ReadVersionsStream = Answers<ReadVersionsResponse>;

    async fn keep_history(
        &self,
        request: Request<KeepHistoryRequest>,
    ) -> Result<Response<Self::KeepHistoryStream>, Status> {
        let newest = self.newest();
        let Contents { id: cluster_id, compacted, .. } = *self.held.lock();
        let revision = if request.get_ref().revision == 0 { newest } else { request.get_ref().revision };
        let cuts = vec![Bytes::from_static(CUT)];
        let response = KeepHistoryResponse { cluster_id, revision, newest, compacted, cuts };
        let hold = Arc::new(revision);
        self.held.lock().holds.push(Arc::downgrade(&hold));
        let holding = stream::once(async move {
            let _hold = hold;
            std::future::pending().await
        });
        Ok(Response::new(stream::iter([Ok(response)]).chain(holding).boxed()))
    }

    async fn read_versions(
        &self,
        request: Request<ReadVersionsRequest>,
    ) -> Result<Response<Self::ReadVersionsStream>, Status> {
        let ReadVersionsRequest { revision, start, end, .. } = request.into_inner();
        let mut versions = versions(&self.held.lock(), revision, &start, &end);
        versions.reverse();
        versions.sort_by_key(|version| version.kv.as_ref().map(|kv| kv.key.clone()));
        Ok(Response::new(
            stream::iter([Ok(ReadVersionsResponse { versions, floor: Some(0), ..Default::default() })]).boxed(),
        ))
    }

    async fn read_others(&self, _: Request<ReadOthersRequest>) -> Result<Response<RestorePart>, Status> {
        let is_set = self.held.lock().others.is_some();
        if is_set {
            tokio::time::sleep(READING).await;
            return Ok(Response::new(self.held.lock().others.clone().unwrap_or_default()));
        }
        // Different leases each time, as in a cluster whose clients come and go.
        let step = i64::from(!self.held.lock().are_leases_steady);
        let leases = (0..=self.asked.fetch_add(step, Ordering::Relaxed) % 7).map(|id| RestoredLease {
            id,
            ttl: 60,
            ..Default::default()
        });
        let users = self.held.lock().users.clone();
        Ok(Response::new(RestorePart { leases: leases.collect(), users, ..RestorePart::default() }))
    }

    async fn followed(&self, request: Request<FollowedRequest>) -> Result<Response<FollowedResponse>, Status> {
        self.held.lock().reports.extend(request.into_inner().backup);
        Ok(Response::new(FollowedResponse {}))
    }

    async fn hold_for_destination(
        &self,
        request: Request<DestinationHoldRequest>,
    ) -> Result<Response<DestinationHoldResponse>, Status> {
        let DestinationHoldRequest { change, ttl_ms, .. } = request.into_inner();
        let (old, mut held) = (self.destination_hold(), self.held.lock());
        let is_lasting = old.is_some() && held.is_hold_lasting;
        if let Some(change) = change {
            let (revision, is_lasting) = match change {
                HoldChange::Saved(revision) if is_lasting || ttl_ms > 0 => (Some(revision), true),
                HoldChange::Saved(_) | HoldChange::Forget(_) => (None, false),
                HoldChange::Begin(revision) if !is_lasting => (Some(revision), false),
                HoldChange::Begin(_) | HoldChange::Renew(_) | HoldChange::Report(_) | HoldChange::Run(_) => {
                    (old, is_lasting)
                }
            };
            let until = Some(Instant::now() + Duration::from_millis(ttl_ms));
            held.destination_hold = revision.zip(until.max(held.destination_hold.map(|(_, until)| until)));
            held.is_hold_lasting = is_lasting;
        }
        Ok(Response::new(DestinationHoldResponse { history_id: held.recoveries.to_string(), ..Default::default() }))
    }
}

#[tonic::async_trait]
impl Watch for Cluster {
    type WatchStream = Answers<WatchResponse>;

    async fn watch(&self, request: Request<Streaming<WatchRequest>>) -> Result<Response<Self::WatchStream>, Status> {
        let (responses, told) = mpsc::channel(16);
        let cluster = self.clone();
        tokio::spawn(async move { cluster.tell(request, responses).await });
        Ok(Response::new(ReceiverStream::new(told).boxed()))
    }
}

impl Cluster {
    /// Serves one watch over all keys until its client disconnects.
    async fn tell(
        &self,
        request: Request<Streaming<WatchRequest>>,
        responses: mpsc::Sender<Result<WatchResponse, Status>>,
    ) {
        let (is_held, mut asked) = (request.metadata().contains_key(HELD_HISTORY), request.into_inner());
        let Ok(Some(WatchRequest { request_union: Some(RequestUnion::CreateRequest(create)) })) = asked.message().await
        else {
            return;
        };
        let (mut next, mut newest) = (create.start_revision, self.newest.subscribe());
        let Contents { id: cluster_id, compacted, floor, restarts, .. } = *self.held.lock();
        let compact_revision = if is_held { floor } else { compacted };
        let is_late = next < compact_revision;
        let response = |revision| {
            let header = Some(ResponseHeader { revision, cluster_id, ..ResponseHeader::default() });
            WatchResponse { header, ..WatchResponse::default() }
        };
        let created = WatchResponse { created: true, ..response(self.newest()) };
        let late = WatchResponse { canceled: true, compact_revision, ..response(self.newest()) };
        if responses.send(Ok(created)).await.is_err() || is_late && responses.send(Ok(late)).await.is_err() {
            return;
        }
        loop {
            let is_question = tokio::select! {
                question = asked.message() => match question {
                    Ok(Some(_)) => true,
                    _ => return,
                },
                changed = newest.changed(), if !is_late => match changed {
                    Ok(()) => false,
                    Err(_) => return,
                },
            };
            if self.held.lock().restarts != restarts {
                return;
            }
            let revision = self.newest();
            let events = self.events(next, revision);
            next = revision + 1;
            for events in events.chunks(64) {
                if responses.send(Ok(WatchResponse { events: events.to_vec(), ..response(revision) })).await.is_err() {
                    return;
                }
            }
            if is_question && responses.send(Ok(response(revision))).await.is_err() {
                return;
            }
        }
    }

    fn events(&self, from: i64, to: i64) -> Vec<Event> {
        let versions = versions(&self.held.lock(), to, b"", b"");
        let newer =
            versions.into_iter().filter(|version| version.kv.as_ref().is_some_and(|kv| kv.mod_revision >= from));
        let event = |KeyVersion { kv, deleted, .. }: KeyVersion| {
            let kind = if deleted { EventType::Delete } else { EventType::Put };
            Event { r#type: kind.into(), kv, ..Event::default() }
        };
        newer.map(event).collect()
    }
}
