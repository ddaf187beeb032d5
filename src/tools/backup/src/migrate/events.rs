//! All changes of one side, from a watch over all keys.
//!
//! etcd sends the changes of a transaction together and in order, and each of its revisions has some. So everything up to the last revision
//! received is complete. etcd's progress notifications are not used, because some releases send them too early. braid has revisions without
//! changes, and its progress notifications are reliable.
//!
//! A watch that has to catch up gets a thousand revisions in one response, which may be larger than a gigabyte. So it is requested in
//! fragments, and the last transaction of a fragment is held back until it is known to be complete.
//!
//! A task reads ahead while the caller is busy, because etcd cancels a watch that has fallen behind a compaction.

use std::sync::Arc;

use anyhow::anyhow;
use braid_command::client::EndpointSession;
use braid_proto::etcd::etcdserverpb::WatchResponse;
use braid_proto::etcd::mvccpb::{Event, KeyValue, event::EventType};
use braid_proto::pb::{RestoredChange, RestoredTxn};
use prost::Message as _;
use tokio::sync::{Notify, OwnedSemaphorePermit, Semaphore, mpsc};
use tokio::task::JoinSet;
use tonic::Status;

use super::interruption::Interruption;
use crate::calls::{WatchAll, cancelled};

/// Maximum bytes of responses that are read ahead.
const READ_AHEAD_BYTES: usize = 32 << 20;
/// Approximate memory of a decoded response or event, besides its keys and values.
const OVERHEAD_BYTES: usize = 256;

/// A response, and its share of [`READ_AHEAD_BYTES`].
type BufferedResponse = Result<(WatchResponse, OwnedSemaphorePermit), Status>;

/// A watch.
pub struct SideWatch {
    responses: mpsc::UnboundedReceiver<BufferedResponse>,
    wants_progress: Arc<Notify>,
    _reader: JoinSet<()>,
    /// Events of a transaction that may continue in the next fragment.
    held: Vec<Event>,
    after: i64,
    /// Identifies the side in errors, and says what to do if changes were compacted.
    broken: fn(Status) -> Interruption,
    advice: &'static str,
}

/// One response of the watch.
pub struct ChangeBatch {
    /// Whole transactions, in order.
    pub txns: Vec<RestoredTxn>,
    /// A revision that this side has reached. It may be far ahead of it.
    pub newest: i64,
    /// The size of the transactions.
    pub bytes: usize,
    /// Whether everything up to `newest` was sent. Only braid reports this.
    pub is_report: bool,
}

impl SideWatch {
    /// The changes of the old side after `revision`.
    pub async fn of_old(session: &EndpointSession, revision: i64) -> Result<Self, Interruption> {
        let advice =
            "Start again with empty directories for the new cluster and for this migration, and keep it running";
        Self::begin(session, revision + 1, Interruption::Old, advice).await
    }

    /// The changes of the new side from `revision` on. It must not be in the future, because braid does not report the progress of such a
    /// watch.
    pub async fn of_new(session: &EndpointSession, revision: i64) -> Result<Self, Interruption> {
        let advice = "The old side can no longer be kept in sync; to roll back, restore a snapshot of the new side";
        Self::begin(session, revision, Interruption::New, advice).await
    }

    async fn begin(
        session: &EndpointSession,
        start_revision: i64,
        broken: fn(Status) -> Interruption,
        advice: &'static str,
    ) -> Result<Self, Interruption> {
        let stream = WatchAll::start(session, start_revision).await.map_err(broken)?;
        let ((sender, responses), wants_progress) = (mpsc::unbounded_channel(), Arc::default());
        let _reader = JoinSet::from_iter([read_ahead(stream, Arc::clone(&wants_progress), sender)]);
        Ok(Self { responses, wants_progress, _reader, held: Vec::new(), after: start_revision - 1, broken, advice })
    }

    /// Asks the side for its progress.
    pub fn request_progress(&self) {
        self.wants_progress.notify_one();
    }

    /// The revision of the last change that was returned, or the one before the start.
    pub fn revision(&self) -> i64 {
        self.after
    }

