//! Turns a store's response into an error if it is not the expected one.

use braid_proto::pb::region_response;
use tonic::Status;

/// The error for a response of the wrong type, or for one that is an error itself.
pub(crate) fn unexpected(response: region_response::Result) -> Status {
    match response {
        region_response::Result::Error(error) => error.into(),
        other => {
            tracing::error!(?other, "a store sent a response of the wrong type");
            Status::internal("braid: a store sent a response of the wrong type")
        }
    }
}
