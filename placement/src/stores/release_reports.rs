//! What other processes have last reported about their releases. Kept in memory.

use std::collections::BTreeMap;

use braid_common::peer_credential::{CREDENTIAL_HEADER, CallerProof};
use braid_common::version_tracker::PeerRelease;
use braid_proto::cluster_version::{ClusterVersion, Release};
use braid_proto::id::StoreId;
use braid_proto::pb::{MemberResponse, ProxyHeartbeatRequest};
use parking_lot::Mutex;
use tokio::time::Instant;
use tonic::Request;

use crate::stores::liveness::{PROXIES_MAX, PROXY_DOWN};

/// The report of a member or a store.
#[derive(Clone, Copy, Debug)]
pub struct ReleaseReport {
    pub release: PeerRelease,
    /// The oldest release that can open its data directory.
    pub min_release: Release,
}

impl ReleaseReport {
    /// `min_release` is as in messages.
    pub fn new(release: PeerRelease, min_release: u32) -> Self {
        Self { release, min_release: ClusterVersion::from_wire(min_release).0 }
    }
}

/// The last answer of each other member, and whether the member has answered the last question.
#[derive(Debug, Default)]
pub struct MemberReports(Mutex<BTreeMap<u64, (ReleaseReport, bool)>>);

impl MemberReports {
    pub fn record(&self, member: u64, answer: Option<&MemberResponse>) {
        let mut reports = self.0.lock();
        match answer {
            Some(says) => {
                _ = reports
                    .insert(member, (ReleaseReport::new(PeerRelease::from_wire(says.release), says.min_release), true))
            }
            None => _ = reports.entry(member).and_modify(|(_, is_up)| *is_up = false),
        }
    }

    pub fn get(&self, member: u64) -> Option<(ReleaseReport, bool)> {
        self.0.lock().get(&member).copied()
    }
}

/// The last heartbeat of a proxy, even if it was refused.
#[derive(Clone, Debug)]
pub struct ProxyRelease {
    pub name: String,
    pub release: PeerRelease,
    /// `None`: it has a verified certificate, or knows nothing of credentials.
    pub credential: Option<ProxyCredential>,
    at: Instant,
}

/// What a proxy presents at peer ports.
#[derive(Clone, Debug)]
pub struct ProxyCredential {
    /// Empty: nothing.
    pub presented: String,
    /// Whether that is from its flag.
    pub is_configured: bool,
}

impl ProxyCredential {
    pub fn of(heartbeat: &Request<ProxyHeartbeatRequest>) -> Option<Self> {
        let is_configured = heartbeat.get_ref().is_credential_configured?;
        let presented = heartbeat.metadata().get(CREDENTIAL_HEADER).and_then(|value| value.to_str().ok());
        let has_certificate = matches!(heartbeat.extensions().get(), Some(CallerProof::Certificate));
        (!has_certificate).then(|| Self { presented: presented.unwrap_or_default().to_owned(), is_configured })
    }
}

/// What stores and separate proxies have told one leader.
#[derive(Debug, Default)]
pub struct HeartbeatReports {
    /// Each with the time of its arrival.
    pub stores: BTreeMap<StoreId, (ReleaseReport, Instant)>,
    proxies: BTreeMap<u64, ProxyRelease>,
}

impl HeartbeatReports {
    pub fn on_proxy_heartbeat(
        &mut self,
        beat: &ProxyHeartbeatRequest,
        release: PeerRelease,
        credential: Option<ProxyCredential>,
        now: Instant,
    ) {
        self.proxies.remove(&beat.member_id);
        if self.proxies.len() >= PROXIES_MAX {
            self.proxies.retain(|_, proxy| now.saturating_duration_since(proxy.at) < PROXY_DOWN);
        }
        if !beat.has_stopped && beat.peer_urls.is_empty() && self.proxies.len() < PROXIES_MAX {
            self.proxies.insert(beat.member_id, ProxyRelease { name: beat.name.clone(), release, credential, at: now });
        }
    }

    /// The proxies that are running, by member id.
    pub fn proxies(&self, now: Instant) -> impl Iterator<Item = (u64, &ProxyRelease)> {
        let running =
            self.proxies.iter().filter(move |(_, proxy)| now.saturating_duration_since(proxy.at) < PROXY_DOWN);
        running.map(|(id, proxy)| (*id, proxy))
    }
}