    /// The next changes. Cancel-safe.
    pub async fn next(&mut self) -> Result<ChangeBatch, Interruption> {
        let buffered = self.responses.recv().await.unwrap_or_else(|| Err(Status::unavailable("the watch has ended")));
        let (answer, _) = buffered.map_err(self.broken)?;
        // If braid gives a reason, such as a lack of memory or rights, the changes still exist.
        if answer.canceled && answer.compact_revision > 0 && answer.cancel_reason.is_empty() {
            return Err(Interruption::Ended(anyhow!(
                "changes after revision {} are missing, because everything before {} has been compacted. {}",
                self.after,
                answer.compact_revision,
                self.advice
            )));
        }
        if answer.canceled {
            return Err((self.broken)(cancelled(&answer.cancel_reason)));
        }
        let (bytes, is_report) = (answer.encoded_len(), answer.events.is_empty() && !answer.created);
        self.held.extend(answer.events);
        let rest = if answer.fragment { last_begins(&self.held) } else { self.held.len() };
        let rest = self.held.split_off(rest);
        let txns = txns(std::mem::replace(&mut self.held, rest));
        self.after = txns.last().map_or(self.after, |txn| txn.revision);
        let newest = answer.header.map_or(0, |header| header.revision).max(self.after);
        Ok(ChangeBatch { txns, newest, bytes, is_report })
    }
}

async fn read_ahead(
    mut stream: WatchAll,
    wants_progress: Arc<Notify>,
    responses: mpsc::UnboundedSender<BufferedResponse>,
) {
    let room = Arc::new(Semaphore::new(READ_AHEAD_BYTES));
    let failure = loop {
        tokio::select! {
            () = wants_progress.notified() => stream.request_progress(),
            response = stream.next() => match response {
                Ok(response) => {
                    let bytes = response.encoded_len() + OVERHEAD_BYTES * (1 + response.events.len());
                    let share = Arc::clone(&room).acquire_many_owned(bytes.min(READ_AHEAD_BYTES) as u32).await;
                    _ = responses.send(Ok((response, share.expect("the semaphore is never closed"))));
                }
                Err(status) => break status,
            },
        }
    };
    _ = responses.send(Err(failure));
}

/// The position of the first event of the last transaction.
fn last_begins(events: &[Event]) -> usize {
    let revision = |event: &Event| event.kv.as_ref().map_or(0, |kv| kv.mod_revision);
    let last = events.last().map_or(0, revision);
    events.partition_point(|event| revision(event) < last)
}

fn txns(events: Vec<Event>) -> Vec<RestoredTxn> {
    let mut txns = Vec::<RestoredTxn>::new();
    for event in events {
        let deleted = event.r#type() == EventType::Delete;
        let kv = event.kv.unwrap_or_default();
        let revision = kv.mod_revision;
        let kv = if deleted { KeyValue { key: kv.key, ..KeyValue::default() } } else { kv };
        if txns.last().is_none_or(|last| last.revision != revision) {
            txns.push(RestoredTxn { revision, changes: Vec::new() });
        }
        if let Some(txn) = txns.last_mut() {
            let sub = txn.changes.len() as u32;
            txn.changes.push(RestoredChange { kv: Some(kv), sub, deleted });
        }
    }
    txns
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn events_become_the_transactions_that_they_were() {
        let event = |kind: EventType, key: &'static str, mod_revision| Event {
            r#type: kind.into(),
            kv: Some(KeyValue { key: key.into(), mod_revision, version: 1, ..KeyValue::default() }),
            ..Event::default()
        };
        let told = [
            event(EventType::Put, "a", 5),
            event(EventType::Delete, "b", 5),
            event(EventType::Put, "b", 6),
            event(EventType::Put, "a", 9),
        ];
        assert_eq!([2, 3, 4].map(|count| last_begins(&told[..count])), [0, 2, 3]);
        assert_eq!(last_begins(&[]), 0);
        let changes = |txn: RestoredTxn| txn.changes.into_iter().map(|change| (change.sub, change.deleted)).collect();
        let made: Vec<(i64, Vec<_>)> = txns(told.into()).into_iter().map(|txn| (txn.revision, changes(txn))).collect();
        assert_eq!(made, [(5, vec![(0, false), (1, true)]), (6, vec![(0, false)]), (9, vec![(0, false)])]);
    }
}
