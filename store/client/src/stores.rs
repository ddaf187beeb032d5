//! Calls to the cluster's stores: directly if they run in this process, otherwise as the [`ConnectionPolicy`] says.

pub mod connection;
mod demand;
pub mod outbox;
pub mod remote;

use std::collections::HashMap;
use std::sync::Arc;
use std::task::Poll;
use std::time::Duration;

use braid_common::budget::MemoryBudget;
use braid_common::pool::{Callee, PoolPeer};
use braid_placement_client::RelayRoutes;
use braid_proto::election_timing::plus_round_trips;
use braid_proto::id::{ClusterId, StoreId};
use braid_proto::pb::region_store_client::RegionStoreClient;
use braid_proto::pb::{
    CheckConnectionRequest, EtcdError, NotLeader, Refusal, RegionRequest, RegionResponse, Saturation, Store, Unknown,
    refusal, region_response,
};
use braid_proto::service::{BoxFuture, RegionService};
use braid_world::batch;
use futures::FutureExt as _;
use parking_lot::RwLock;
use tokio::sync::oneshot;
use tokio::time::{Instant, timeout};

use connection::StoreStreamError;
use outbox::IncomingResponse;
use remote::RemoteStore;

/// How a process connects to stores in other processes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum ConnectionPolicy {
    /// For a process with a proxy, whose clients must not wait for a handshake: this many connections to each store, made as soon as a
    /// route names it, and kept.
    Warm(usize),
    /// One connection to each store, made for a request and closed when idle.
    OnDemand,
    /// For a store without a proxy: one warm connection to each store that is learned while the cluster has at most this many `stores`, and
    /// connections on demand to later ones. In a large cluster, most stores never call each other.
    WarmUpTo { stores: usize },
}

/// The connection on which [`StoreClients::check_connection`] calls a store.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum CheckedOver {
    NewConnection,
    /// The pool's connection for calls, which stays open while a [`PoolPeer`] is held.
    SharedConnection,
}

/// Every store that this process can reach.
pub struct StoreClients {
    cluster_id: ClusterId,
    policy: ConnectionPolicy,
    /// The ways around broken links.
    pub relays: Arc<RelayRoutes>,
    /// Pays for the answers of stores in other processes.
    pub budget: MemoryBudget,
    local: RwLock<HashMap<StoreId, Arc<dyn RegionService>>>,
    /// All stores that placement has reported. Those of this process are not dialled.
    remote: RwLock<HashMap<StoreId, RemoteStore>>,
}

impl StoreClients {
    /// Starts without stores. Those of this process are added, the others are learned from placement.
    pub fn new(
        cluster_id: ClusterId,
        detours: Arc<RelayRoutes>,
        policy: ConnectionPolicy,
        budget: MemoryBudget,
    ) -> Self {
        Self { cluster_id, policy, relays: detours, budget, local: RwLock::default(), remote: RwLock::default() }
    }

    /// From now on, `store` is called directly, because it runs in this process.
    pub fn add_local(&self, store: StoreId, service: Arc<dyn RegionService>) {
        self.local.write().insert(store, service);
    }

    /// `store` of this process has stopped.
    pub fn remove_local(&self, store: StoreId) {
        self.local.write().remove(&store);
    }

    pub fn is_local(&self, store: StoreId) -> bool {
        self.local.read().contains_key(&store)
    }

    pub fn has_local(&self) -> bool {
        !self.local.read().is_empty()
    }

    /// `store`, if it runs in this process.
    pub fn local(&self, store: StoreId) -> Option<Arc<dyn RegionService>> {
        self.local.read().get(&store).map(Arc::clone)
    }

    /// The address of `store` ("host:port"), if placement has reported it.
    pub fn address(&self, store: StoreId) -> Option<String> {
        self.remote.read().get(&store).map(|remote| remote.address().to_owned())
    }

    /// All addresses that placement has reported.
    pub fn addresses(&self) -> Vec<(StoreId, String)> {
        self.remote.read().iter().map(|(id, remote)| (*id, remote.address().to_owned())).collect()
    }

    /// Stores in other processes that have answered nothing for at least `silence_min`, although they were asked.
    pub fn unresponsive_stores(&self, silence_min: Duration) -> Vec<StoreId> {
        let remotes = self.remote.read();
        let silent = |remote: &RemoteStore| remote.unresponsive_for().is_some_and(|lasts| lasts >= silence_min);
        remotes.iter().filter(|(_, remote)| silent(remote)).map(|(id, _)| *id).collect()
    }

    /// Whether requests have found that `store` is unresponsive or cannot be reached.
    pub fn is_unresponsive(&self, store: StoreId) -> bool {
        self.remote.read().get(&store).is_some_and(RemoteStore::is_unresponsive)
    }

    pub fn saturation(&self, store: StoreId) -> Saturation {
        match self.local(store) {
            Some(local) => local.saturation(),
            None => self.remote.read().get(&store).map(RemoteStore::saturation).unwrap_or_default(),
        }
    }

    /// Sends a request to `store`. `None`: its address is unknown.
    pub fn call(&self, store: StoreId, request: RegionRequest) -> Option<PendingStoreResponse> {
        if let Some(local) = self.local(store) {
            return Some(PendingStoreResponse::Local(local.call(request)));
        }
        self.remote.read().get(&store).map(|remote| PendingStoreResponse::Remote(remote.call(request)))
    }

    /// Prepares for requests to the stores of routes ([`RemoteStore::prepare`]).
    pub fn prepare(&self, stores: impl Iterator<Item = StoreId>) {
        let remotes = self.remote.read();
        stores
            .filter(|store| !self.is_local(*store))
            .filter_map(|store| remotes.get(&store))
            .for_each(RemoteStore::prepare);
    }

