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
//! client then tries another proxy. Such an outage must not count against the lease (rule L6), so the check renews the lease meanwhile.
//!
//! Rights may change while an allowed request waits for its turn, or may turn out to be outdated when its region answers (rule A1). So
//! every query is [authorised](KeepAliveCaller::authorize) once more, which usually only compares versions.

use std::collections::{HashMap, VecDeque};
use std::convert::Infallible;
use std::pin::Pin;
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;

use braid_auth::Access;
use braid_proto::etcd::etcdserverpb::LeaseKeepAliveRequest;
use braid_proto::key::KeyRange;
use braid_proto::pb::{KeepLeaseRequest, LeaseRange, RefusalCause, region_request};
use braid_store_client::RequestContext;
use braid_store_client::deadline::Timeouts;
use braid_store_client::read_revision;
use futures::future::BoxFuture;
use futures::stream::FuturesUnordered;
use futures::{FutureExt, Stream, StreamExt};
use parking_lot::Mutex;
use tokio::time::{Instant, sleep};
use tonic::metadata::MetadataMap;
use tonic::{Code, Status};

use super::keep_alive::given_up;
use crate::auth::{RightsAge, UserCredentials};
use crate::context::ProxyContext;
use crate::context::retry::NoMemoryRetry;

/// The target of this module's log lines, by which `--log-level` can select them.
const LOG_TARGET: &str = "braid_proxy::auth::keep_alive";
/// The maximum number of parallel checks. A check that needs a lost region takes the whole timeout of a request.
const CHECKS_MAX: usize = 1_024;
/// The maximum number of leases with known results. Beyond that, all results are forgotten, except for checks in progress.
const KNOWN_MAX: usize = 1 << 16;
/// The pause before each renewal by [`hold`]. It is well below the shortest TTL, and the timeouts of clients.
const HOLD_INTERVAL: Duration = Duration::from_millis(300);

/// The client of a stream.
pub struct KeepAliveCaller {
    context: Arc<ProxyContext>,
    credentials: UserCredentials,
    leases: Mutex<HashMap<i64, LeaseAccess>>,
}

impl KeepAliveCaller {
    pub fn new(context: Arc<ProxyContext>, credentials: UserCredentials) -> Arc<Self> {
        Arc::new(Self { context, credentials, leases: Mutex::default() })
    }

    /// Fails unless the version of the rights in `call`, or a later one, lets this client renew the leases `ids`.
    ///
    /// # Errors
    /// The client lacks the rights, or a region does not respond in time.
    pub async fn authorize(&self, ids: &[i64], call: RequestContext) -> Result<(), Status> {
        if self.context.auth.is_off() {
            return Ok(());
        }
        let version = call.auth_version().unwrap_or_else(|| self.context.auth.version());
        let unchecked: Vec<i64> = {
            let leases = self.leases.lock();
            let is_allowed = |id: &i64| leases.get(id).is_some_and(|known| known.allowed >= Some(version));
            ids.iter().copied().filter(|id| !is_allowed(id)).collect()
        };
        if unchecked.is_empty() {
            return Ok(());
        }
        let caller = self.context.auth.caller(&self.credentials, RightsAge::Checked, call.timeouts).await?;
        super::permissions::may_all(&self.context, &caller, Access::Write, &unchecked, call).await
    }

    /// Runs `renewal`, and fails if the rights in `call` turn out to be outdated. A keep-alive needs no revision, so a bound is
    /// requested in parallel. While authentication is off, no bound is requested, so that keep-alives succeed during an outage of placement.
    ///
    /// # Errors
    /// The rights are outdated, or the sequencer does not respond in time.
    pub async fn confirmed<T>(&self, renewal: impl Future<Output = T>, call: RequestContext) -> Result<T, Status> {
        if self.context.auth.is_off() {
            return Ok(renewal.await);
        }
        let (renewed, bound) = futures::join!(renewal, read_revision::take(&self.context.sequencer, call));
        bound?;
        Ok(renewed)
    }

    /// Checks one lease. Returns the version of the rights that allow its renewal, or the error of a region that does not respond.
    async fn check(&self, id: i64, call: RequestContext) -> Result<Result<u64, Status>, Status> {
        let version = self.context.auth.version();
        let caller = self.context.auth.caller(&self.credentials, RightsAge::Checked, call.timeouts).await?;
        let ids = [id];
        let checked = tokio::select! {
            biased;
            checked = super::permissions::may_all(&self.context, &caller, Access::Write, &ids, call) => checked,
            never = hold(&self.context, id, call) => match never {},
        };
        match checked {
            Err(why)
                if why.code() == Code::PermissionDenied || RefusalCause::of(&why) == RefusalCause::OutdatedAuth =>
            {
                Err(why)
            }
            checked => Ok(checked.map(|()| version)),
        }
    }
}

