//! Carries out a revocation over several regions: all keys of a lease are deleted at one revision. Only the keys in a lost region are
//! deleted later, when that region responds again.
//!
//! ```text
//!   ┌─► 1. close   every region, all at once: it attaches nothing more, and lists the keys ── none ──────► done
//!   │   2. lock    the keys, or if there are many, everything from the first to the last
//!   │   3. decide  if the lease is still being revoked, delete what has it under the locks ──────────────► done
//!   └────── anything has moved or is in the way, or the outcome of 3 is not known
//! ```
//!
//! Regions list their keys in pages, and time limits count from the last answer. So they do not depend on the number of keys or regions.
//!
//! A region that does not respond in step 1 is skipped after five seconds. The revocation continues without it, and then fails. Otherwise
//! the lock of a dead client would not be passed on because of a region that has nothing to do with it. The lease remains until all of its
//! keys are gone, and meanwhile no region can register it.
//!
//! The leader of the record's region marks the lease's record before these steps, and removes the record afterwards. That leader also
//! repeats the steps until they succeed. Every step can be repeated: from step 1 on, the set of keys only shrinks, and deleted keys are not
//! found again. If the future is dropped, its locks are released, unless the primary already has the decision.
//!
//! A key is deleted only if it still has the lease when it is locked: between steps 1 and 2 others may have overwritten or deleted it. If
//! no key is certainly left then, the regions are asked again: a decision that deletes nothing would leave a hole (rule R3), and the
//! revision in the answer must not be older than those of the other writes.
//!
//! A lease's id may be granted again as soon as the lease is gone. So only a decision deletes keys, even in a single region: it names its
//! locks, and a late copy finds them gone (rule L5).

use std::pin::pin;
use std::sync::Arc;
use std::time::Duration;

use braid_proto::error;
use braid_proto::etcd::etcdserverpb::DeleteRangeRequest;
use braid_proto::id::RegionId;
use braid_proto::key::{KeyRange, prefix_end, strip_user, user_key};
use braid_proto::pb::{
    AttachedKeysRequest, AttachedKeysResponse, Change, ListedKeys, LockRange, LockRead, RangeDelete, RefusalCause,
    TxnShare, region_request, region_response,
};
use braid_proto::service::BoxFuture;
use braid_store_client::RegionClient;
use braid_store_client::RequestContext;
use braid_store_client::deadline::lost_after;
use braid_store_client::locks::{AcquireLocksError, DecideError, GrantedLock, LockHints, RegionLockSpec, TxnLocks};
use braid_store_client::lost_region;
use braid_store_client::regions::{CallError, RegionCall};
use braid_store_client::retry;
use braid_store_client::route_table::Route;
use braid_store_core::pipeline::lease_keys_per_entry;
use braid_world::{sabotage, world};
use bytes::Bytes;
use futures::stream::{self, StreamExt};
use parking_lot::Mutex;
use thiserror::Error;
use tokio::sync::Semaphore;
use tokio::time::{Instant, sleep, timeout, timeout_at};
use tonic::Status;

/// Up to this many keys of one region are locked one by one, so that other requests can use the keys between them.
pub const LISTED_KEYS_MAX: usize = 4_096;
/// Up to this many keys of all regions together are locked one by one. What is read under the locks stays in memory until the decision.
const LISTED_KEYS_SUM_MAX: usize = 16_384;
/// The maximum size of the keys that are locked one by one, over all regions. Those keys are sent with the locks and stored with them.
const LISTED_BYTES_MAX: usize = 4 << 20;
/// The bounds of a locked range are cut to this length. They are copied into every message and log entry about the lock.
const BOUND_BYTES_MAX: usize = 4 << 10;
/// The number of regions that are asked to close a lease at the same time.
const CLOSED_AT_ONCE: usize = 64;
/// A revocation of more keys than this is large.
const SMALL_KEYS_MAX: i64 = 32;
/// The maximum number of a store's large revocations that lock keys at the same time. Each writes its keys to the log several times.
/// Without a limit, other writes would queue behind hundreds of them when the leases of Kubernetes' events expire together.
pub const LARGE_MAX: usize = 4;
/// After this time, a large revocation continues without its turn, because those that have the turns may be waiting for a lock in a lost
/// region.
const TURN_MAX: Duration = Duration::from_secs(2);

