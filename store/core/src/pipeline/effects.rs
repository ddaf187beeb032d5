//! The messages between a region's pipeline and its shell: work, effects, and their outcomes.

use braid_proto::id::Term;
use braid_proto::key::KeyRange;
use braid_proto::pb::{self, LeaseRange, LockToken, RegionResponse, TxnId, TxnShare};
use braid_proto::queue_limits::QueueClass;
use bytes::Bytes;

use super::barrier::BarrierId;
use super::leases::LeaseCommand;
use super::two_phase::LastAgentTxn;
use crate::eval::EvalRequest;

/// Identifies a numbering request of a pipeline. Only answers to the newest one count.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct BatchId(pub(super) u64);

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct EntryId(pub(super) u64);

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum EntryOutcome {
    /// Committed and applied here.
    Applied,
    /// It will certainly not happen.
    Dropped,
    /// The outcome cannot be known here.
    Unknown,
}

/// What the shell has to do. `R` answers a request, `W` wakes a reader.
#[derive(Debug)]
pub enum Effect<R, W> {
    /// Request `count` numbers, then call [`super::Pipeline::on_revisions`] or [`super::Pipeline::on_revisions_failed`].
    RequestRevisions {
        /// The id to pass to these.
        batch: BatchId,
        /// How many numbers; 0: only a bound.
        count: u32,
    },
    /// Propose `data` in `term`, then call [`super::Pipeline::on_entry_outcome`]. Proposals must be made in the order of the effects.
    Propose {
        /// The id to pass to it.
        entry: EntryId,
        term: Term,
        /// An encoded [`pb::RegionEntry`].
        data: Bytes,
        /// How many revisions it has. Unless it is applied, they may be holes (rule R3).
        numbers: u64,
    },
    /// Answer `to`, but only if this peer is confirmed in `term`, after this effect was created (rule Q2).
    ConfirmLeader {
        /// The client.
        to: R,
        /// The term to confirm.
        term: Term,
        answer: RegionResponse,
    },
    Reply {
        /// The client.
        to: R,
        answer: RegionResponse,
    },
    /// The wait of this reader has ended.
    Wake { reader: W, woken: WakeReason },
    /// Long work was interrupted. Release the region, so that others get their turn, then call [`super::Pipeline::resume`].
    Resume {
        /// The id to pass to it.
        work: u64,
    },
    /// The barrier that [`super::Pipeline::begin_barrier`] has started is drained: nothing is in flight.
    Drained(BarrierId),
    /// There was a panic while this peer evaluated in `term`. It does not evaluate in this term any more. Give up the leadership.
    Panicked {
        term: Term,
        /// The panic's message.
        why: String,
    },
    /// The transaction has happened at `revision`. Send `share` to its region, again and again until it is done, then call
    /// [`super::Pipeline::on_share_delivered`].
    DeliverShare {
        /// The token of the record.
        token: LockToken,
        txn: TxnId,
        revision: i64,
        /// The region's changes.
        share: TxnShare,
    },
    /// Ask the primary for the outcome of `txn`, then call [`super::Pipeline::on_outcome`].
    CheckTxnStatus {
        /// The lock that waits for the answer.
        token: LockToken,
        txn: TxnId,
        /// Its primary key.
        primary: Bytes,
    },
    /// Work waits for this undecided lock. Ask its primary at short intervals while [`super::Pipeline::needs_polling`].
    PollTxnStatus { token: LockToken, txn: TxnId, primary: Bytes },
    /// Make sure that `range` is in the record of `lease`, if the lease exists, then call [`super::Pipeline::on_lease_registered`].
    RegisterLease {
        /// The id to pass to it.
        question: u64,
        lease: i64,
        /// The range where keys are going to have this lease.
        range: KeyRange,
    },
    /// No key can be attached to `lease` any more. Try to delete its keys, which are in `ranges`, then call
    /// [`super::Pipeline::on_lease_keys_deleted`] or [`super::Pipeline::on_revocation_failed`].
    RevokeLease {
        lease: i64,
        /// The ranges that may have its keys.
        ranges: Vec<LeaseRange>,
    },
}

/// How a reader's wait ended.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum WakeReason {
    /// What it waited for is applied.
    Applied,
    /// What it waited for was cancelled, or a lock or lease has changed. The reader must check again. A cancelled write may have happened
    /// nevertheless, if it was the share of a transaction that is decided elsewhere.
    Retry,
    /// Leadership is lost, or the keys belong to another region now.
    Lost,
}

/// Work for a region's leader.
#[derive(Debug)]
pub enum Command {
    /// A client's request.
    Evaluate(EvalRequest),
    Lock(pb::LockRequest),
    Decide(pb::DecideRequest),
    /// Evaluate and decide a transaction that has locked only the other regions.
    LastAgent(Box<LastAgentTxn>),
    /// Release everything that a transaction has locked here.
    Release(TxnId),
    /// Release this lock, while its transaction continues.
    ReleaseLock(LockToken),
    /// Do this region's share of a transaction that has happened.
    Commit(pb::CommitRequest),
    /// The region's own work: the next step of a decided transaction that holds this lock.
    DeleteRangeStep(LockToken),
    /// The region's own work: release the locks of transactions that are over without a decision.
    CleanUpLocks,
    Lease(LeaseCommand),
    /// Restore transactions of another cluster.
    Restore(pb::RestoreRequest),
    /// Restore keys with their history, as rows. None of them was ever here.
    Load(pb::LoadedRows),
}

impl Command {
    /// See [`QueueClass`].
    pub(super) fn room(&self) -> QueueClass {
        match self {
            Self::Lock(lock) => lock.queue_class(),
            Self::LastAgent(_) => QueueClass::LockOwner,
            Self::Decide(_)
            | Self::Release(_)
            | Self::ReleaseLock(_)
            | Self::Commit(_)
            | Self::DeleteRangeStep(_)
            | Self::CleanUpLocks => QueueClass::NonBlocking,
            // A keep-alive waits for it.
            Self::Lease(LeaseCommand::ClearCheckpoint(_)) => QueueClass::NonBlocking,
            Self::Lease(LeaseCommand::Keys { close: true, .. }) => QueueClass::LockOwner,
            Self::Evaluate(_) | Self::Lease(_) | Self::Restore(_) | Self::Load(_) => QueueClass::Normal,
        }
    }
}

impl From<LeaseCommand> for Command {
    fn from(command: LeaseCommand) -> Self {
        Self::Lease(command)
    }
}

/// The sequencer's answer to a numbering request.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct AssignedRevisions {
    /// The revision before the block. Its numbers are `base + 1 ..= base + count`.
    pub base: i64,
    /// The newest compacted revision; 0 if there is none.
    pub compacted: i64,
}
