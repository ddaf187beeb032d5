//! Recovery from corruption, data loss and quorum loss.

pub(crate) mod corruption;
pub(crate) mod data_loss;
pub(crate) mod unsafe_recovery;