/// The revocation was not completed in time, or a region gave a wrong answer or none. Nothing is forgotten: the next attempt finds what is
/// left.
#[derive(Debug, Error)]
#[error("lease {lease:x} is not revoked after {attempts} attempts: {why}")]
pub struct RevokeIncomplete {
    pub lease: i64,
    pub attempts: u32,
    /// Why the last attempt failed.
    pub why: Status,
}

/// Finds out whether the lease's record is marked as revoking at this moment. Returns false if that is not certain.
pub type IsRevoking<'a> = &'a (dyn Fn() -> BoxFuture<bool> + Sync);

enum RevokeAttemptError {
    /// The revocation starts again. Contains the reason for the metric, and the error for the caller if no time is left.
    Retry(&'static str, Status),
    /// The locks were not granted, for example because a large delete has them.
    NotLocked(Status),
    /// A region does not respond.
    Lost(Status),
    /// The lease has more keys than can be listed, so the revocation starts again with ranges.
    TooLarge,
    /// Another attempt would fail in the same way.
    Fatal(Status),
}

struct Revocation<'a> {
    cluster: &'a Arc<RegionClient>,
    hints: &'a LockHints,
    large: &'a Semaphore,
    lease: i64,
    ranges: &'a [KeyRange],
    is_revoking: IsRevoking<'a>,
    /// The timeouts from when the revocation had just `begun`. See [`Self::timeouts`].
    call: RequestContext,
    begun: Instant,
    /// When the revocation last made progress.
    progressed: Mutex<Instant>,
}

/// A region's part of the ranges.
#[derive(Clone, PartialEq)]
struct RegionRanges {
    region: RegionId,
    /// The region's ranges, in key order. There is at least one.
    ranges: Vec<KeyRange>,
}

/// The answer of a region that has closed the lease.
struct ClosedRegion {
    piece: RegionRanges,
    keys: AttachedKeysResponse,
}

/// The answers of all regions.
struct CloseResponses {
    closed: Vec<ClosedRegion>,
    /// Why a region did not answer, if one did not.
    lost: Option<Status>,
}

/// Deletes all keys of `lease` at one revision. The keys are in `ranges`, which are in order, do not overlap, and are not empty. Returns a
/// revision at which no key is left: the one at which the keys were deleted, if that is known, or 0 if there are no ranges and no region
/// was asked. `hints` is what this store has heard so far, `large` has the store's [`LARGE_MAX`] turns, and `call` apply to each step.
pub async fn delete_lease_keys(
    cluster: &Arc<RegionClient>,
    hints: &LockHints,
    large: &Semaphore,
    lease: i64,
    ranges: &[KeyRange],
    is_revoking: IsRevoking<'_>,
    call: RequestContext,
) -> Result<i64, RevokeIncomplete> {
    let begun = Instant::now();
    let revocation =
        Revocation { cluster, hints, large, lease, ranges, is_revoking, call, begun, progressed: Mutex::new(begun) };
    let not_done = |attempts, why| RevokeIncomplete { lease, attempts, why };
    let (mut attempts, mut wide, mut long_lists) = (0, false, Vec::new());
    loop {
        let was_wide = wide;
        let (reason, why) = match revocation.attempt(wide, &mut long_lists).await {
            Ok(revision) => return Ok(revision),
            Err(RevokeAttemptError::Retry(reason, why)) => (reason, why),
            Err(RevokeAttemptError::NotLocked(why)) => ("not_locked", why),
            Err(RevokeAttemptError::Lost(why)) => ("lost", why),
            Err(RevokeAttemptError::TooLarge) if !wide => {
                wide = true;
                ("too_large", Status::resource_exhausted("braid: the lease has too many keys to list"))
            }
            Err(RevokeAttemptError::TooLarge) => {
                let why = Status::resource_exhausted("braid: a region does not accept a range with the lease's keys");
                return Err(not_done(attempts + 1, why));
            }
            Err(RevokeAttemptError::Fatal(why)) => return Err(not_done(attempts + 1, why)),
        };
        metrics::counter!("braid_store_lease_revocation_retries_total", "reason" => reason).increment(1);
        tracing::debug!(lease, attempts, reason, %why, "retrying a lease revocation");
        let pause = retry::pause(attempts);
        attempts += 1;
        // A later call would have to find these out again, and might never get further.
        let has_learned = wide != was_wide || !long_lists.is_empty();
        // A wipe may take hours, and other leases need this one's turn.
        let is_behind_wipe = RefusalCause::of(&why) == RefusalCause::LargeDelete && begun.elapsed() >= TURN_MAX;
        if ((call.timeouts.is_over() || is_behind_wipe) && !has_learned) || lost_region::is_lost_region(&why) {
            return Err(not_done(attempts, why));
        }
        sleep(pause).await;
    }
}

