//! Ranges: inside a transaction, and separate reads at one revision.
//!
//! `braid_proto::range` builds the response, including the order of etcd's steps and their quirks. This module reads the data for it, and
//! applies rule O5 to filters and sort orders that use revisions which are not known yet.

use std::cmp::Ordering;
use std::ops::ControlFlow;

use braid_common::budget::{RunningCharge, kv_bytes};
use braid_proto::error;
use braid_proto::etcd::etcdserverpb::range_request::{SortOrder, SortTarget};
use braid_proto::etcd::etcdserverpb::{RangeRequest, RangeResponse};
use braid_proto::etcd::mvccpb::KeyValue;
use braid_proto::key::KeyRange;
use braid_proto::range::{Fetch, RevisionFilter, TopK, fetch, finish, finish_filtered, has_filters};

use super::run::{EvalState, EvalStop, ON, key_value};
use super::{WaitFor, fail, own_revision};
use crate::buckets::BUCKET_KEYS_MAX;
use crate::placeholder::{PlaceholderSource, compare_unknown, unknown};
use crate::view::{BaseView, Damaged, Visit};

/// Reads `request` in `range` at `revision`. Everything in the range up to that revision must be applied. The caller adds the header. The
/// revision that the request itself names is ignored. If `running_charge` finds no room for the keys, the response is worthless.
///
/// # Errors
/// The data under `base` cannot be read.
pub fn read(
    base: &dyn BaseView,
    request: &RangeRequest,
    range: &KeyRange,
    revision: i64,
    running_charge: Option<&RunningCharge<'_>>,
) -> Result<RangeResponse, Damaged> {
    let (kvs, count) = collect(
        request,
        base,
        range,
        running_charge,
        &mut |part, visit| base.scan_at(part, revision, visit),
        &mut || base.count_at(range, revision),
    )?;
    Ok(finish(request, kvs, count))
}

/// Checks the revision that a range inside a transaction names.
///
/// The state before the transaction is that of the revision before its own number, which is at least `heard`. Only a fresh bound shows
/// whether the named revision is above that, or has been compacted meanwhile.
pub fn check(run: &EvalState<'_>, request: &RangeRequest) -> Result<(), EvalStop> {
    match request.revision {
        0 => Ok(()),
        past if is_compacted_in_txn(past, run.context.compacted) => Err(fail(error::COMPACTED)),
        _ if !run.context.max_seen_is_fresh => Err(EvalStop::Wait(WaitFor::Bound)),
        future if future > run.context.max_seen_revision => {
            // If a compare has seen a write without a number, the named revision may be that write's.
            let unsure = run.depends_on().and_then(|seq| run.view.overlay.newest_without_revision(seq));
            Err(unsure.map_or_else(|| fail(error::FUTURE_REVISION), |seq| EvalStop::Wait(WaitFor::Revision(seq))))
        }
        _ => Ok(()),
    }
}

/// Whether a range inside a transaction is rejected as compacted. Unlike a range by itself, it also is for negative revisions. As in etcd,
/// they are compared with the boundary, which is -1 before the first compaction.
pub fn is_compacted_in_txn(asked: i64, compacted: i64) -> bool {
    asked != 0 && asked < if compacted > 0 { compacted } else { -1 }
}

/// Whether a range inside a transaction can be read apart from it: it covers more than one key, or names a revision.
pub fn is_separable(request: &RangeRequest) -> bool {
    request.revision > 0 || !request.range_end.is_empty()
}

/// Runs a range that has been checked.
pub fn range(run: &mut EvalState<'_>, request: &RangeRequest) -> Result<RangeResponse, EvalStop> {
    let mut response = match request.revision {
        _ if run.context.defers_ranges && is_separable(request) => RangeResponse::default(),
        1.. => read_at_revision(run, request)?,
        _ => read_current(run, request)?,
    };
    run.charge_memory(0)?;
    response.header = Some(run.header());
    Ok(response)
}

