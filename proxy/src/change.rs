//! The checks that every change by a client passes before it is sent, in [`ProxyContext::may_change`]:
//!
//! 1. No alarm forbids the change, and the cluster is not closed.
//! 2. None of its puts is under a prefix that has exceeded its quota.
//! 3. Every watch that was requested before the change knows where it starts (rule F6).
//! 4. The audit record lists the change.
//!
//! A handler authorises its caller first. Restores do not pass these checks, because they fill a closed cluster.

use braid_proto::etcd::etcdserverpb::{DeleteRangeRequest, PutRequest, TxnRequest, TxnResponse};
use braid_store_client::deadline::Timeouts;
use braid_store_client::read_revision::placement_unavailable;
use braid_store_core::eval::EvalRequest;
use tokio::sync::watch;
use tonic::Status;

use crate::audit::{self, AuditContext, AuditedTxn};
use crate::context::{ProxyContext, alarms};

/// A request that changes keys, leases or their history.
#[derive(Clone, Copy)]
pub enum ClientChange<'a> {
    Put(&'a PutRequest),
    DeleteRange(&'a DeleteRangeRequest),
    Txn(&'a TxnRequest),
    /// A transaction of a lock or an election. Its call may run several, so each has its own audit record.
    RecipeTxn(&'a TxnRequest, &'a AuditContext),
    LeaseGrant,
    LeaseRevoke,
    Compaction,
}

/// Allows a change to be sent. Keep the permit until the change has ended.
#[must_use = "the list of alarms waits for a change only while this is kept"]
pub struct ChangePermit {
    _listens: watch::Receiver<()>,
    /// The audit record of a [`ClientChange::RecipeTxn`].
    recipe_record: Option<AuditedTxn>,
}

impl ProxyContext {
    /// Runs the checks of this module, in their order.
    ///
    /// # Errors
    /// The same as etcd's, or placement has not responded since this process started.
    pub async fn may_change(&self, change: ClientChange<'_>, timeouts: Timeouts) -> Result<ChangePermit, Status> {
        if self.heartbeater.status().closure.is_some() {
            // Another server may have opened the cluster since this one's last heartbeat, and has told its client so.
            Box::pin(self.heartbeater.fresh_or_last_status()).await;
        }
        // Subscribes before it looks at the alarms. Otherwise an alarm could miss this change.
        let listens = self.changing.subscribe();
        {
            let mut status = self.heartbeater.status();
            if !status.has_response() {
                // Alarms outlive processes, and this one has just started.
                let heard = Box::pin(self.heartbeater.wait_for_status(timeouts.leader_deadline())).await;
                status = heard.map_err(|why| placement_unavailable(why, timeouts))?;
            }
            alarms::forbid(&status, || change.needs_space())?;
        }
        match change {
            ClientChange::Put(put) => self.heartbeater.with_blocked(|blocked| blocked.check_put(&put.key))?,
            ClientChange::Txn(txn) | ClientChange::RecipeTxn(txn, _) => {
                self.heartbeater.with_blocked(|blocked| blocked.check_txn(txn))?;
            }
            ClientChange::DeleteRange(_)
            | ClientChange::LeaseGrant
            | ClientChange::LeaseRevoke
            | ClientChange::Compaction => {}
        }
        if change.can_cause_events() {
            self.watch_starts.wait_for_bounds().await;
        }
        Ok(ChangePermit { _listens: listens, recipe_record: change.audit() })
    }
}

impl ChangePermit {
    /// Ends a [`ClientChange::RecipeTxn`] and its audit record. `rejection` is the call's error if the compares fail.
    pub fn end_recipe_txn(self, result: &Result<TxnResponse, Status>, rejection: Option<&str>) {
        if let Some(record) = self.recipe_record {
            record.end(result, rejection);
        }
    }
}

impl ClientChange<'_> {
    fn needs_space(self) -> bool {
        match self {
            Self::Put(_) | Self::LeaseGrant => true,
            Self::Txn(txn) | Self::RecipeTxn(txn, _) => EvalRequest::Txn(txn.clone()).has_puts(),
            Self::DeleteRange(_) | Self::LeaseRevoke | Self::Compaction => false,
        }
    }

    fn can_cause_events(self) -> bool {
        !matches!(self, Self::LeaseGrant | Self::Compaction)
    }

    /// Lists the change in the call's audit record, or returns a record of its own. An attempt replaces the keys of the one before.
    fn audit(self) -> Option<AuditedTxn> {
        let list_key = |operation: &'static str, key: &[u8], range_end: &[u8]| {
            audit::write(|record| {
                record.clear_keys();
                record.key(operation, key, range_end);
            });
        };
        match self {
            Self::Put(put) => list_key("put", &put.key, b""),
            Self::DeleteRange(delete) => list_key("delete", &delete.key, &delete.range_end),
            Self::Txn(txn) => audit::write(|record| audit::describe_txn(record, txn, None)),
            Self::RecipeTxn(txn, call) => return Some(call.begin_txn(txn)),
            // The handler has named the lease.
            Self::LeaseRevoke => audit::write(|_| {}),
            // A grant has no record, and a compaction has that of a privileged call.
            Self::LeaseGrant | Self::Compaction => {}
        }
        None
    }
}