impl Revocation<'_> {
    /// Starts the time limits again.
    fn note_progress(&self) {
        *self.progressed.lock() = Instant::now();
    }

    /// The timeouts for the next step.
    fn call(&self) -> RequestContext {
        self.call.with_deadline(self.call.deadline() + (*self.progressed.lock() - self.begun))
    }

    /// Makes one attempt to delete the keys. With `wide`, no keys are listed. An attempt that only fails to get its locks leaves its
    /// `long_lists` for the next attempt.
    async fn attempt(&self, wide: bool, long_lists: &mut Vec<ClosedRegion>) -> Result<i64, RevokeAttemptError> {
        self.note_progress();
        let CloseResponses { closed, lost } = self.close(&std::mem::take(long_lists)).await?;
        if lost.is_some() {
            metrics::counter!("braid_store_lease_partial_revocations_total").increment(1);
        }
        let deleted = match closed.iter().map(|closed| closed.keys.count).sum::<i64>() > SMALL_KEYS_MAX {
            true => Box::pin(self.delete_in_turn(&closed, wide)).await,
            false => self.delete(&closed, wide).await,
        };
        if matches!(deleted, Err(RevokeAttemptError::NotLocked(_) | RevokeAttemptError::Retry("conflict", _))) {
            long_lists.extend(closed.into_iter().filter(|closed| closed.keys.count > LISTED_KEYS_MAX as i64));
        }
        let revision = deleted?;
        lost.map_or(Ok(revision), |why| Err(RevokeAttemptError::Lost(why)))
    }

    /// Deletes the keys of a large revocation. The wait for a turn does not count against its timeouts, or no revocation in a long queue
    /// would have time left.
    async fn delete_in_turn(&self, closed: &[ClosedRegion], wide: bool) -> Result<i64, RevokeAttemptError> {
        let turn = self.large.acquire().await;
        self.note_progress();
        let mut deleting = pin!(self.delete(closed, wide));
        if let Ok(deleted) = timeout(TURN_MAX, &mut deleting).await {
            return deleted;
        }
        drop(turn);
        deleting.await
    }

    /// Deletes the keys in the regions that have closed the lease.
    async fn delete(&self, closed: &[ClosedRegion], wide: bool) -> Result<i64, RevokeAttemptError> {
        let parts = parts(closed, wide);
        if parts.is_empty() {
            return Ok(closed.iter().map(|closed| closed.keys.revision).max().unwrap_or_default());
        }
        let (locks, taken) =
            TxnLocks::take(self.cluster, self.hints, &parts, self.call().reporting_large_deletes()).await?;
        self.note_progress();
        let shares = match shares(self.lease, &parts, &taken) {
            Ok(shares) => shares,
            Err(why) => {
                locks.release(self.call()).await;
                return Err(RevokeAttemptError::Fatal(why));
            }
        };
        let mut read = taken.iter().flat_map(|lock| &lock.data).flat_map(|data| &data.kvs);
        if !read.any(|kv| kv.lease == self.lease) && !self.has_keys_within(&parts).await {
            locks.release(self.call()).await;
            return Err(RevokeAttemptError::Retry("nothing_left", error::TIMEOUT.into()));
        }
        // A leader that was replaced may not know it yet. If the next one has ended the lease, these keys may belong to a new one.
        if timeout_at(self.closing_call().deadline(), (self.is_revoking)()).await != Ok(true) {
            locks.release(self.call()).await;
            return Err(RevokeAttemptError::Retry("not_confirmed", error::TIMEOUT.into()));
        }
        Ok(locks.decide(shares, self.call()).await?)
    }

    /// Whether a locked range still has a key of the lease between its ends. The range's region lists the keys again, now that no other
    /// request can change them.
    async fn has_keys_within(&self, parts: &[RegionLockSpec]) -> bool {
        for part in parts.iter().filter(|part| part.reads[0].count_only) {
            let range = KeyRange { start: part.ranges[0].start.clone(), end: part.ranges[0].end.clone() };
            let piece = RegionRanges { region: part.region, ranges: vec![range.clone()] };
            let listed = self.page(&piece, ListedKeys::default(), self.closing_call().under_locks()).await;
            if listed.is_ok_and(|keys| keys.count > 0 && range.contains(&keys.first)) {
                return true;
            }
        }
        false
    }

    /// The timeouts for one page of keys. A region that has not sent its next page by then counts as lost.
    fn closing_call(&self) -> RequestContext {
        let call = self.call();
        call.with_deadline(call.deadline().min(*self.progressed.lock() + lost_after()))
    }

    /// Lets every region close the lease, and collects their answers. What was `listed` before is not listed again.
    async fn close(&self, listed: &[ClosedRegion]) -> Result<CloseResponses, RevokeAttemptError> {
        let mut pieces = Vec::new();
        for range in self.ranges {
            let found = self.cluster.split_by_region(range, self.call()).await;
            pieces.extend(found.map_err(|why| RevokeAttemptError::Retry("no_route", why))?);
        }
        self.note_progress();
        let answers = by_region(pieces).into_iter().map(|piece| self.close_in(piece, listed));
        let mut answers = stream::iter(answers).buffer_unordered(CLOSED_AT_ONCE);
        let mut closing = CloseResponses { closed: Vec::new(), lost: None };
        while let Some(answer) = answers.next().await {
            match answer {
                Ok(closed) => closing.closed.push(closed),
                Err(RevokeAttemptError::Lost(why)) => closing.lost = Some(why),
                Err(failed) => return Err(failed),
            }
        }
        closing.closed.sort_by(|a, b| a.piece.ranges[0].start.cmp(&b.piece.ranges[0].start));
        // Two pieces may have been merged into one region, which then answers twice.
        let filled = closing.closed.iter().map(|closed| &closed.keys).filter(|keys| keys.count > 0);
        match filled.clone().zip(filled.skip(1)).all(|(keys, next)| keys.last < next.first) {
            true => Ok(closing),
            false => Err(RevokeAttemptError::Retry("moved", error::TIMEOUT.into())),
        }
    }

    /// Collects the pages of one region. The keys themselves are kept only while they are few enough to be locked one by one.
    async fn close_in(&self, piece: RegionRanges, listed: &[ClosedRegion]) -> Result<ClosedRegion, RevokeAttemptError> {
        let before = listed.iter().find(|closed| closed.piece == piece);
        let mut keys = before.map(|closed| closed.keys.clone()).unwrap_or_default();
        loop {
            let AttachedKeysResponse { count, first, last, keys: earlier, .. } = keys;
            keys =
                self.page(&piece, ListedKeys { count, first, last, skipped: Vec::new() }, self.closing_call()).await?;
            keys.keys.splice(..0, earlier);
            if keys.count > LISTED_KEYS_MAX as i64 || keys.keys.iter().map(Bytes::len).sum::<usize>() > LISTED_BYTES_MAX
            {
                keys.keys = Vec::new();
            }
            if !keys.more {
                return Ok(ClosedRegion { piece, keys });
            }
        }
    }

    async fn page(
        &self,
        piece: &RegionRanges,
        after: ListedKeys,
        call: RequestContext,
    ) -> Result<AttachedKeysResponse, RevokeAttemptError> {
        let op = region_request::Op::AttachedKeys(AttachedKeysRequest {
            lease: self.lease,
            close: true,
            after: Some(after),
        });
        let within = |region: &KeyRange| piece.ranges.iter().all(|range| region.contains_range(range));
        let anchor = &piece.ranges[0].start;
        let region_call = RegionCall { anchor, within, op: &op };
        sabotage!(L5, {
            let bound = |key: &Bytes| strip_user(key).unwrap_or(Bytes::from_static(&[0]));
            let (key, range_end) = (bound(anchor), bound(&piece.ranges[0].end));
            let op = region_request::Op::DeleteRange(DeleteRangeRequest { key, range_end, prev_kv: false });
            _ = Box::pin(self.cluster.call(RegionCall { anchor, within, op: &op }, call)).await;
        });
        match self.cluster.call(region_call, call).await {
            Ok(region_response::Result::AttachedKeys(keys)) if keys.count <= 0 || bounded(&keys) => {
                self.note_progress();
                Ok(keys)
            }
            Ok(other) => Err(RevokeAttemptError::Fatal(unexpected(other))),
            Err(CallError::Spread | CallError::TooLarge) => {
                Err(RevokeAttemptError::Retry("split", error::TIMEOUT.into()))
            }
            Err(CallError::Failed(why)) if lost_region::is_lost_region(&why) || call.timeouts.is_over() => {
                Err(RevokeAttemptError::Lost(why))
            }
            Err(CallError::Failed(why)) => Err(RevokeAttemptError::Retry("unanswered", why)),
        }
    }
}

