//! Why a peer leads, in words for logs and events.

use braid_proto::pb::LeaderCause;

pub fn explain_leader(cause: LeaderCause) -> &'static str {
    match cause {
        LeaderCause::Unknown => "no reason reported by its store",
        LeaderCause::Elected => "elected after an election timeout",
        LeaderCause::First => "the region is new",
        LeaderCause::HandedOver => "leadership transferred",
        LeaderCause::Ordered => "transferred on request",
        LeaderCause::Stopping => "transferred by a leader that is shutting down",
        LeaderCause::Unfit => "transferred by a leader that cannot finish requests",
        LeaderCause::Demoted => "transferred by a leader that is being demoted",
        LeaderCause::Damaged => "transferred by a leader whose replica is damaged",
        LeaderCause::HandoverFailed => "started a new term after a failed leader transfer",
    }
}
