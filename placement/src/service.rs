//! The gRPC services of a placement member. Only the leader answers, except for questions between members; the others return the leader's
//! address.

pub(crate) mod admin;
mod backup_state;
mod comparison;
mod credentials;
mod insight;
mod members;
mod placement;
mod relay;
mod sequencer;
mod users;

pub use admin::AdminService;
pub use members::MembersService;
pub use placement::PlacementService;
pub use relay::RelayService;
pub use sequencer::SequencerService;