impl From<DecideError> for RevokeAttemptError {
    fn from(why: DecideError) -> Self {
        match why {
            DecideError::Over => Self::Retry("over", error::TIMEOUT.into()),
            DecideError::TooLarge => Self::TooLarge,
            DecideError::Answer(answer) => Self::Fatal(unexpected(answer)),
            // If it happens after all, the next attempt finds the keys deleted, or still locked until they are.
            DecideError::Unknown(why) => Self::Retry("unknown", why),
        }
    }
}

impl From<AcquireLocksError> for RevokeAttemptError {
    fn from(why: AcquireLocksError) -> Self {
        match why {
            AcquireLocksError::Again(reason) => Self::Retry(reason, error::TIMEOUT.into()),
            AcquireLocksError::TooLarge => Self::TooLarge,
            AcquireLocksError::Answer(answer) => Self::Fatal(unexpected(answer)),
            AcquireLocksError::Failed(why) => Self::NotLocked(why),
            AcquireLocksError::Unattached(leases) => {
                tracing::error!(?leases, "a region requires leases that the revocation did not list");
                Self::Fatal(Status::internal("braid: a region requires leases that the revocation did not list"))
            }
        }
    }
}

/// Groups pieces, which come in key order, by region, so that each region is asked once.
fn by_region(pieces: Vec<(Arc<Route>, KeyRange)>) -> Vec<RegionRanges> {
    let mut regions: Vec<RegionRanges> = Vec::new();
    for (route, range) in pieces {
        match regions.last_mut().filter(|piece| piece.region == route.region) {
            Some(piece) => piece.ranges.push(range),
            None => regions.push(RegionRanges { region: route.region, ranges: vec![range] }),
        }
    }
    regions
}

