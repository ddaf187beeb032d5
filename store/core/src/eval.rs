//! etcd's transaction semantics, exactly: takes a request and a state, and returns changes and a response.
//!
//! 1. All compares are evaluated on the state before the transaction, also those of nested transactions (`compare`).
//! 2. Every operation that is about to run is checked against the same state. If one check fails, the whole request fails.
//!    This includes the leases of puts (`lease_check`).
//! 3. The operations run in order. Each sees what earlier ones of the same transaction have written (`txn`).
//! 4. If nothing changes, the response is that of a read, at the revision before. Otherwise all changes take one revision.
//!
//! Revisions that are not known yet are placeholders ([`crate::placeholder`]), in changes and in responses. [`fill`] and [`fill_changes`]
//! replace them when the numbers have arrived. If the result depends on such a revision, the evaluation does not guess. It returns what to
//! wait for (rule O5), and has no effect.
//!
//! The proxy checks the request itself: empty keys, the number of operations, duplicate keys, sort options. etcd's check for duplicate keys
//! has two gaps, through which one transaction can put and delete the same key. Such operations run in order.

use std::collections::HashSet;
use std::ops::ControlFlow;
use std::sync::atomic::{AtomicUsize, Ordering};

use braid_common::budget::RunningCharge;
use braid_proto::error::EtcdStatus;
use braid_proto::etcd::etcdserverpb::{DeleteRangeRequest, PutRequest, TxnRequest, request_op::Request as Op};
use braid_proto::key::KeyRange;
use braid_proto::pb::{Change, EtcdError, region_response};
use braid_proto::range::ends_early;
use braid_proto::span::txn_accesses;
use braid_world::world;
use prost::Message as _;

use crate::view::{Damaged, OverlayView};

mod compare;
mod delete;
mod fill_revisions;
mod key_count_delta;
mod lease_check;
mod own_revision;
mod put;
mod range;
mod read_budget;
mod run;
#[cfg(test)]
pub(crate) mod tests;
mod txn;

pub use compare::{compare_keys, deciding_keys};
pub use fill_revisions::{fill, fill_changes};
pub use range::{is_compacted_in_txn, is_separable, read};
pub use read_budget::ReadBudget;
pub use run::{ROW_BYTES_MAX, ROWS_BYTES_MAX, key_value, record};

use run::{EvalState, EvalStop};

/// The number of keys that one request may change in one entry of one region. Larger requests use the protocol for transactions over
/// several regions (rule M8), because evaluating and applying them at once would stall the region.
pub const EFFECT_CHANGES_MAX: usize = 16_384;
/// The maximum size of the changes of one request in one entry, in bytes: the largest request, and the overhead of its changes.
pub const EFFECT_BYTES_MAX: usize = braid_proto::validate::REQUEST_BYTES_MAX + (4 << 20);
/// The number of records that one request may read while all others of its region wait. That takes a few milliseconds. Requests that have
/// to read more also use the protocol for several regions, which reads ranges and large compares outside the region's pipeline.
pub const RECORDS_READ_MAX: usize = 4_096;

/// See [`set_batch_limits`].
static KEYS_AT_ONCE: AtomicUsize = AtomicUsize::new(usize::MAX);

/// Lowers the limits on how many keys a region of this process changes and reads at once. Tests set this before they start, to check that
/// requests have the same result whether or not they use the protocol for several regions.
pub fn set_batch_limits(keys: usize) {
    KEYS_AT_ONCE.store(keys, Ordering::Relaxed);
}

/// How many keys one request may change in one entry.
pub fn entry_changes_max() -> usize {
    world::limit(EFFECT_CHANGES_MAX).min(KEYS_AT_ONCE.load(Ordering::Relaxed))
}

/// How many records one request may read while others wait.
pub fn eval_records_max() -> usize {
    world::limit(RECORDS_READ_MAX).min(KEYS_AT_ONCE.load(Ordering::Relaxed))
}

/// A request that may change data.
#[derive(Clone, Debug, PartialEq)]
pub enum EvalRequest {
    Put(PutRequest),
    DeleteRange(DeleteRangeRequest),
    /// A transaction, even if it only reads.
    Txn(TxnRequest),
}

impl EvalRequest {
    /// Whether it contains a put, in either branch. A full store rejects such requests.
    pub fn has_puts(&self) -> bool {
        match self {
            Self::Put(_) => true,
            Self::DeleteRange(_) => false,
            Self::Txn(txn) => txn_puts(txn),
        }
    }

    /// Its size as the client has sent it.
    pub fn encoded_len(&self) -> usize {
        match self {
            Self::Put(put) => put.encoded_len(),
            Self::DeleteRange(delete) => delete.encoded_len(),
            Self::Txn(txn) => txn.encoded_len(),
        }
    }

    /// Whether it may have to count the keys of a range without reading all of them.
    pub fn needs_key_counts(&self) -> bool {
        matches!(self, Self::Txn(txn) if txn_counts(txn))
    }

    /// The ranges that it reads or, if the flag is set, writes. Includes both branches of transactions.
    pub fn accesses(&self) -> Vec<(KeyRange, bool)> {
        match self {
            Self::Put(put) => vec![(KeyRange::user(&put.key, b""), true)],
            Self::DeleteRange(delete) => vec![(KeyRange::user(&delete.key, &delete.range_end), true)],
            Self::Txn(txn) => {
                let mut accesses = Vec::new();
                _ = txn_accesses(txn, &mut |span, writes| {
                    accesses.push((span, writes));
                    ControlFlow::Continue(())
                });
                accesses
            }
        }
    }
}