/// Renews the lease `id` whenever a region that may have its keys is unavailable, and tells no client. Nobody can know then whether the
/// caller may write those keys, and a lease that lasts too long does less harm than one that ends under its holder.
async fn hold(context: &ProxyContext, id: i64, call: RequestContext) -> Infallible {
    let renewal = region_request::Op::KeepLease(KeepLeaseRequest { id, ids: Vec::new() });
    let mut ranges = None;
    loop {
        sleep(HOLD_INTERVAL).await;
        if ranges.is_none() {
            ranges = Box::pin(super::state(context, id, true, call)).await.ok().map(|state| state.ranges);
        }
        if Box::pin(has_outage(context, ranges.as_deref().unwrap_or_default(), call)).await {
            _ = Box::pin(super::call_lease_region(context, id, &renewal, call)).await;
        }
    }
}

/// Whether a region in `ranges` does not respond to this proxy, or cannot be found.
async fn has_outage(context: &ProxyContext, ranges: &[LeaseRange], call: RequestContext) -> bool {
    let call = call.with_deadline(call.deadline().min(Instant::now() + HOLD_INTERVAL));
    for range in ranges {
        let span = KeyRange { start: range.start.clone(), end: range.end.clone() };
        match context.regions.split_by_region(&span, call).await {
            Ok(routes) if routes.iter().all(|(route, _)| !route.health.has_outage()) => {}
            _ => return true,
        }
    }
    false
}

/// The allowed requests of a stream.
pub struct AuthorizedKeepAlives<R> {
    requests: R,
    caller: Arc<KeepAliveCaller>,
    /// Leases to check.
    next: VecDeque<i64>,
    checks: FuturesUnordered<BoxFuture<'static, CheckResult>>,
    /// The leases with allowed requests, each with the number of those requests.
    ready: VecDeque<(i64, u32)>,
    ended: bool,
}

/// What is known about a lease.
#[derive(Default)]
struct LeaseAccess {
    /// The version of the rights that last allowed the lease's renewal.
    allowed: Option<u64>,
    /// Whether a check is in progress or queued.
    is_being_checked: bool,
    /// The number of requests that wait for the check.
    waiting: u32,
}

struct CheckResult {
    id: i64,
    /// The version of the rights that allow the lease's renewal.
    found: Result<u64, LeaseCheckError>,
}

enum LeaseCheckError {
    /// An error that ends the stream.
    Final(Status),
    /// A region has not responded.
    Open(Status),
}

impl<R> AuthorizedKeepAlives<R> {
    /// Checks the `requests` of `caller`.
    pub fn new(requests: R, caller: Arc<KeepAliveCaller>) -> Self {
        let (next, ready) = (VecDeque::new(), VecDeque::new());
        Self { requests, caller, next, checks: FuturesUnordered::new(), ready, ended: false }
    }

    /// Allows a request, or lets it wait for a check.
    fn on_request(&mut self, id: i64) {
        let auth = &self.caller.context.auth;
        if auth.is_off() {
            return self.ready.push_back((id, 1));
        }
        let rights = auth.knows(RightsAge::Checked).then(|| auth.version());
        let mut leases = self.caller.leases.lock();
        if leases.len() >= KNOWN_MAX && !leases.contains_key(&id) {
            leases.retain(|_, known| known.is_being_checked);
            if leases.len() >= KNOWN_MAX {
                return given_up(1);
            }
        }
        let known = leases.entry(id).or_default();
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
            self.checks.push(check_lease(Arc::clone(&self.caller), id).boxed());
        }
    }

    /// # Errors
    /// The stream is over.
    fn on_check_result(&mut self, CheckResult { id, found }: CheckResult) -> Result<(), Status> {
        let mut leases = self.caller.leases.lock();
        let Some(known) = leases.get_mut(&id) else { return Ok(()) };
        known.is_being_checked = false;
        let waited = std::mem::take(&mut known.waiting);
        match found {
            Ok(version) => {
                known.allowed = Some(version);
                self.ready.extend((waited > 0).then_some((id, waited)));
                Ok(())
            }
            Err(LeaseCheckError::Final(why)) => Err(why),
            Err(LeaseCheckError::Open(why)) => {
                given_up(waited.into());
                tracing::debug!(target: LOG_TARGET, lease = id, %why, "cannot check whether a lease may be kept alive");
                let harms_nobody = self.checks.is_empty() && leases.values().all(|known| known.allowed.is_none());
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

async fn check_lease(caller: Arc<KeepAliveCaller>, id: i64) -> CheckResult {
    // The time limit is for each page of the lease's keys.
    let timeouts = Timeouts::within(caller.context.config.request_timeout).reading(&MetadataMap::new());
    let attempt = |call| caller.check(id, call);
    let found = match caller.context.retry(RightsAge::Checked, timeouts, &mut NoMemoryRetry, attempt).await {
        Ok(checked) => checked.map_err(LeaseCheckError::Open),
        Err(why) => Err(LeaseCheckError::Final(why)),
    };
    CheckResult { id, found }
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
