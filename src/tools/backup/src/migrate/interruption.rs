//! The errors of following a side, sorted by which side a retry has to reconnect to.

use tonic::Status;

pub enum Interruption {
    /// The old side failed.
    Old(Status),
    /// The new side failed.
    New(Status),
    /// An error that a retry does not fix.
    Ended(anyhow::Error),
}

impl From<anyhow::Error> for Interruption {
    fn from(error: anyhow::Error) -> Self {
        Self::Ended(error)
    }
}
