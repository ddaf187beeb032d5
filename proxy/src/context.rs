//! What all services of a proxy share, and the checks that their requests pass: permissions, alarms, quotas and the closed state.

pub mod alarms;
pub mod closed;
pub mod quotas;
pub(crate) mod retry;

use std::sync::Arc;
use std::time::Duration;

use braid_common::budget::{MemoryBudget, WaitQueue};
use braid_control::audit::Audited;
use braid_placement_client::{PlacementClient, RevisionClient};
use braid_proto::election_timing::plus_round_trips;
use braid_proto::etcd::etcdserverpb::ResponseHeader;
use tokio::sync::watch;
use tonic::metadata::MetadataMap;
use tonic::{Request, Status};

use crate::admission::AdmissionControl;
use crate::audit;
use crate::auth::{Auth, Caller, CredentialsRef, RightsAge, UserCredentials};
use crate::config::ProxyConfig;
use crate::heartbeat::Heartbeater;
use crate::in_flight::InFlight;
use crate::read_state::page_counts::PageCounts;
use crate::read_state::read_revision_wait::ReadRevisionWait;
use crate::read_state::seen_revision::SeenRevision;
use crate::request_recorder::RequestRecorder;
use crate::txn_hints::TxnHints;
use crate::watch_starts::WatchStarts;
use braid_store_client::RegionClient;
use braid_store_client::RequestContext;
use braid_store_client::deadline::Timeouts;
use braid_store_client::read_revision;

/// How long a response that must not depend on the sequencer waits for the current revision.
const REVISION_TIMEOUT: Duration = Duration::from_millis(500);

/// What all services of a proxy share.
pub struct ProxyContext {
    pub config: ProxyConfig,
    pub regions: Arc<RegionClient>,
    /// The sequencer's client.
    pub sequencer: Arc<RevisionClient>,
    pub placement: Arc<PlacementClient>,
    /// What the coordinator of transactions over several regions remembers.
    pub(crate) txn_hints: TxnHints,
    pub(crate) get_bounds: ReadRevisionWait,
    /// Counts for the later pages of lists.
    pub page_counts: PageCounts,
    /// Placement's last response about proxies and itself.
    pub heartbeater: Heartbeater,
    /// Users, roles and their rights.
    pub auth: Arc<Auth>,
    /// Slow calls, and the sources of load.
    pub(crate) requests: Arc<RequestRecorder>,
    /// Decides which calls begin under load.
    pub(crate) admission: AdmissionControl,
    /// The half of the budget that requests in progress may take. They need the rest for the values that they read or replace.
    pub(crate) request_share: MemoryBudget,
    /// Reads that wait for memory.
    pub(crate) rereads: WaitQueue,
    /// Held while a read that found no memory is measured. That costs a scan, so only one is measured at a time.
    pub(crate) measuring: tokio::sync::Mutex<()>,
    /// The calls and streams of all clients.
    pub in_flight: InFlight,
    /// What clients may have seen.
    pub seen: Arc<SeenRevision>,
    /// Where watches without a start revision begin. Writes pass through it.
    pub watch_starts: Arc<WatchStarts>,
    /// Every change that no alarm forbids holds a receiver until it ends.
    pub changing: watch::Sender<()>,
}

impl ProxyContext {
    /// The memory budget of the process.
    pub fn budget(&self) -> &MemoryBudget {
        self.regions.budget()
    }

    /// The timeout of a request that has just arrived.
    pub fn timeouts(&self, metadata: &MetadataMap) -> Timeouts {
        self.as_reached(Timeouts::of(metadata, self.config.request_timeout))
    }

    /// The time limits of a request that this process makes itself, to see whether it can serve clients.
    pub fn own_timeouts(&self) -> Timeouts {
        self.as_reached(Timeouts::within(self.config.request_timeout))
    }

    /// Shortens the wait for leaders if this server most likely does not reach the others.
    fn as_reached(&self, timeouts: Timeouts) -> Timeouts {
        if self.heartbeater.is_cut_off() { timeouts.when_partitioned() } else { timeouts }
    }

