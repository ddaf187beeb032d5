//! Fills the new side step by step, in one call. Several steps can be in progress. Each is acknowledged once all regions have it.

use std::collections::VecDeque;

use braid_command::client::EndpointSession;
use braid_proto::pb::restoration_client::RestorationClient;
use braid_proto::pb::{RestoreDone, RestorePart, RestoreStep, RestoredTxn};
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;
use tonic::{Status, Streaming};

use super::interruption::Interruption;
pub use crate::calls::one_step;
use crate::restore::parts::PartBuilder;

/// Maximum number of steps in progress.
const AHEAD: usize = 4;

/// A call.
pub struct ImportStream {
    steps: mpsc::Sender<RestoreStep>,
    responses: Streaming<RestoreDone>,
    /// For each unacknowledged step: the revision up to which the data is complete after it.
    in_flight: VecDeque<i64>,
}

impl ImportStream {
    /// Starts in an empty cluster, or continues in one that has already received steps.
    pub async fn begin(session: &EndpointSession, again: bool) -> Result<Self, Status> {
        let (steps, sent) = mpsc::channel(AHEAD + 1);
        _ = steps.send(RestoreStep { part: None, again }).await;
        let mut client = RestorationClient::new(session.channel.clone());
        let responses = client.restore_steps(session.request(ReceiverStream::new(sent))).await?.into_inner();
        let mut filling = Self { steps, responses, in_flight: VecDeque::from([0]) };
        filling.next_response().await?;
        Ok(filling)
    }

    /// Whether steps are in progress.
    pub fn is_busy(&self) -> bool {
        !self.in_flight.is_empty()
    }

    /// Whether another step can start.
    pub fn has_room(&self) -> bool {
        self.in_flight.len() < AHEAD
    }

    /// Starts a step. After it, everything up to `revision` is complete.
    pub async fn begin_step(&mut self, part: RestorePart, revision: i64) {
        self.in_flight.push_back(revision);
        // If the call has ended, its responses say why.
        _ = self.steps.send(RestoreStep { part: Some(part), again: false }).await;
    }

    /// Waits for the oldest step. Returns the revision up to which the data is complete. Cancel-safe.
    pub async fn done(&mut self) -> Result<i64, Interruption> {
        self.next_response().await.map_err(Interruption::New)
    }

    async fn next_response(&mut self) -> Result<i64, Status> {
        let response = self.responses.message().await?;
        response.ok_or_else(|| Status::unavailable("the stream was closed"))?;
        Ok(self.in_flight.pop_front().unwrap_or_default())
    }
}

/// Groups transactions into steps, each with the revision up to which the data is complete after it.
pub fn steps(txns: Vec<RestoredTxn>) -> VecDeque<(RestorePart, i64)> {
    let (mut steps, mut parts, mut newest) = (VecDeque::new(), PartBuilder::default(), 0);
    for RestoredTxn { revision, changes } in txns {
        for change in changes {
            steps.extend(parts.add(revision, change).map(|part| (part, revision - 1)));
        }
        newest = revision;
    }
    steps.extend(parts.rest().map(|part| (part, newest)));
    steps
}

#[cfg(test)]
mod tests {
    use braid_proto::etcd::mvccpb::KeyValue;
    use braid_proto::pb::RestoredChange;

    use super::*;

    #[test]
    fn a_step_reaches_up_to_what_the_next_one_begins_with() {
        let large = RestoredChange {
            kv: Some(KeyValue { value: vec![0; 16 << 20].into(), ..KeyValue::default() }),
            ..RestoredChange::default()
        };
        let small = RestoredChange::default();
        let txn = |revision, changes| RestoredTxn { revision, changes };
        let all =
            vec![txn(3, vec![large.clone()]), txn(7, vec![small.clone(), large, small.clone()]), txn(8, vec![small])];
        let ends: Vec<i64> = steps(all).into_iter().map(|(_, up_to)| up_to).collect();
        assert_eq!(ends, [6, 6, 8]);
        assert!(steps(Vec::new()).is_empty());
    }
}
