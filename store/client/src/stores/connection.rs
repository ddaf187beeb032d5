//! Opens streams to stores in other processes, with errors and pauses between attempts. Used for requests ([`super::remote`]) and watches.

use std::future::Future;
use std::time::Duration;

use braid_proto::elections::reach;
use thiserror::Error;
use tokio::time::{error::Elapsed, timeout};
use tonic::{Response, Status};

/// Time limit for the first answer.
const OPEN_TIMEOUT: Duration = Duration::from_secs(1);
/// The first pause before another attempt to connect. It doubles up to the longest one.
const PAUSE_MIN: Duration = Duration::from_millis(50);
/// The longest pause.
const PAUSE_MAX: Duration = Duration::from_secs(1);

/// Why there is no connection.
#[derive(Debug, Error)]
pub enum Down {
    /// The store's address is unknown.
    #[error("its address is unknown")]
    Unknown,
    /// It cannot be reached.
    #[error("cannot connect: {0}")]
    Connect(#[from] tonic::transport::Error),
    /// It does not answer.
    #[error("no answer in time")]
    Silent(#[from] Elapsed),
    /// It has owed answers for a long time, and sends nothing.
    #[error("it owes answers and is silent")]
    Mute,
    /// It refuses, or the connection broke.
    #[error("{0}")]
    Refused(#[from] Status),
    /// It has closed the stream.
    #[error("the store has closed it")]
    Closed,
    /// A detour to it has begun or ended.
    #[error("the way to it has changed")]
    Rerouted,
}

/// Waits for the store's first answer, which opens a stream.
///
/// # Errors
/// If it refuses, or does not answer in time.
pub async fn opened<T>(answer: impl Future<Output = Result<Response<T>, Status>>) -> Result<T, Down> {
    Ok(timeout(reach(OPEN_TIMEOUT), answer).await??.into_inner())
}

/// Pauses between attempts to reach one store.
#[derive(Clone, Copy, Debug)]
pub struct Pause(Duration);

impl Default for Pause {
    fn default() -> Self {
        Self(PAUSE_MIN)
    }
}

impl Pause {
    /// The pause after a connection that lasted for `stood`. The next pause will be longer.
    pub fn after(&mut self, stood: Duration) -> Duration {
        if stood > PAUSE_MAX {
            *self = Self::default();
        }
        let now = self.0;
        self.0 = (now * 2).min(PAUSE_MAX);
        now
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn pauses_grow_until_a_connection_has_stood_for_a_while() {
        let mut pause = Pause::default();
        let short = Duration::from_millis(1);
        let pauses: Vec<u128> = (0..7).map(|_| pause.after(short).as_millis()).collect();
        assert_eq!(pauses, [50, 100, 200, 400, 800, 1_000, 1_000]);
        assert_eq!(pause.after(Duration::from_secs(2)), PAUSE_MIN);
        assert_eq!(pause.after(short), PAUSE_MIN * 2);
    }

    #[tokio::test]
    async fn it_says_why_there_is_none() {
        let silent = opened(std::future::pending::<Result<Response<()>, Status>>()).await;
        assert!(matches!(silent, Err(Down::Silent(_))));
        let refused = opened(std::future::ready(Err::<Response<()>, _>(Status::unimplemented("no")))).await;
        assert!(matches!(refused, Err(Down::Refused(status)) if status.message() == "no"));
    }
}