/// The locks and reads for each region that has keys of the lease: the keys themselves if there are few, otherwise the range from the first
/// to the last. Such a range is counted, including keys without the lease. The two keys at its ends are read too, because one of them
/// usually shows that some of the lease's keys are left.
fn parts(closed: &[ClosedRegion], wide: bool) -> Vec<RegionLockSpec> {
    let (mut listed, mut bytes) = (0, 0);
    let mut parts = Vec::new();
    for ClosedRegion { piece, keys } in closed.iter().filter(|closed| closed.keys.count > 0) {
        let all_named = i64::try_from(keys.keys.len()) == Ok(keys.count);
        let count = listed + keys.keys.len();
        let size = bytes + keys.keys.iter().map(Bytes::len).sum::<usize>();
        let few = keys.keys.len() <= world::limit(LISTED_KEYS_MAX)
            && count <= LISTED_KEYS_SUM_MAX
            && size <= LISTED_BYTES_MAX;
        let count_only = wide || !all_named || !few;
        let ranges: Vec<KeyRange> = if count_only {
            vec![enclosing(keys, piece)]
        } else {
            (listed, bytes) = (count, size);
            keys.keys.iter().cloned().map(KeyRange::single).collect()
        };
        let read = |range: &KeyRange| LockRead {
            start: range.start.clone(),
            end: range.end.clone(),
            count_only,
            keys_only: true,
            ..LockRead::default()
        };
        let end = |key: &Bytes| LockRead { count_only: false, ..read(&KeyRange::single(key.clone())) };
        let ends =
            [&keys.first, &keys.last].into_iter().filter(|key| count_only && key.len() <= BOUND_BYTES_MAX).map(end);
        let reads = ranges.iter().map(read).chain(ends).collect();
        let lock = |range: KeyRange| LockRange { start: range.start, end: range.end, exclusive: true };
        let ranges = ranges.into_iter().map(lock).collect();
        let (attaches, compares) = (Vec::new(), Vec::new());
        parts.push(RegionLockSpec {
            region: piece.region,
            ranges,
            reads,
            puts: false,
            attaches,
            compares,
            early: false,
            deferrable: false,
        });
    }
    parts
}

