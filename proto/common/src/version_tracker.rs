//! What a process knows of its cluster's version, and which releases it refuses (docs/decisions/cluster-version.md).
//!
//! Every call between processes states the caller's release in a header. Every answer of placement states the cluster version.

use std::fmt;
use std::sync::Arc;
use std::sync::atomic::{AtomicU32, Ordering};

use braid_proto::cluster_version::{ClusterVersion, Release};
use braid_proto::pb::PlacementHeader;
use tokio::sync::watch;
use tonic::codegen::http::{HeaderMap, HeaderValue};

/// The header in which a call states its sender's release.
pub const RELEASE_HEADER: &str = "braid-release";
/// The value of that header in calls of this program: its version.
pub const OWN_RELEASE: &str = env!("CARGO_PKG_VERSION");

/// The release of another process.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum PeerRelease {
    Exactly(Release),
    /// The process does not state its release.
    AtMost(Release),
}

impl PeerRelease {
    pub const CURRENT: Self = Self::Exactly(Release::CURRENT);
    /// Processes state their release from 0.7 on.
    pub const UNSTATED: Self = Self::AtMost(Release::new(0, 6));

    /// The release of the caller at a peer port. A call without the header gets an empty one, so that neither a handler nor a relay takes
    /// the call for one of its own process.
    pub fn of_arriving(headers: &mut HeaderMap) -> Self {
        Self::of_header(headers.entry(RELEASE_HEADER).or_insert(HeaderValue::from_static("")).to_str().ok())
    }

    /// The release of a handler's caller. A request without the header has not passed a peer port, so it is from this process.
    pub fn of_request<T>(request: &tonic::Request<T>) -> Self {
        request.metadata().get(RELEASE_HEADER).map_or(Self::CURRENT, |value| Self::of_header(value.to_str().ok()))
    }

    fn of_header(value: Option<&str>) -> Self {
        value.and_then(Release::parse).map_or(Self::UNSTATED, Self::Exactly)
    }

    /// The release in a field of a message.
    pub fn from_wire(number: u32) -> Self {
        Release::from_wire(number).map_or(Self::UNSTATED, Self::Exactly)
    }

    /// The newest release that the process may run.
    pub fn newest(self) -> Release {
        let (Self::Exactly(release) | Self::AtMost(release)) = self;
        release
    }

    /// Why the process `who` must not take part in a cluster of `version`, and what to do; `None` if it may.
    pub fn refusal(self, who: &str, version: ClusterVersion) -> Option<String> {
        if version.admits(self.newest()) {
            return None;
        }
        let advice = match self.newest() < version.0 {
            true => format!("start it with braid {}", version.0.max(Release::CURRENT)),
            false => "upgrade one release at a time, and run `braid admin upgrade finalize` after each".to_owned(),
        };
        Some(format!(
            "{who} runs braid {self}, but the cluster version is {version}, which admits only that release and the next one: {advice}"
        ))
    }
}

impl fmt::Display for PeerRelease {
    fn fmt(&self, formatter: &mut fmt::Formatter<'_>) -> fmt::Result {
        match self {
            Self::Exactly(release) => release.fmt(formatter),
            Self::AtMost(release) => write!(formatter, "{release} or older"),
        }
    }
}

/// How far a cluster has left the previous release behind. Neither value ever falls.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct VersionState {
    pub version: ClusterVersion,
    /// The oldest release that may open the cluster's data directories. At least `version`, and above it while the version is rising.
    pub min_release: Release,
}

impl VersionState {
    /// The state of a cluster whose version is not rising.
    pub const fn at(version: ClusterVersion) -> Self {
        Self { version, min_release: version.0 }
    }

    /// What a member of placement states; [`ClusterVersion::INITIAL`] if it states nothing.
    pub fn of_header(header: &PlacementHeader) -> Self {
        let version = ClusterVersion::from_wire(header.cluster_version);
        Self { version, min_release: Release::from_wire(header.min_release).unwrap_or(version.0) }
    }

    /// The higher of each value.
    #[must_use]
    pub fn merged(self, other: Self) -> Self {
        Self { version: self.version.max(other.version), min_release: self.min_release.max(other.min_release) }
    }
}

/// The lowest state in which this program runs.
impl Default for VersionState {
    fn default() -> Self {
        Self::at(ClusterVersion::PREVIOUS)
    }
}