/// Reads at an explicit revision: sees nothing of this transaction, and waits for writes in flight at or below the revision.
fn read_at_revision(run: &EvalState<'_>, request: &RangeRequest) -> Result<RangeResponse, EvalStop> {
    let range = KeyRange::user(&request.key, &request.range_end);
    if run.context.records_read_max < usize::MAX && !range.is_single() {
        // Nobody knows in advance how many newer versions have to be skipped.
        return Err(EvalStop::TooLarge);
    }
    if let Some(seq) = run.view.overlay.touches_at(&range, request.revision) {
        return Err(EvalStop::Wait(WaitFor::Applied(seq)));
    }
    let response = read(run.view.base, request, &range, request.revision, run.context.running_charge)?;
    // Compaction may have overtaken the read (rule C2).
    if request.revision < run.view.base.boundary() { Err(fail(error::COMPACTED)) } else { Ok(response) }
}

/// Reads the current state: the state before the transaction, which includes writes in flight, and what the transaction has written so far.
fn read_current(run: &EvalState<'_>, request: &RangeRequest) -> Result<RangeResponse, EvalStop> {
    if request.range_end.is_empty() {
        let (key, found) = run.find(&request.key, None)?;
        let count = i64::from(found.is_some());
        let kvs = found.filter(|_| fetch(request) != Fetch::Nothing).map(|found| key_value(&key, &found.record));
        let response = build_response(run, request, kvs.into_iter().collect(), count)?;
        return run.charge_memory(response.kvs.iter().map(kv_bytes).sum()).map(|()| response);
    }
    let range = KeyRange::user(&request.key, &request.range_end);
    let (kvs, count) = collect(
        request,
        run.view.base,
        &range,
        run.context.running_charge,
        &mut |part, visit| run.scan(part, visit),
        &mut || run.count(&range),
    )?;
    build_response(run, request, kvs, count)
}

