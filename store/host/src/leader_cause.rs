//! Why a peer leads, in words for logs and events.

use braid_proto::pb::LeaderCause;

/// The words for `cause`.
pub fn explain_leader(cause: LeaderCause) -> &'static str {
    match cause {
        LeaderCause::Unknown => "its store does not say why",
        LeaderCause::Elected => "elected, because no leader was heard",
        LeaderCause::First => "the region is new",
        LeaderCause::HandedOver => "handed over",
        LeaderCause::Ordered => "handed over, as ordered",
        LeaderCause::Stopping => "handed over by a leader that is stopping",
        LeaderCause::Unfit => "handed over by a leader that cannot finish requests",
        LeaderCause::Demoted => "handed over by a leader that is being demoted",
        LeaderCause::Damaged => "handed over by a leader whose replica is damaged",
        LeaderCause::HandoverFailed => "it begins a new term, because a handover has failed",
    }
}
