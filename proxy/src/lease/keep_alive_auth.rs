//! Checks keep-alives while authentication is on: a request is allowed if the caller may write all keys of the lease.
//!
//! That requires the lease's region and those of its keys, any of which may be lost. So each lease is checked separately, and a lease that
//! was allowed before stays allowed during the next check:
//!
//! | Result of the check | |
//! |---|---|
//! | the caller may write the keys | waiting requests are allowed, and so are later ones until rights change |
//! | it may not, or there is no valid user | the stream ends, as in etcd |
//! | a region does not respond | waiting requests are dropped silently; the last known result stays |
//!
//! In the last case, the stream ends with the error if that affects no other lease, or if this proxy cannot get rights from placement. The
//! client then tries another proxy.

use std::collections::{HashMap, VecDeque};
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};

use braid_auth::Access;
use braid_proto::etcd::etcdserverpb::LeaseKeepAliveRequest;
use braid_store_client::deadline::Timeouts;
use futures::future::BoxFuture;
use futures::stream::FuturesUnordered;
use futures::{FutureExt, Stream, StreamExt};
use tonic::metadata::MetadataMap;
use tonic::{Code, Status};

use super::keep_alive::given_up;
use crate::auth::{RightsAge, UserCredentials};
use crate::context::ProxyContext;

/// Logs show this, and filters select by it.
const LOG_TARGET: &str = "braid_proxy::auth::keep_alive";
/// Maximum number of parallel checks. Those at lost regions take as long as a request may.
const CHECKS_MAX: usize = 1_024;
/// Maximum number of leases with known results. Beyond it, everything is forgotten except checks in progress.
const KNOWN_MAX: usize = 1 << 16;

/// The allowed requests of a stream.
pub struct AuthorizedKeepAlives<R> {
    requests: R,
    context: Arc<ProxyContext>,
    credentials: UserCredentials,
    leases: HashMap<i64, LeaseAccess>,
    /// Leases to check.
    next: VecDeque<i64>,
    checks: FuturesUnordered<BoxFuture<'static, CheckResult>>,
    /// Allowed requests, with the number of each.
    ready: VecDeque<(i64, u32)>,
    ended: bool,
}

/// What is known about a lease.
#[derive(Default)]
struct LeaseAccess {
    /// The version of the rights that last allowed it.
    allowed: Option<u64>,
    /// Whether a check is in progress or queued.
    is_being_checked: bool,
    /// Requests that are waiting for the check.
    waiting: u32,
}

struct CheckResult {
    id: i64,
    /// The version of the rights when the check started.
    version: u64,
    found: Result<(), LeaseCheckError>,
}

enum LeaseCheckError {
    /// Ends the stream.
    Final(Status),
    /// A region has not responded.
    Open(Status),
}

impl<R> AuthorizedKeepAlives<R> {
    /// Checks `requests`, which were made with these credentials.
    pub fn new(requests: R, context: Arc<ProxyContext>, credentials: UserCredentials) -> Self {
        let (leases, next, ready) = (HashMap::new(), VecDeque::new(), VecDeque::new());
        Self { requests, context, credentials, leases, next, checks: FuturesUnordered::new(), ready, ended: false }
    }

    /// Allows a request, or lets it wait for a check.
    fn on_request(&mut self, id: i64) {
        if self.context.auth.is_off() {
            return self.ready.push_back((id, 1));
        }
        let rights = self.context.auth.knows(RightsAge::Newest).then(|| self.context.auth.version());
        if self.leases.len() >= KNOWN_MAX && !self.leases.contains_key(&id) {
            self.leases.retain(|_, known| known.is_being_checked);
            if self.leases.len() >= KNOWN_MAX {
                return given_up(1);
            }
        }
        let known = self.leases.entry(id).or_default();
        match known.allowed.is_some() && known.allowed == rights {
            true => self.ready.push_back((id, 1)),
            false => known.waiting = known.waiting.saturating_add(1),
        }
        if !std::mem::replace(&mut known.is_being_checked, true) {
            self.next.push_back(id);
        }
    }

    fn begin_checks(&mut self) {
        while self.checks.len() < CHECKS_MAX
            && let Some(id) = self.next.pop_front()
        {
            let (context, credentials) = (Arc::clone(&self.context), self.credentials.clone());
            self.checks.push(check_lease(context, credentials, id).boxed());
        }
    }

    /// # Errors
    /// The stream is over.
    fn on_check_result(&mut self, CheckResult { id, version, found }: CheckResult) -> Result<(), Status> {
        let Some(known) = self.leases.get_mut(&id) else { return Ok(()) };
        known.is_being_checked = false;
        let waited = std::mem::take(&mut known.waiting);
        match found {
            Ok(()) => {
                known.allowed = Some(version);
                self.ready.extend((waited > 0).then_some((id, waited)));
                Ok(())
            }
            Err(LeaseCheckError::Final(why)) => Err(why),
            Err(LeaseCheckError::Open(why)) => {
                given_up(waited.into());
                tracing::debug!(target: LOG_TARGET, lease = id, %why, "cannot check whether a lease may be kept alive");
                let harms_nobody = self.checks.is_empty() && self.leases.values().all(|known| known.allowed.is_none());
                if harms_nobody { Err(why) } else { Ok(()) }
            }
        }
    }

    fn next_ready(&mut self) -> Option<LeaseKeepAliveRequest> {
        let (id, times) = self.ready.front_mut()?;
        let request = LeaseKeepAliveRequest { id: *id };
        *times -= 1;
        if *times == 0 {
            self.ready.pop_front();
        }
        Some(request)
    }
}

async fn check_lease(context: Arc<ProxyContext>, credentials: UserCredentials, id: i64) -> CheckResult {
    // The time limit is for each page of the lease's keys.
    let timeouts = Timeouts::within(context.config.request_timeout).reading(&MetadataMap::new());
    let version = context.auth.version();
    let found = match context.auth.caller(&credentials, RightsAge::Newest, timeouts).await {
        Ok(caller) => {
            super::permissions::may_all(&context, &caller, Access::Write, &[id], timeouts).await.map_err(|why| {
                let is_no = why.code() == Code::PermissionDenied;
                if is_no { LeaseCheckError::Final(why) } else { LeaseCheckError::Open(why) }
            })
        }
        Err(why) => Err(LeaseCheckError::Final(why)),
    };
    CheckResult { id, version, found }
}

impl<R> Stream for AuthorizedKeepAlives<R>
where
    R: Stream<Item = Result<LeaseKeepAliveRequest, Status>> + Unpin,
{
    type Item = Result<LeaseKeepAliveRequest, Status>;

    fn poll_next(mut self: Pin<&mut Self>, context: &mut Context<'_>) -> Poll<Option<Self::Item>> {
        loop {
            if let Some(request) = self.next_ready() {
                return Poll::Ready(Some(Ok(request)));
            }
            if !self.ended
                && let Poll::Ready(request) = self.requests.poll_next_unpin(context)
            {
                match request {
                    Some(Ok(request)) => self.on_request(request.id),
                    Some(Err(status)) => return Poll::Ready(Some(Err(status))),
                    None => self.ended = true,
                }
                continue;
            }
            self.begin_checks();
            match self.checks.poll_next_unpin(context) {
                Poll::Ready(Some(checked)) => {
                    if let Err(why) = self.on_check_result(checked) {
                        return Poll::Ready(Some(Err(why)));
                    }
                }
                Poll::Ready(None) if self.ended => return Poll::Ready(None),
                Poll::Ready(None) | Poll::Pending => return Poll::Pending,
            }
        }
    }
}
