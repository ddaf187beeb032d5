//! The gRPC services of a placement member. Only the leader answers, except for questions between members; the others return the leader's
//! address.

pub mod admin;
mod placement;
mod relay;

pub use admin::AdminService;
pub use placement::PlacementService;
pub use relay::RelayService;