    /// Identifies the caller of a request. With authentication off, this costs one load of an atomic, unless placement is asked.
    ///
    /// # Errors
    /// The request names no user, or its token is void; or placement did not respond in time.
    pub fn caller<'a, T>(
        &'a self,
        request: &Request<T>,
        rights: RightsAge,
        timeouts: Timeouts,
    ) -> impl Future<Output = Result<Caller, Status>> + use<'a, T> {
        let caller = match self.auth.is_off() && rights != RightsAge::Newest {
            true => Ok(Ok(Caller::ANYBODY)),
            false => {
                self.auth.caller_now(CredentialsRef::by(request), rights).ok_or_else(|| UserCredentials::of(request))
            }
        };
        async move {
            let caller = match caller {
                Ok(caller) => caller,
                // Boxed, because hardly any request needs it.
                Err(credentials) => Box::pin(self.auth.caller(&credentials, rights, timeouts)).await,
            };
            caller.inspect(Caller::note_user)
        }
    }

    /// Like [`Self::caller`] with [`RightsAge::Checked`], for a request that was taken apart.
    ///
    /// # Errors
    /// As for [`Self::caller`].
    pub async fn checked_caller(&self, credentials: &UserCredentials, timeouts: Timeouts) -> Result<Caller, Status> {
        let caller = match self.auth.caller_now(credentials.borrowed(), RightsAge::Checked) {
            Some(caller) => caller,
            None => Box::pin(self.auth.caller(credentials, RightsAge::Checked, timeouts)).await,
        };
        caller.inspect(Caller::note_user)
    }

    /// Fails unless the caller is root or authentication is off. Returns the request's timeout.
    ///
    /// # Errors
    /// Permission is denied, or the caller cannot be identified.
    pub fn require_root<'a, T: Audited>(
        &'a self,
        request: &Request<T>,
    ) -> impl Future<Output = Result<Timeouts, Status>> + use<'a, T> {
        let timeouts = self.timeouts(request.metadata());
        let caller = self.caller(request, RightsAge::Newest, timeouts);
        audit::request(request.get_ref());
        async move { caller.await?.require_root().map(|()| timeouts) }
    }

    /// Fails unless the caller may run `braid admin`. Returns the request's timeout.
    ///
    /// # Errors
    /// Permission is denied, or the caller cannot be identified.
    pub fn require_admin<'a, T: Audited>(
        &'a self,
        request: &Request<T>,
    ) -> impl Future<Output = Result<Timeouts, Status>> + use<'a, T> {
        let timeouts = self.timeouts(request.metadata());
        let caller = self.caller(request, RightsAge::Newest, timeouts);
        audit::request(request.get_ref());
        async move { caller.await?.require_admin().map(|()| timeouts) }
    }

    pub fn header(&self, revision: i64) -> Option<ResponseHeader> {
        self.seen.note(revision);
        Some(ResponseHeader {
            cluster_id: self.config.cluster_id.0,
            member_id: self.config.member_id,
            revision,
            raft_term: self.heartbeater.raft_term().max(self.sequencer.term()),
        })
    }

    /// Adds what a store's header lacks.
    pub fn complete_header(&self, header: Option<ResponseHeader>) -> Option<ResponseHeader> {
        let header = header.unwrap_or_default();
        self.sequencer.observe_term(header.raft_term);
        self.header(header.revision)
    }

    /// The current revision or, if the sequencer does not respond, the newest one that this process has returned or heard of. 0 means
    /// unknown: until a sequencer has answered this process, what it knows may be older than what it returned before its restart.
    pub async fn revision(&self) -> i64 {
        match read_revision::take(&self.sequencer, RequestContext::internal(plus_round_trips(REVISION_TIMEOUT))).await {
            Ok(bound) => bound.revision,
            Err(_) if self.sequencer.progress().0 == 0 => 0,
            Err(_) => self.watch_starts.max_seen_revision().revision,
        }
    }
}
