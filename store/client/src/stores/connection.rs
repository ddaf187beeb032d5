//! Opens streams to stores in other processes, and says why there is none. Used for requests ([`super::remote`]) and watches.

use std::future::Future;
use std::time::Duration;

use braid_common::pool::explain;
use braid_proto::election_timing::plus_round_trips;
use thiserror::Error;
use tokio::time::{error::Elapsed, timeout};
use tonic::{Response, Status};

const LAST_REQUEST_KEY: &str = "braid-last-request";
/// Time limit for the first answer.
pub(super) const OPEN_TIMEOUT: Duration = Duration::from_secs(1);

#[derive(Debug, Error)]
pub enum StoreStreamError {
    #[error("its address is unknown")]
    Unknown,
    #[error("cannot connect: {}", explain(.0))]
    Connect(#[from] tonic::transport::Error),
    #[error("timed out waiting for a response")]
    Silent(#[from] Elapsed),
    /// It owes answers, and sends nothing.
    #[error("the store is unresponsive with requests pending")]
    Mute,
    /// It refuses, or the connection broke.
    #[error("{}", explain(.0))]
    Refused(#[from] Status),
    #[error("closed by the store")]
    Closed,
    /// A detour to it has begun or ended.
    #[error("the route to the store changed")]
    Rerouted,
}

impl StoreStreamError {
    /// The highest id of a request that the store may have begun.
    pub(super) fn last_begun_id(&self) -> u64 {
        let Self::Refused(status) = self else { return u64::MAX };
        status.metadata().get(LAST_REQUEST_KEY).and_then(|id| id.to_str().ok()?.parse().ok()).unwrap_or(u64::MAX)
    }
}

/// The status with which a stopping store ends a request stream. Like HTTP/2's GOAWAY, it promises that no request with a higher id
/// was or will be begun.
pub fn drained(last_begun_id: u64) -> Status {
    let mut status = Status::unavailable("the store is shutting down");
    status.metadata_mut().insert(LAST_REQUEST_KEY, last_begun_id.into());
    status
}

/// Waits for the store's first answer, which opens a stream.
///
/// # Errors
/// If it refuses, or does not answer in time.
pub async fn opened<T>(answer: impl Future<Output = Result<Response<T>, Status>>) -> Result<T, StoreStreamError> {
    Ok(timeout(plus_round_trips(OPEN_TIMEOUT), answer).await??.into_inner())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn it_says_why_there_is_none() {
        let silent = opened(std::future::pending::<Result<Response<()>, Status>>()).await;
        assert!(matches!(silent, Err(StoreStreamError::Silent(_))));
        let refused = opened(std::future::ready(Err::<Response<()>, _>(Status::unimplemented("no")))).await;
        assert!(matches!(refused, Err(StoreStreamError::Refused(status)) if status.message() == "no"));
    }

    #[test]
    fn a_reason_has_no_quotes_because_bundles_hide_what_is_in_them() {
        let broken = Status::from_error(Box::new(std::io::Error::other("broken pipe")));
        assert_eq!(StoreStreamError::from(broken).to_string(), "broken pipe");
    }
}
