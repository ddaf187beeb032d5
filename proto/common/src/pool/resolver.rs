//! Looks up a peer's name and dials it (rule P3). One look-up runs at a time, whoever waits for it, and the last answer is kept.

use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use braid_proto::election_timing::plus_round_trips;
use braid_world::{sabotage, world};
use futures::FutureExt as _;
use hyper_util::rt::TokioIo;
use tokio::sync::watch;
use tokio::time::{Instant, timeout, timeout_at};
use tonic::transport::Uri;

/// Time limit for connecting, and for waiting for the first answer about a name.
const CONNECT_TIMEOUT: Duration = Duration::from_millis(900);
/// If a look-up takes longer, the last answer is dialled.
const LATE: Duration = Duration::from_millis(100);

pub(super) type BoxedConnection = TokioIo<Box<dyn world::ByteStream>>;

pub(super) struct NameResolver {
    /// "host:port".
    pub(super) address: String,
    known: watch::Sender<ResolverCache>,
}

struct ResolverCache {
    /// The last answer, or why there has never been one.
    answer: Result<Vec<SocketAddr>, String>,
    /// When the look-up began that is running.
    asked: Option<Instant>,
    /// It is never looked up.
    is_fixed: bool,
}

impl NameResolver {
    pub(super) fn new(address: &str) -> Self {
        let response = address.parse().map(|at| vec![at]).map_err(|_| format!("DNS lookup for {address} timed out"));
        let known = ResolverCache { is_fixed: response.is_ok(), answer: response, asked: None };
        Self { address: address.to_owned(), known: watch::Sender::new(known) }
    }

    /// From now on, the name stands for `addresses`.
    pub(super) fn fix(&self, addresses: Vec<SocketAddr>) {
        self.known.send_replace(ResolverCache { answer: Ok(addresses), asked: None, is_fixed: true });
    }

    /// Starts a look-up if there has never been an answer.
    pub(super) fn prefetch(self: &Arc<Self>) {
        self.known.send_if_modified(|known| {
            if known.answer.is_err() {
                self.maybe_look_up(known, Instant::now());
            }
            false
        });
    }

    /// Connects. The connection breaks when bytes stay `undelivered` for so long.
    pub(super) async fn dial(
        self: Arc<Self>,
        uri: Uri,
        undelivered: Duration,
    ) -> io::Result<Box<dyn world::ByteStream>> {
        let limit = plus_round_trips(CONNECT_TIMEOUT);
        let late = |_| io::Error::new(io::ErrorKind::TimedOut, format!("connection timed out after {limit:?}"));
        let addresses = self.addresses().boxed();
        sabotage!(P3, let addresses = timeout(limit, world::look_up(&self.address)).map(|found| found?).boxed());
        let (host, addresses) = (uri.host().unwrap_or_default().to_owned(), addresses.await?);
        let way = world::DialOptions { host, addresses, limit: Some(limit), undelivered: Some(undelivered) };
        timeout(limit, world::dial(way)).await.map_err(late)?
    }

    async fn addresses(self: &Arc<Self>) -> io::Result<Vec<SocketAddr>> {
        let mut until = Instant::now();
        self.known.send_if_modified(|known| {
            self.maybe_look_up(known, until);
            until = known
                .asked
                .filter(|_| known.answer.is_ok())
                .map_or(until + plus_round_trips(CONNECT_TIMEOUT), |at| at + LATE);
            false
        });
        _ = timeout_at(until, self.known.subscribe().wait_for(|known| known.asked.is_none())).await;
        self.known.borrow().answer.clone().map_err(io::Error::other)
    }

    fn maybe_look_up(self: &Arc<Self>, known: &mut ResolverCache, now: Instant) {
        if !known.is_fixed && known.asked.is_none() {
            known.asked = Some(now);
            tokio::spawn(Arc::clone(self).look_up());
        }
    }

    /// A failure changes no answer: the resolver does not tell a name that is gone from a name server that is.
    async fn look_up(self: Arc<Self>) {
        let response = world::look_up(&self.address).await.map_err(|error| format!("{}: {error}", self.address));
        self.known.send_modify(|known| {
            known.asked = None;
            if !known.is_fixed && (response.is_ok() || known.answer.is_err()) {
                known.answer = response;
            }
        });
    }
}
