//! Calls on one connection to a peer. Each says whom it is for and how long it waits, and each answer updates what is known of the peer.

use std::task::{Context, Poll};

use braid_world::clocks::MonotonicTime;
use tokio::time::Instant;
use tonic::body::Body;
use tonic::codegen::http::{HeaderMap, HeaderValue, Request, Response};
use tonic::transport::{Channel, Error};
use tower::{Service, ServiceExt as _};

use super::precheck::{CLOCK, STRANGER, TO, UNTIL};
use super::{Callee, PoolPeer};
use crate::peer_credential::{self, CredentialTracker, REFUSED_HEADER};
use crate::version_tracker::{OWN_RELEASE, RELEASE_HEADER};
use braid_proto::relay;
use braid_proto::service::BoxFuture;

/// No process has this call, so every role and version answers it at once, without taking a lock.
const PROBE: &str = "/braid.Nothing/Probe";

/// What gRPC clients between processes are built on.
#[derive(Clone)]
pub struct PeerChannel {
    peer: PoolPeer,
    channel: Channel,
    is_shared: bool,
    who: Option<Callee>,
    deadline: Option<Instant>,
}

impl PeerChannel {
    pub(super) fn new(peer: PoolPeer, channel: Channel, is_shared: bool) -> Self {
        Self { peer, channel, is_shared, who: None, deadline: None }
    }

    pub(crate) fn address(&self) -> &str {
        self.peer.address()
    }

    /// Anybody but `who` rejects its calls.
    #[must_use]
    pub fn to(self, who: Callee) -> Self {
        Self { who: Some(who), ..self }
    }

    /// Its calls are not begun after `deadline`.
    #[must_use]
    pub fn until(self, deadline: Instant) -> Self {
        Self { deadline: Some(deadline), ..self }
    }

    /// Whether the peer answers a probe, and is who it was before.
    pub async fn responds(self) -> bool {
        let link = Self { who: *self.peer.0.who.lock(), ..self.clone() };
        let request = Request::post(PROBE).header("content-type", "application/grpc").body(Body::empty());
        let response = link.oneshot(request.expect("a fixed request is well-formed")).await;
        response.is_ok_and(|response| self.is_from_peer(response.headers()))
    }

    fn is_from_peer(&self, headers: &HeaderMap) -> bool {
        !headers.contains_key(STRANGER) && (self.peer.0.via.is_none() || headers.contains_key(relay::RELAYED))
    }

    /// Takes note of the answer to a call that was made at `asked`.
    fn note(&self, headers: &HeaderMap, asked: MonotonicTime) {
        let peer = &self.peer.0;
        if headers.contains_key(STRANGER) {
            let has_left = peer.who.lock().take_if(|who| Some(*who) == self.who).is_some();
            if self.is_shared {
                self.peer.reconnect();
            }
            // A restarted process rejects calls for its store until that is open. The next probe names nobody, like a relayed one, so
            // the refusal is not taken for a network partition.
            if has_left {
                self.peer.probe_now();
            }
        }
        if let Some(tracker) = CredentialTracker::of_process().filter(|_| headers.contains_key(REFUSED_HEADER)) {
            tracker.doubt();
        }
        if !self.is_from_peer(headers) {
            return;
        }
        self.peer.record_response();
        let Some(theirs) = headers.get(CLOCK).and_then(|clock| clock.to_str().ok()?.parse::<i64>().ok()) else {
            return;
        };
        if self.who.is_some() {
            *peer.who.lock() = self.who;
        }
        // It has read its clock between the call and now. What is known is corrected only as far as that demands, so a slow answer spoils
        // nothing.
        let [least, most] = [MonotonicTime::monotonic(), asked].map(|ours| theirs.saturating_sub_unsigned(ours.0));
        let mut ahead = peer.ahead.lock();
        *ahead = Some(ahead.unwrap_or(most).max(least).min(most));
    }
}

impl PoolPeer {
    /// The time on its clock, give or take a round trip; `None`: it has not told it.
    pub fn clock(&self) -> Option<MonotonicTime> {
        self.0.ahead.lock().map(|ahead| MonotonicTime(MonotonicTime::monotonic().0.saturating_add_signed(ahead)))
    }
}

impl Service<Request<Body>> for PeerChannel {
    type Response = Response<Body>;
    type Error = Error;
    type Future = BoxFuture<Result<Response<Body>, Error>>;

    fn poll_ready(&mut self, context: &mut Context<'_>) -> Poll<Result<(), Error>> {
        self.channel.poll_ready(context)
    }

    fn call(&mut self, mut request: Request<Body>) -> Self::Future {
        // The receiver rejects an empty one.
        let header = |text: &str| HeaderValue::from_str(text).unwrap_or(HeaderValue::from_static(""));
        // A relayed call keeps the release of its first sender.
        request.headers_mut().entry(RELEASE_HEADER).or_insert(HeaderValue::from_static(OWN_RELEASE));
        peer_credential::present(request.headers_mut());
        if let Some(who) = self.who {
            request.headers_mut().insert(TO, header(&who.header()));
        }
        if let Some((deadline, clock)) = self.deadline.zip(self.peer.clock()) {
            let left = deadline.saturating_duration_since(Instant::now());
            request.headers_mut().insert(UNTIL, clock.plus(left).0.into());
        }
        if self.peer.0.via.is_some() {
            relay::wrap(&mut request, header(self.peer.address()));
        }
        let (link, asked, response) = (self.clone(), MonotonicTime::monotonic(), self.channel.call(request));
        Box::pin(async move { response.await.inspect(|response| link.note(response.headers(), asked)) })
    }
}