/// Visits the records of a part of a range.
type ScanFn<'a, E> = &'a mut dyn FnMut(&KeyRange, Visit<'_>) -> Result<(), E>;

/// Reads the keys that `request` needs, and returns them with the number of keys in its range. Counts separately only if not all keys are
/// read.
fn collect<E>(
    request: &RangeRequest,
    base: &dyn BaseView,
    range: &KeyRange,
    running_charge: Option<&RunningCharge<'_>>,
    scan: ScanFn<'_, E>,
    count: &mut dyn FnMut() -> Result<u64, E>,
) -> Result<(Vec<KeyValue>, i64), E> {
    if request.count_only {
        return Ok((Vec::new(), count()? as i64));
    }
    let before = running_charge.map_or(0, RunningCharge::owed);
    let holds = |bytes| running_charge.is_none_or(|running_charge| running_charge.set(before + bytes));
    // Rows are only read forwards, so the last keys are looked for in ever longer tails.
    if request.limit > 0 && request.sort_target() == SortTarget::Key && request.sort_order() == SortOrder::Descend {
        let mut keys = request.limit as u64 + 1;
        while let Some(tail) = base.tail(range, keys) {
            let (kvs, _) = candidate_keys(request, &tail, scan, &holds)?;
            if kvs.iter().filter(|kv| !is_unknown(kv)).count() as i64 > request.limit {
                return Ok((kvs, count()? as i64));
            }
            keys = keys.max(BUCKET_KEYS_MAX).saturating_mul(4);
        }
    }
    match candidate_keys(request, range, scan, &holds)? {
        (kvs, Some(seen)) => Ok((kvs, seen)),
        (kvs, None) => Ok((kvs, count()? as i64)),
    }
}

/// The keys of `range` that can be in the response, and the number of all its keys if all were read. It ends early if `holds`
/// finds no room for those that it has.
fn candidate_keys<E>(
    request: &RangeRequest,
    range: &KeyRange,
    scan: ScanFn<'_, E>,
    holds: &dyn Fn(usize) -> bool,
) -> Result<(Vec<KeyValue>, Option<i64>), E> {
    let (mut top_k, mut unsure, mut seen, mut flow) = (TopK::new(request), Vec::new(), 0, ON);
    let may_drop = fetch(request) == Fetch::All;
    scan(range, &mut |key, record| {
        seen += 1;
        match key_value(key, record) {
            // Only `build_response` can tell whether it passes, and where it belongs.
            kv if may_drop && is_unknown(&kv) => unsure.push(kv),
            kv => flow = top_k.push(kv),
        }
        if !holds(top_k.bytes()) {
            flow = ControlFlow::Break(());
        }
        flow
    })?;
    let mut kvs = top_k.into_kept();
    if !unsure.is_empty() {
        kvs.append(&mut unsure);
        kvs.sort_by(|a, b| a.key.cmp(&b.key));
    }
    Ok((kvs, flow.is_continue().then_some(seen)))
}

fn is_unknown(kv: &KeyValue) -> bool {
    unknown(kv.mod_revision).is_some() || unknown(kv.create_revision).is_some()
}

/// Builds the response. If some revisions are unknown, first makes sure that filters and sorting do not depend on them.
fn build_response(
    run: &EvalState<'_>,
    request: &RangeRequest,
    mut kvs: Vec<KeyValue>,
    count: i64,
) -> Result<RangeResponse, EvalStop> {
    if !kvs.iter().any(is_unknown) {
        return Ok(finish(request, kvs, count));
    }
    if has_filters(request) {
        let mut kept = Vec::with_capacity(kvs.len());
        let mut all_sure = true;
        for kv in kvs {
            let passes = passes_filters(run, request, &kv)?;
            all_sure &= passes.is_some();
            if passes != Some(false) {
                kept.push(kv);
            }
        }
        if !all_sure {
            return Ok(own_revision::placeholder_response(request, kept, count));
        }
        kvs = kept;
    }
    match request.sort_target() {
        SortTarget::Mod => ensure_sortable(run, kvs.iter().map(|kv| kv.mod_revision))?,
        SortTarget::Create => ensure_sortable(run, kvs.iter().map(|kv| kv.create_revision))?,
        SortTarget::Key | SortTarget::Version | SortTarget::Value => {}
    }
    // `finish` would compare the placeholders with the filters as if they were revisions.
    Ok(finish_filtered(request, kvs, count))
}

/// Whether `kv` passes the filters. `None`: that depends on the item's own number.
fn passes_filters(run: &EvalState<'_>, request: &RangeRequest, kv: &KeyValue) -> Result<Option<bool>, EvalStop> {
    let mut all_sure = true;
    for filter in RevisionFilter::of(request) {
        match compare(run, filter.revision_of(kv), filter.bound)? {
            Some(ordering) if ordering == filter.dropped() => return Ok(Some(false)),
            ordering => all_sure &= ordering.is_some(),
        }
    }
    Ok(all_sure.then_some(true))
}

/// Compares a revision with the bound of a filter. `None`: it is the item's own number, which is requested only after the evaluation, and
/// the result depends on it.
fn compare(run: &EvalState<'_>, revision: i64, bound: i64) -> Result<Option<Ordering>, EvalStop> {
    match unknown(revision) {
        None => Ok(Some(revision.cmp(&bound))),
        Some(PlaceholderSource::InFlight(seq)) => {
            let ordering = compare_unknown(run.view.overlay.floor(seq), bound);
            ordering.map(Some).ok_or(EvalStop::Wait(WaitFor::Revision(seq)))
        }
        Some(PlaceholderSource::Own) => Ok(compare_unknown(run.context.max_seen_revision, bound)),
    }
}

/// Makes sure that placeholders can be sorted as if they were revisions. Their order among each other is right, and the item's own number
/// is the greatest. But all that is known about the number of a write in flight is that it is greater than what this process had heard of
/// before requesting it. If another revision in the list is newer than that, the order depends on the number.
fn ensure_sortable(run: &EvalState<'_>, revisions: impl Iterator<Item = i64> + Clone) -> Result<(), EvalStop> {
    let newest_known = revisions.clone().filter(|revision| unknown(*revision).is_none()).max();
    let unsure = revisions.filter_map(|revision| match unknown(revision) {
        Some(PlaceholderSource::InFlight(seq)) if newest_known > Some(run.view.overlay.floor(seq)) => Some(seq),
        _ => None,
    });
    match unsure.max() {
        Some(seq) => Err(EvalStop::Wait(WaitFor::Revision(seq))),
        None => Ok(()),
    }
}
