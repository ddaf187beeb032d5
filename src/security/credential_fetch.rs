//! Asks the members what peer ports require: at the start of a process, and after every refused call (docs/decisions/tls-and-credential.md).
//!
//! A member or a store that lacks the credential names its address. If that is recorded in the cluster, the member calls back there, and
//! answers with the credential. So a server that root has added, or that was down during `auth enable`, needs no flag.

use std::sync::LazyLock;
use std::time::Duration;

use anyhow::anyhow;
use braid_common::peer_credential::{ADVICE, CredentialTracker, is_same_secret};
use braid_common::pool::PoolPeer;
use braid_proto::election_timing::plus_round_trips;
use braid_proto::id::ClusterId;
use braid_proto::pb::address_proof_server::{AddressProof, AddressProofServer};
use braid_proto::pb::credentials_client::CredentialsClient;
use braid_proto::pb::{ConfirmNonceRequest, ConfirmNonceResponse, FetchCredentialRequest, PeerAccess};
use braid_world::backoff::Backoff;
use braid_world::world;
use bytes::Bytes;
use futures::StreamExt as _;
use futures::stream::FuturesUnordered;
use tokio::task::JoinSet;
use tokio::time::{Instant, sleep, timeout};
use tonic::{Request, Response, Status};
use tracing::warn;

/// Time limit for a member's answer, which includes its call back.
const TIMEOUT: Duration = Duration::from_secs(2);
/// The same at a start: members that are gone must not delay it.
const SHORT_TIMEOUT: Duration = Duration::from_millis(300);
/// Pauses between rounds that follow each other. Anyone can cause a round by a refused call.
const BACKOFF: Backoff = Backoff::from_millis(50, 2_000);

/// Tells this process's requests from those of others that claim its address.
pub static NONCE: LazyLock<Bytes> = LazyLock::new(|| (0..4).flat_map(|_| world::random_u64().to_be_bytes()).collect());

pub struct CredentialFetcher {
    pub tracker: &'static CredentialTracker,
    /// Invalid if the process does not know it yet.
    pub cluster: ClusterId,
    /// The address of the process's peer port. Empty for a proxy, and for a store that has not joined.
    pub peer_addr: String,
}

impl CredentialFetcher {
    /// Before a process serves: finds out whether authentication was enabled in its absence, which closes its peer port. Nobody can call
    /// back yet, so [`Self::follow`] gets the credential.
    pub async fn before_serving(&self, members: Vec<String>) {
        if !self.tracker.has_required() && self.round(members, "", SHORT_TIMEOUT).await {
            self.tracker.doubt();
        }
    }

    /// For a process that members cannot call back: asks after every refused call. Resolves once the members refuse the process.
    pub async fn until_locked_out(&self, members: impl Fn() -> Vec<String>) -> anyhow::Error {
        let mut backoff = BACKOFF;
        loop {
            self.next_doubt(&mut backoff).await;
            if self.round(members(), "", TIMEOUT).await {
                return self.locked_out();
            }
        }
    }

    /// For a process whose port serves [`address_proof`]: asks after every refused call, and until it has the credential. Ends when the
    /// result is dropped.
    pub fn follow(self, members: impl Fn() -> Vec<String> + Send + 'static) -> JoinSet<()> {
        let mut task = JoinSet::new();
        task.spawn(async move {
            let (mut backoff, mut was_refused) = (BACKOFF, false);
            loop {
                self.next_doubt(&mut backoff).await;
                let asked = members();
                let is_refused = self.round(asked, &self.peer_addr, TIMEOUT).await;
                if is_refused {
                    self.tracker.doubt();
                }
                if is_refused && !was_refused {
                    warn!(
                        peer_addr = self.peer_addr,
                        "waiting for the credential of the peer ports: the cluster has no member or store at this address, or cannot \
                         reach it. Start the process at its recorded address, or {ADVICE}"
                    );
                }
                was_refused = is_refused;
            }
        });
        task
    }

    async fn next_doubt(&self, backoff: &mut Backoff) {
        let begun = Instant::now();
        self.tracker.doubted().await;
        if begun.elapsed() > BACKOFF.longest() {
            *backoff = BACKOFF;
        }
        sleep(backoff.advance()).await;
    }

    /// Asks all `members`, until one gives the credential. Returns whether all that have answered refuse this process.
    async fn round(&self, members: Vec<String>, peer_addr: &str, limit: Duration) -> bool {
        let request = FetchCredentialRequest {
            cluster_id: self.cluster.0,
            credential: self.tracker.configured().to_owned(),
            peer_addr: peer_addr.to_owned(),
            nonce: NONCE.clone(),
        };
        let mut answers: FuturesUnordered<_> = members.into_iter().map(|at| ask(at, request.clone(), limit)).collect();
        let (mut has_refusal, mut is_open) = (false, false);
        while let Some(answer) = answers.next().await {
            let Some(access) = answer else { continue };
            let is_given = !access.credential.is_empty();
            has_refusal |= access.is_required && !is_given;
            is_open |= !access.is_required || is_given;
            // Without a cluster id, the answer may be from another cluster, whose state must not outrank this one's.
            if is_given || self.cluster.is_valid() {
                self.tracker.observe(access.clone());
            }
            if is_given && self.tracker.subscribe().borrow().credential == access.credential {
                return false;
            }
        }
        has_refusal && !is_open
    }

    fn locked_out(&self) -> anyhow::Error {
        let lack = match self.tracker.configured() {
            "" => "this process does not have it",
            _ => "--peer-credential-file has another one. Every `auth enable` creates a new credential",
        };
        anyhow!("authentication is enabled, so the cluster requires its peer credential, and {lack}: {ADVICE}")
    }
}

async fn ask(member: String, request: FetchCredentialRequest, limit: Duration) -> Option<PeerAccess> {
    // A connection of its own, because a failure of the shared one at a start would delay other calls.
    let asked = async {
        let mut client = CredentialsClient::new(PoolPeer::at(&member).connect().await.ok()?);
        client.fetch_credential(request).await.ok()?.into_inner().access
    };
    timeout(plus_round_trips(limit), Box::pin(asked)).await.ok()?
}

/// The service by which members call this process back.
pub fn address_proof() -> AddressProofServer<OwnNonce> {
    AddressProofServer::new(OwnNonce)
}

pub struct OwnNonce;

#[tonic::async_trait]
impl AddressProof for OwnNonce {
    async fn confirm_nonce(
        &self,
        request: Request<ConfirmNonceRequest>,
    ) -> Result<Response<ConfirmNonceResponse>, Status> {
        Ok(Response::new(ConfirmNonceResponse { is_own: is_same_secret(&request.get_ref().nonce, &NONCE) }))
    }
}
