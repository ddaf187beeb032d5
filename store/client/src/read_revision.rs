//! The upper bound of a linearizable read: the newest revision at the time of the request, as the sequencer knows it. The leader of a
//! region requests it for reads of that region, and a proxy for everything that concerns several regions.

use braid_placement_client::{ClientError, RevisionClient, RevisionRequestError};
use braid_proto::error::{self, EtcdStatus};
use braid_proto::frozen_text::OUTDATED_AUTH;
use braid_proto::pb::{EtcdError, RefusalCause};
use tokio::sync::oneshot;
use tokio::time::{Instant, timeout_at};
use tonic::{Code, Status};

use crate::RequestContext;
use crate::deadline::Timeouts;
use crate::retry;
use crate::trace::{self, RequestPhase};

/// The error of a request that outdated permissions have authorised (rule A1). The request has had no effect, and its proxy repeats it.
pub fn outdated_auth() -> EtcdError {
    EtcdError {
        code: Code::Aborted.into(),
        message: OUTDATED_AUTH.to_owned(),
        cause: RefusalCause::OutdatedAuth.into(),
    }
}

/// The sequencer's answer to a request for a bound.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ReadBound {
    /// Every revision acknowledged before the request is at or below this one.
    pub revision: i64,
    /// Newest compacted revision; 0: never compacted.
    pub compacted: i64,
}

impl ReadBound {
    /// The revision to read at, for a request that wants `asked` (0 or less: none in particular). Serializable reads ask this too, with
    /// the frontier of their replicas as the bound.
    ///
    /// # Errors
    /// If `asked` has not happened yet, or its history is gone.
    pub fn read_at(self, asked: i64) -> Result<i64, EtcdStatus> {
        match asked {
            ..=0 => Ok(self.revision),
            _ if asked > self.revision => Err(error::FUTURE_REVISION),
            _ if is_compacted(asked, self.compacted) => Err(error::COMPACTED),
            _ => Ok(asked),
        }
    }
}

/// Whether a read that wants `asked` names a revision below `compacted`. That revision itself can still be read.
pub fn is_compacted(asked: i64, compacted: i64) -> bool {
    asked > 0 && asked < compacted
}

/// Sends one request for a bound before this returns, so the bound covers everything that was acknowledged before (rule Q1).
///
/// # Errors
/// If there is no answer.
pub fn request(
    numbers: &RevisionClient,
) -> impl Future<Output = Result<ReadBound, RevisionRequestError>> + Send + use<> {
    let (sender, receiver) = oneshot::channel();
    // The caller may have been cancelled.
    numbers.request(0, Box::new(move |answer| _ = sender.send(answer)));
    async move {
        let block = receiver.await.unwrap_or(Err(RevisionRequestError::Stopped))?;
        Ok(ReadBound { revision: block.base, compacted: block.compacted })
    }
}

/// Gets a bound, and repeats the request while the time limits of `call` allow.
///
/// # Errors
/// If the sequencer does not answer in time, or has newer permissions than those that have authorised the request.
pub async fn take(numbers: &RevisionClient, call: RequestContext) -> Result<ReadBound, Status> {
    let call = call.for_next_step();
    let _wait = trace::wait(RequestPhase::Number);
    let mut attempt = 0;
    loop {
        match try_request(numbers, call.timeouts.leader_deadline()).await {
            Some(_) if call.is_auth_outdated(numbers.auth_version()) => return Err(outdated_auth().into()),
            Some(bound) => return Ok(bound),
            None if call.timeouts.is_leader_overdue() => return Err(no_leader(call.timeouts).into()),
            None => {
                let pause = tokio::time::sleep(retry::pause(attempt + 2));
                _ = timeout_at(call.timeouts.leader_deadline(), pause).await;
                attempt += 1;
            }
        }
    }
}

/// The error for a request that found no leader before its deadline.
pub fn no_leader(timeouts: Timeouts) -> EtcdStatus {
    if timeouts.require_leader || timeouts.leader_by.is_some() { error::NO_LEADER } else { error::TIMEOUT }
}

/// The error if placement has not responded.
pub fn placement_unavailable(error: ClientError, timeouts: Timeouts) -> Status {
    match error {
        ClientError::Refused(status) => status,
        ClientError::Unreachable { .. } => no_leader(timeouts).into(),
    }
}

/// The error for a change that placement has not confirmed. "No leader" would tell the client that nothing has happened, so it is only for
/// changes that no member has taken.
pub fn unconfirmed(why: &ClientError, timeouts: Timeouts) -> EtcdStatus {
    match why {
        ClientError::Unreachable { .. } => no_leader(timeouts),
        ClientError::Refused(_) => error::TIMEOUT,
    }
}

async fn try_request(numbers: &RevisionClient, deadline: Instant) -> Option<ReadBound> {
    match timeout_at(deadline, request(numbers)).await {
        Ok(Ok(bound)) => Some(bound),
        Ok(Err(why)) => {
            tracing::debug!(%why, "no bound");
            None
        }
        Err(_) => None,
    }
}

#[cfg(test)]
mod tests {
    use std::time::Duration;

    use super::*;

    #[tokio::test]
    async fn a_change_that_may_have_happened_is_not_said_to_have_found_no_leader() {
        let cut_off = Timeouts::within(Duration::from_secs(7)).when_partitioned();
        let unknown = ClientError::Refused(Status::deadline_exceeded("no answer in time"));
        assert_eq!(unconfirmed(&unknown, cut_off), error::TIMEOUT);
        let nobody = ClientError::Unreachable { endpoints: String::new(), last: String::new() };
        assert_eq!(unconfirmed(&nobody, cut_off), error::NO_LEADER);
    }

    #[test]
    fn explicit_revisions_are_judged_against_the_bound() {
        let bound = ReadBound { revision: 50, compacted: 20 };
        assert_eq!(bound.read_at(0), Ok(50));
        assert_eq!(bound.read_at(-3), Ok(50));
        assert_eq!(bound.read_at(50), Ok(50));
        assert_eq!(bound.read_at(51), Err(error::FUTURE_REVISION));
        assert_eq!(bound.read_at(20), Ok(20));
        assert_eq!(bound.read_at(19), Err(error::COMPACTED));
        assert_eq!(ReadBound { revision: 50, compacted: 0 }.read_at(1), Ok(1));
    }
}
