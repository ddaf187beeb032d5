//! What a process checks before it begins a call: that the call is meant for it (rule P2), and that its caller still waits (rule P4).
//!
//! Every answer tells the time on the answering process's monotonic clock. So a caller can state its limit by that clock, and nobody needs
//! the time of day.

use braid_proto::id::{ClusterId, StoreId};
use braid_proto::pb::Domain;
use braid_proto::relay;
use braid_world::clocks::MonotonicTime;
use braid_world::sabotage;
use tonic::Status;
use tonic::codegen::http::{Request, Response};

/// Metadata key for the caller's cluster. Processes of other clusters reject the call.
pub const CLUSTER_KEY: &str = "braid-cluster";
/// In a call: whom it is for, and the time after which it must not begin.
pub(super) const TO: &str = "braid-to";
pub(super) const UNTIL: &str = "braid-until";
/// In an answer: the time, or that the call was for somebody else.
pub(super) const CLOCK: &str = "braid-clock";
pub(super) const STRANGER: &str = "braid-stranger";

/// Whom a call is for.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Callee {
    /// The placement member with this id.
    Member(ClusterId, u64),
    Store(ClusterId, StoreId),
}

impl Callee {
    pub(super) fn header(self) -> String {
        match self {
            Self::Member(cluster, id) => format!("{cluster} member {id:x}"),
            Self::Store(cluster, id) => format!("{cluster} store {}", id.0),
        }
    }
}

/// The answer to a call that a process of cluster `ours` must not begin. `has`: whether it runs the member or store with this id.
pub fn rejection<A, B: Default>(
    call: &Request<A>,
    ours: ClusterId,
    has: impl Fn(Domain, u64) -> bool,
) -> Option<Response<B>> {
    let header = |name| call.headers().get(name).and_then(|value| value.to_str().ok());
    let stranger = |status: Status| {
        let mut response = status.into_http();
        response.headers_mut().insert(STRANGER, 1.into());
        Some(response)
    };
    if let Some(theirs) = header(CLUSTER_KEY).filter(|theirs| *theirs != ours.to_string()) {
        tracing::warn!(theirs, %ours, "rejected a peer request: cluster ID mismatch");
        let why = format!("this process belongs to cluster {ours}, the caller to {theirs}");
        return stranger(Status::unavailable(why));
    }
    if relay::is_wrapped(call) {
        return None;
    }
    if let Some((cluster, whom)) = header(TO).and_then(|to| to.split_once(' ')) {
        let is_here = match whom.split_once(' ') {
            Some(("member", id)) => u64::from_str_radix(id, 16).is_ok_and(|id| has(Domain::Placement, id)),
            Some(("store", id)) => id.parse().is_ok_and(|id| has(Domain::Store, id)),
            _ => false,
        };
        if !is_here || cluster != ours.to_string() {
            let why =
                format!("{whom} of cluster {cluster} is not running at this address, which belongs to cluster {ours}");
            return stranger(Status::failed_precondition(why));
        }
    }
    sabotage!(P4, return None);
    let is_late = MonotonicTime::monotonic() > MonotonicTime(header(UNTIL)?.parse().ok()?);
    is_late.then(|| stamped(Status::unavailable("the request arrived after its deadline").into_http()))
}

/// Adds the time to an answer, unless that was passed on from another process.
pub fn stamped<B>(mut response: Response<B>) -> Response<B> {
    if !response.headers().contains_key(relay::RELAYED) {
        response.headers_mut().insert(CLOCK, MonotonicTime::monotonic().0.into());
    }
    response
}