/// The highest [`VersionState`] that a process has heard of or saved. Clones share it.
#[derive(Clone, Debug, Default)]
pub struct VersionTracker {
    known: watch::Sender<VersionState>,
    /// The `min_release` that is durable in the process's data directory, as in messages; 0: none was read yet.
    saved: Arc<AtomicU32>,
}

impl VersionTracker {
    pub fn known(&self) -> VersionState {
        *self.known.borrow()
    }

    /// Notes a state of this process's cluster. A release above this program's counts as this program's, so that the process never
    /// closes its data directory to itself.
    pub fn observe(&self, state: VersionState) {
        let state = VersionState {
            version: state.version.min(ClusterVersion::CURRENT),
            min_release: state.min_release.min(Release::CURRENT),
        };
        if self.known().merged(state) != self.known() {
            self.known.send_modify(|known| *known = known.merged(state));
        }
    }

    /// Resolves with the known state, once that `is_enough`.
    pub fn wait_for<F>(&self, is_enough: F) -> impl Future<Output = VersionState> + Send + use<F>
    where
        F: FnMut(&VersionState) -> bool + Send,
    {
        let known = self.known.clone();
        async move { *known.subscribe().wait_for(is_enough).await.expect("it has a sender") }
    }

    /// Notes that the data directory has `state` durably.
    pub fn note_saved(&self, state: VersionState) {
        self.saved.fetch_max(state.min_release.to_wire(), Ordering::Relaxed);
        self.observe(state);
    }

    /// The oldest release that can open the data directory.
    pub fn saved_min_release(&self) -> Release {
        ClusterVersion::from_wire(self.saved.load(Ordering::Relaxed)).0
    }

    /// Why this process must not work with the process `who`; `None` if it may. The known version may lag, so the next release after this
    /// program's is left to placement's leader to refuse.
    pub fn refusal(&self, who: &str, release: PeerRelease) -> Option<String> {
        match release.newest().follows(Release::CURRENT) {
            true => None,
            false => release.refusal(who, self.known().version),
        }
    }
}

#[cfg(test)]
mod tests {
    use futures::FutureExt as _;

    use super::*;

    fn exactly(minor: u16) -> PeerRelease {
        PeerRelease::Exactly(Release::new(0, minor))
    }

    #[test]
    fn a_call_without_a_release_is_old_only_if_it_has_passed_a_peer_port() {
        assert_eq!(PeerRelease::of_request(&tonic::Request::new(())), PeerRelease::CURRENT);
        for (stated, expected) in [(None, PeerRelease::UNSTATED), (Some("0.8.1"), exactly(8))] {
            let mut request = tonic::codegen::http::Request::new(());
            if let Some(text) = stated {
                request.headers_mut().insert(RELEASE_HEADER, HeaderValue::from_static(text));
            }
            assert_eq!(PeerRelease::of_arriving(request.headers_mut()), expected);
            assert_eq!(PeerRelease::of_request(&tonic::Request::from_http(request)), expected);
        }
    }

    #[test]
    fn a_refusal_names_the_process_both_versions_and_the_remedy() {
        let version = ClusterVersion(Release::new(0, 7));
        let too_old = PeerRelease::UNSTATED.refusal("store s4", version).unwrap();
        assert!(too_old.starts_with("store s4 runs braid 0.6 or older, but the cluster version is 0.7"), "{too_old}");
        assert!(too_old.ends_with(&format!("start it with braid {}", Release::CURRENT)), "{too_old}");
        let too_new = exactly(9).refusal("store s4", version).unwrap();
        assert!(too_new.contains("one release at a time"), "{too_new}");
        assert_eq!(exactly(8).refusal("store s4", version), None);
    }

    #[test]
    fn the_known_version_never_falls_and_never_exceeds_the_program() {
        let tracker = VersionTracker::default();
        let is_refused = |step| tracker.refusal("it", exactly(Release::CURRENT.minor - 2 + step)).is_some();
        let has_risen = || tracker.wait_for(|known| known.version == ClusterVersion::CURRENT).now_or_never().is_some();
        assert_eq!(([0, 1, 2, 3, 4].map(is_refused), has_risen()), ([true, false, false, false, true], false));
        tracker.observe(VersionState::at(ClusterVersion(Release::new(9, 9))));
        tracker.observe(VersionState::default());
        assert_eq!(tracker.known(), VersionState::at(ClusterVersion::CURRENT));
        assert_eq!(([0, 1, 2, 3, 4].map(is_refused), has_risen()), ([true, true, false, false, true], true));
        assert_eq!(tracker.saved_min_release(), ClusterVersion::INITIAL.0, "hearing saves nothing");
    }
}
