//! The keys that clients change during a comparison. They come from a separate watch, so that the comparison does not rely on the
//! replication that it checks.

use std::collections::VecDeque;
use std::time::Duration;

use anyhow::Result;
use braid_command::client::{CommandClient, EndpointSession};
use bytes::Bytes;
use tokio::time::timeout;

use super::events::{ChangeBatch, SideWatch};
use super::interruption::Interruption;

/// Time after which braid is asked again for its progress.
const PROGRESS_TIMEOUT: Duration = Duration::from_millis(200);
/// No more responses are read while this many changes are pending.
const PENDING_MAX: usize = 10_000;

/// The side that clients write to.
#[derive(Clone, Copy, PartialEq, Eq)]
pub enum ActiveSide {
    Old,
    New,
}

#[derive(Debug, thiserror::Error)]
#[error("the changes after revision {0} are no longer complete")]
pub struct MissedChanges(i64);

pub struct ChangedKey {
    pub key: Bytes,
    pub revision: i64,
    /// Of the key and its new value.
    pub bytes: usize,
    /// 1 if the key was created, -1 if it was deleted.
    pub count_delta: i64,
}

pub struct ChangedKeys {
    /// In order of revision. The caller removes what it has compared.
    pub pending: VecDeque<ChangedKey>,
    source: ActiveSide,
    watch: Option<SideWatch>,
    /// All changes up to here were received. Inclusive.
    received: i64,
}

impl ChangedKeys {
    pub fn after(source: ActiveSide, revision: i64) -> Self {
        Self { pending: VecDeque::new(), source, watch: None, received: revision }
    }

    /// The revision up to which all changes were received and removed.
    pub fn done(&self) -> i64 {
        self.pending.front().map_or(self.received, |first| first.revision - 1)
    }

    /// Opens the watch if necessary, and receives the changes up to `revision`, or the next part of them.
    pub async fn receive(&mut self, client: &CommandClient, revision: i64) -> Result<()> {
        let received = client.call_with_retry(async |session| match self.receive_by(&session, revision).await {
            Ok(()) => Ok(Ok(())),
            Err(Interruption::Old(status) | Interruption::New(status)) => Err(status),
            Err(Interruption::Ended(_)) => Ok(Err(MissedChanges(self.received))),
        });
        Ok(received.await??)
    }

    async fn receive_by(&mut self, session: &EndpointSession, revision: i64) -> Result<(), Interruption> {
        let mut watch = match (self.watch.take(), self.source) {
            (Some(watch), _) => watch,
            (None, ActiveSide::Old) => SideWatch::of_old(session, self.received).await?,
            (None, ActiveSide::New) => SideWatch::of_new(session, self.received).await?,
        };
        while self.received < revision && self.pending.len() < PENDING_MAX {
            match timeout(PROGRESS_TIMEOUT, watch.next()).await {
                Ok(batch) => self.add(batch?).map_err(anyhow::Error::from)?,
                Err(_) => watch.request_progress(),
            }
        }
        self.watch = Some(watch);
        Ok(())
    }

    fn add(&mut self, batch: ChangeBatch) -> Result<(), MissedChanges> {
        let known = self.received;
        for txn in batch.txns.into_iter().filter(|txn| txn.revision > known) {
            // Each revision of etcd has a change.
            if self.source == ActiveSide::Old && txn.revision != self.received + 1 {
                return Err(MissedChanges(self.received));
            }
            self.received = txn.revision;
            self.pending.extend(txn.changes.into_iter().map(|change| {
                let kv = change.kv.unwrap_or_default();
                ChangedKey {
                    // A slice would keep the whole response in memory.
                    key: Bytes::copy_from_slice(&kv.key),
                    revision: txn.revision,
                    bytes: kv.key.len() + kv.value.len(),
                    count_delta: if change.deleted { -1 } else { i64::from(kv.version == 1) },
                }
            }));
        }
        if self.source == ActiveSide::New && batch.is_report {
            self.received = self.received.max(batch.newest);
        }
        Ok(())
    }
}

#[cfg(test)]
mod tests {
    use braid_proto::pb::{RestoredChange, RestoredTxn};

    use super::*;

    fn batch(revisions: &[i64]) -> ChangeBatch {
        let txn = |&revision| RestoredTxn { revision, changes: vec![RestoredChange::default()] };
        ChangeBatch { txns: revisions.iter().map(txn).collect(), newest: 20, bytes: 0, is_report: revisions.is_empty() }
    }

    #[test]
    fn only_braid_may_skip_revisions_or_report_progress() {
        for (source, may_skip, done) in [(ActiveSide::Old, false, 6), (ActiveSide::New, true, 20)] {
            let mut changed = ChangedKeys::after(source, 5);
            assert_eq!(changed.add(batch(&[5, 6, 8])).is_ok(), may_skip);
            changed.add(batch(&[])).expect("a report");
            assert_eq!(changed.done(), 5, "nothing was compared yet");
            changed.pending.clear();
            assert_eq!(changed.done(), done);
        }
    }
}