fn txn_puts(txn: &TxnRequest) -> bool {
    txn.success.iter().chain(&txn.failure).any(|op| match &op.request {
        Some(Op::RequestPut(_)) => true,
        Some(Op::RequestTxn(nested)) => txn_puts(nested),
        Some(Op::RequestRange(_) | Op::RequestDeleteRange(_)) | None => false,
    })
}

fn txn_counts(txn: &TxnRequest) -> bool {
    txn.success.iter().chain(&txn.failure).any(|op| match &op.request {
        Some(Op::RequestRange(range)) => !range.range_end.is_empty() && ends_early(range),
        Some(Op::RequestTxn(nested)) => txn_counts(nested),
        Some(Op::RequestPut(_) | Op::RequestDeleteRange(_)) | None => false,
    })
}

/// What an evaluation knows besides the data.
#[derive(Clone, Copy, Debug)]
pub struct EvalContext<'a> {
    /// The newest revision that this process had heard of before the evaluation. The item's own number is greater.
    pub max_seen_revision: i64,
    /// A bound was requested for this item after it had arrived, and `max_seen_revision` is at least that bound. So a revision above `max_seen_revision` had
    /// certainly not happened when the item arrived.
    pub max_seen_is_fresh: bool,
    /// The newest compacted revision. 0: none.
    pub compacted: i64,
    /// The maximum size of the changes, in bytes. Beyond it the request is too large.
    pub effect_bytes_max: usize,
    /// The maximum number of changes. Beyond it the request is too large.
    pub effect_changes_max: usize,
    /// The maximum number of records that its ranges, compares and deletes may read ([`ReadBudget`]). Beyond it the request is too large.
    pub records_read_max: usize,
    /// The leases that a put may name.
    pub leases: EvalLeases<'a>,
    /// Ranges that can be read [apart](is_separable) from the transaction are only checked, and get a response that contains just a header. The
    /// caller reads them. Nothing that a transaction does depends on them.
    pub defers_ranges: bool,
    /// Pays for the keys that the response returns, and for the values that are replaced. If it finds no room, the request is too large.
    pub running_charge: Option<&'a RunningCharge<'a>>,
}

/// What is known about leases. A put with a lease that is in neither list has to wait.
#[derive(Clone, Copy, Debug, Default)]
pub struct EvalLeases<'a> {
    /// These exist, and are registered for all keys that the request may put. `None`: none.
    pub attached: Option<&'a HashSet<i64>>,
    /// These did not exist at some time after the request had arrived.
    pub missing: &'a [i64],
}

impl Default for EvalContext<'_> {
    fn default() -> Self {
        Self {
            max_seen_revision: 0,
            max_seen_is_fresh: false,
            compacted: 0,
            effect_bytes_max: EFFECT_BYTES_MAX,
            effect_changes_max: EFFECT_CHANGES_MAX,
            records_read_max: usize::MAX,
            leases: EvalLeases::default(),
            defers_ranges: false,
            running_charge: None,
        }
    }
}

/// The result of an evaluation.
///
/// `depends_on` is the newest write in flight that the evaluation has read. The response must not be sent before that write is applied (rule
/// O4).
#[derive(Clone, Debug, PartialEq)]
pub enum EvalOutcome {
    /// It cannot be decided yet. Evaluate the request again, from the start, when this has happened.
    Wait(WaitFor),
    /// Nothing changes, and the response is an error.
    Fail {
        error: EtcdError,
        /// See above.
        depends_on: Option<u64>,
    },
    /// Nothing changes. Takes a bound.
    Read {
        /// The response. Its headers contain [`crate::placeholder::BEFORE`].
        response: region_response::Result,
        /// See above.
        depends_on: Option<u64>,
    },
    /// It would change or read more than [`EvalContext`] allows. Nothing changes.
    TooLarge,
    /// It changes keys. Takes a number.
    Write {
        /// In sub-revision order. `supersedes` and `create_revision` may be placeholders.
        changes: Vec<Change>,
        response: region_response::Result,
        /// See above.
        depends_on: Option<u64>,
    },
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum WaitFor {
    /// The number of this write in flight. Earlier writes get theirs no later.
    Revision(u64),
    /// This write in flight has to be applied.
    Applied(u64),
    /// A bound that is requested from now on. The request names a revision, and only a fresh bound shows whether that is in the future.
    Bound,
    /// Whether this lease exists, and its registration for the keys of the request.
    Lease(i64),
}

/// Evaluates `request`.
///
/// # Errors
/// The data under `view` cannot be read.
pub fn evaluate(
    request: &EvalRequest,
    view: &OverlayView<'_>,
    context: &EvalContext<'_>,
) -> Result<EvalOutcome, Damaged> {
    let mut run = EvalState::new(view, context);
    let result = match request {
        EvalRequest::Put(put) => put::standalone_put(&mut run, put).map(region_response::Result::Put),
        EvalRequest::DeleteRange(delete) => {
            delete::delete(&mut run, delete, None).map(region_response::Result::DeleteRange)
        }
        EvalRequest::Txn(txn) => txn::txn(&mut run, txn).map(region_response::Result::Txn),
    };
    let depends_on = run.depends_on();
    match result {
        Ok(response) if run.changes.is_empty() => Ok(EvalOutcome::Read { response, depends_on }),
        Ok(response) => Ok(EvalOutcome::Write { changes: run.changes, response, depends_on }),
        Err(EvalStop::TooLarge) => Ok(EvalOutcome::TooLarge),
        Err(EvalStop::Wait(wait)) => Ok(EvalOutcome::Wait(wait)),
        Err(EvalStop::Fail(error)) => Ok(EvalOutcome::Fail { error, depends_on }),
        Err(EvalStop::Damaged(damaged)) => Err(damaged),
    }
}

fn fail(error: EtcdStatus) -> EvalStop {
    EvalStop::Fail(error.into())
}
