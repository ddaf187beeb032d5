//! The error of opening a placement member.

use braid_host::OpenError;
use thiserror::Error;

/// Why a member does not start.
#[derive(Debug, Error)]
pub enum PlacementError {
    /// The directory cannot be used.
    #[error(transparent)]
    Host(#[from] OpenError),
    #[error("the placement group cannot be created: {0}")]
    Create(String),
    /// The configuration contradicts itself, or the directory.
    #[error("{0}")]
    Config(String),
    /// The member must not become the only one of its group.
    #[error("--force-new-cluster: {0}")]
    RecoveryRefused(String),
    /// The replicated state in the directory cannot be used.
    #[error("{0}")]
    Data(String),
}