/// A range with short bounds that contains all `keys`. The range extends beyond `piece` only if the keys do.
fn enclosing(keys: &AttachedKeysResponse, piece: &RegionRanges) -> KeyRange {
    let after = KeyRange::single(keys.last.clone()).end;
    let start = keys.first.slice(..keys.first.len().min(BOUND_BYTES_MAX));
    let end = keys.last.get(..BOUND_BYTES_MAX).map_or_else(|| after.clone(), prefix_end);
    let own = KeyRange { start: piece.ranges[0].start.clone(), end: piece.ranges[piece.ranges.len() - 1].end.clone() };
    let KeyRange { start, end } = KeyRange { start, end }.intersect(&own);
    KeyRange { start: start.min(keys.first.clone()), end: end.max(after) }
}

/// What is deleted under each lock, numbered in key order. Many keys of one region are deleted a few at a time. Keys in a range that have
/// another lease, or none, leave gaps between the numbers.
fn shares(lease: i64, parts: &[RegionLockSpec], taken: &[GrantedLock]) -> Result<Vec<TxnShare>, Status> {
    let mut next = 0_u32;
    let mut shares = Vec::with_capacity(taken.len());
    for (part, lock) in parts.iter().zip(taken) {
        let mut share = TxnShare { key: lock.key.clone(), token: Some(lock.token), ..TxnShare::default() };
        if part.reads[0].count_only {
            let count = lock.data.first().map_or(0, |data| data.count);
            let wipe = |range: &KeyRange| {
                let KeyRange { start, end } = range.clone();
                RangeDelete { start, end, first_sub: next, lease }
            };
            share.wipes = lock.ranges.iter().filter(|_| count > 0).map(wipe).collect();
            next = u32::try_from(count).ok().and_then(|count| next.checked_add(count)).ok_or_else(too_many)?;
        } else {
            let kvs = lock.data.iter().flat_map(|data| &data.kvs).filter(|kv| kv.lease == lease);
            let many = kvs.clone().count() > lease_keys_per_entry();
            for kv in kvs {
                let (key, supersedes) = (user_key(&kv.key), kv.mod_revision);
                if many {
                    let KeyRange { start, end } = KeyRange::single(key);
                    share.wipes.push(RangeDelete { start, end, first_sub: next, lease: 0 });
                } else {
                    share.changes.push(Change { key, supersedes, delete: true, ..Change::default() });
                    share.subs.push(next);
                }
                next = next.checked_add(1).ok_or_else(too_many)?;
            }
        }
        shares.push(share);
    }
    Ok(shares)
}

/// Whether an answer names its first and last key.
fn bounded(keys: &AttachedKeysResponse) -> bool {
    !keys.first.is_empty() && keys.first <= keys.last
}

fn too_many() -> Status {
    Status::resource_exhausted("braid: the ranges of one lease hold more than 2^32 keys")
}

/// The error for an answer of the wrong type, or for one that is an error itself.
fn unexpected(answer: region_response::Result) -> Status {
    match answer {
        region_response::Result::Error(error) => error.into(),
        other => {
            tracing::error!(?other, "unexpected response type during a lease revocation");
            Status::internal("braid: a region sent a response of the wrong type")
        }
    }
}

#[cfg(test)]
mod tests;
