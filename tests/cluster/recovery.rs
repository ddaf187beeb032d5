//! Recovery from quorum loss, and from lost or corrupted data.

mod corruption;
mod empty_data_dir;
mod partial_data_dir;
pub mod quorum_loss;