    /// [`RemoteStore::keep_connected`] for all stores in other processes.
    pub fn keep_connected(&self) {
        self.remote
            .read()
            .iter()
            .filter(|(id, _)| !self.is_local(**id))
            .for_each(|(_, remote)| remote.keep_connected());
    }

    /// Makes the check call to `store`. With `call_back`, that store must in turn call the named store on a new connection.
    ///
    /// # Errors
    /// One of the connections or calls fails, or takes too long.
    pub async fn check_connection(
        &self,
        store: StoreId,
        over: CheckedOver,
        call_back: Option<StoreId>,
    ) -> Result<(), StoreStreamError> {
        let peer = PoolPeer::at(&self.address(store).ok_or(StoreStreamError::Unknown)?);
        let channel = match over {
            CheckedOver::NewConnection => peer.connect().await?,
            CheckedOver::SharedConnection => peer.link(),
        };
        let channel = channel.to(Callee::Store(self.cluster_id, store));
        let mut client = RegionStoreClient::new(self.relays.generations.sign(channel));
        let request = CheckConnectionRequest { call_back_store_id: call_back.map_or(0, |store| store.0) };
        // A call back adds a connection and a call.
        let steps: u32 = if call_back.is_some() { 3 } else { 1 };
        timeout(plus_round_trips(connection::OPEN_TIMEOUT) * steps, client.check_connection(request)).await??;
        Ok(())
    }

    /// Learns the addresses of stores. A store with a new address gets a new connection. Known stores that are not in the list are kept,
    /// because another answer of placement may have been newer.
    pub fn learn(&self, stores: &[Store]) {
        for Store { id, peer_addr: address, .. } in stores {
            let id = StoreId(*id);
            let is_known =
                |remotes: &HashMap<_, RemoteStore>| remotes.get(&id).is_some_and(|it| it.address() == address);
            if is_known(&self.remote.read()) {
                continue;
            }
            let mut remotes = self.remote.write();
            if !is_known(&remotes) {
                tracing::debug!(store = %id, address, "resolved store address");
                let known = stores.len().max(remotes.len() + usize::from(!remotes.contains_key(&id)));
                let policy = match self.policy {
                    ConnectionPolicy::WarmUpTo { stores } if known <= stores => ConnectionPolicy::Warm(1),
                    policy => policy,
                };
                remotes.insert(id, RemoteStore::new(self.cluster_id, id, address, &self.relays, policy, &self.budget));
            }
        }
    }
}

/// An answer that has not arrived yet.
pub enum PendingStoreResponse {
    /// From a store in this process.
    Local(BoxFuture<RegionResponse>),
    /// From a store in another process.
    Remote(oneshot::Receiver<IncomingResponse>),
}

/// The next news about a request.
pub enum CallEvent {
    Response(RegionResponse),
    /// The store has become unresponsive before it has answered. It may still process the request, and then the answer arrives here.
    Unresponsive(PendingStoreResponse),
    /// The time is up. The answer may still arrive here.
    Overdue(PendingStoreResponse),
}

impl PendingStoreResponse {
    /// The answer, if it starts to arrive before `deadline`. The pieces of a large one may take longer, as long as the connection lasts and
    /// the client waits.
    pub async fn wait_until(mut self, deadline: Instant) -> Option<RegionResponse> {
        loop {
            match self.next_event(deadline).await {
                CallEvent::Overdue(_) => return None,
                CallEvent::Response(answer) => return Some(answer),
                CallEvent::Unresponsive(rest) => self = rest,
            }
        }
    }

    /// The same, but also returns when the store becomes unresponsive, so that the caller can ask another one.
    pub async fn next_event(mut self, deadline: Instant) -> CallEvent {
        let answer = match &mut self {
            Self::Local(answer) => before(deadline, answer).await,
            Self::Remote(answer) => match before(deadline, answer).await {
                Some(Ok(IncomingResponse::Whole(answer))) => Some(answer),
                Some(Ok(IncomingResponse::Late(rest))) => return CallEvent::Unresponsive(Self::Remote(rest)),
                Some(begun) => Some(Box::pin(remote::complete_response(begun)).await),
                None => None,
            },
        };
        answer.map_or(CallEvent::Overdue(self), CallEvent::Response)
    }
}

/// `answer`, if it comes before `deadline`. One that is there at once needs no timer.
fn before<F: Future + Unpin>(deadline: Instant, mut answer: F) -> impl Future<Output = Option<F::Output>> {
    let mut timer = None;
    std::future::poll_fn(move |context| match answer.poll_unpin(context) {
        Poll::Ready(answer) => Poll::Ready(Some(answer)),
        Poll::Pending => timer.get_or_insert_with(|| batch::sleep_until(deadline)).poll_unpin(context).map(|()| None),
    })
}

/// The request was never sent. So it was certainly not executed, and the caller should ask another store.
fn not_sent() -> RegionResponse {
    refusal_of(refusal::Reason::NotLeader(NotLeader { leader: None }))
}

/// The request was sent, and its answer will not arrive.
fn lost() -> RegionResponse {
    refusal_of(refusal::Reason::Unknown(Unknown::connection_lost()))
}

fn error_of(error: EtcdError) -> RegionResponse {
    RegionResponse { result: Some(region_response::Result::Error(error)), phases: None }
}

fn refusal_of(reason: refusal::Reason) -> RegionResponse {
    RegionResponse { result: Some(region_response::Result::Refusal(Refusal { reason: Some(reason) })), phases: None }
}

#[cfg(test)]
mod tests;
