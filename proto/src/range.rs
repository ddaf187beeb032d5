//! Makes the response to a range request from the keys that were read: filters, sorts and limits them, and combines the responses of
//! several regions. Pure. The store uses it for one region and the proxy for many, so that both agree.
//!
//! The steps are those of etcd, including its quirks:
//!
//! 1. Read the keys in key order: only the first `limit + 1` if the request has no filters and its order is NONE, or ASCEND by KEY;
//!    otherwise all of them ([`fetch`]).
//! 2. Drop the keys that do not pass every [`RevisionFilter`].
//! 3. Sort. Order NONE with a target other than KEY sorts ascending. Because of step 1, NONE with such a target and a limit sorts only the
//!    first `limit + 1` keys.
//! 4. Cut to `limit`. If this removed keys, `more` is set.
//! 5. Drop the values if only keys are wanted. The leases stay, as in etcd 3.6: Vitess recognises a lock by its lease in such a list.
//!
//! A [`TopK`] gets the same result without holding all keys.
//!
//! `count` is the number of keys in the range, regardless of limit and filters.
//!
//! If keys are equal in the sort target, etcd does not define their order. Here it is key order.

use std::cmp::Ordering;

use crate::etcd::etcdserverpb::range_request::{SortOrder, SortTarget};
use crate::etcd::etcdserverpb::{RangeRequest, RangeResponse};
use crate::etcd::mvccpb::KeyValue;

mod filter;
mod top_k;

pub use filter::RevisionFilter;
pub use top_k::TopK;

/// How many keys of a range must be read, in key order.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Fetch {
    /// None: the response is only a count.
    Nothing,
    /// This many of the first ones: one more than the limit, to see whether there are more.
    First(usize),
    All,
}

/// How many keys must be read for `request`.
pub fn fetch(request: &RangeRequest) -> Fetch {
    if request.count_only {
        return Fetch::Nothing;
    }
    let by_key = request.sort_order() == SortOrder::Ascend && request.sort_target() == SortTarget::Key;
    let default_order = request.sort_order() == SortOrder::None || by_key;
    match limit(request) {
        Some(limit) if default_order && !has_filters(request) => Fetch::First(limit.saturating_add(1)),
        _ => Fetch::All,
    }
}

/// Whether the response can be made without reading all keys: it has none, or the first ones that pass. `count` then needs the counts.
pub fn ends_early(request: &RangeRequest) -> bool {
    let in_key_order = request.sort_target() == SortTarget::Key && request.sort_order() != SortOrder::Descend;
    fetch(request) != Fetch::All || in_key_order && limit(request).is_some()
}

/// Whether `request` needs the values, if only to sort by them.
pub fn needs_values(request: &RangeRequest) -> bool {
    !request.count_only && (!request.keys_only || request.sort_target() == SortTarget::Value)
}

pub fn has_filters(request: &RangeRequest) -> bool {
    RevisionFilter::of(request).next().is_some()
}

fn passes(request: &RangeRequest, kv: &KeyValue) -> bool {
    RevisionFilter::of(request).all(|filter| filter.revision_of(kv).cmp(&filter.bound) != filter.dropped())
}

/// Makes the response of one region. `kvs` are the keys that [`fetch`] asked for, in key order; those that do not pass the filters may
/// already be missing. `count` is the number of keys in the range. The caller adds the header.
pub fn finish(request: &RangeRequest, mut kvs: Vec<KeyValue>, count: i64) -> RangeResponse {
    if has_filters(request) {
        kvs.retain(|kv| passes(request, kv));
    }
    finish_filtered(request, kvs, count)
}

/// Like [`finish`], for a caller that has applied the filters.
pub fn finish_filtered(request: &RangeRequest, mut kvs: Vec<KeyValue>, count: i64) -> RangeResponse {
    if request.count_only {
        return RangeResponse { count, ..Default::default() };
    }
    sort(request, &mut kvs);
    let more = cut(request, &mut kvs);
    if request.keys_only {
        kvs.iter_mut().for_each(|kv| kv.value.clear());
    }
    RangeResponse { header: None, kvs, more, count }
}

/// The request to each region of a range, so that [`merge`] can make the response to `request`. It includes filters, order and limit, so
/// that no region sends more than necessary.
pub fn for_each_region(request: &RangeRequest) -> RangeRequest {
    let mut part = request.clone();
    if sorts_the_first_only(request) {
        part.sort_target = SortTarget::Key as i32;
        part.limit = request.limit.saturating_add(1);
    }
    part.keys_only = request.keys_only && !needs_values(request);
    part
}

/// Combines the regions' responses to [`for_each_region`], which come in key order. The caller adds the header.
pub fn merge(request: &RangeRequest, answers: impl IntoIterator<Item = RangeResponse>) -> RangeResponse {
    let mut whole = RangeResponse::default();
    for answer in answers {
        whole.count += answer.count;
        whole.more |= answer.more;
        match whole.kvs.is_empty() {
            true => whole.kvs = answer.kvs,
            false => whole.kvs.extend(answer.kvs),
        }
    }
    if let Fetch::First(first) = fetch(request) {
        whole.kvs.truncate(first);
    }
    sort(request, &mut whole.kvs);
    whole.more |= cut(request, &mut whole.kvs);
    if request.keys_only {
        whole.kvs.iter_mut().for_each(|kv| kv.value.clear());
    }
    whole
}

fn limit(request: &RangeRequest) -> Option<usize> {
    (request.limit > 0).then(|| usize::try_from(request.limit).unwrap_or(usize::MAX))
}

/// Whether this request sorts by something other than the key, but reads only the first keys (step 3).
fn sorts_the_first_only(request: &RangeRequest) -> bool {
    request.sort_target() != SortTarget::Key && matches!(fetch(request), Fetch::First(_))
}

/// Sorts keys that are in key order, or consist of parts that are already in `request`'s order.
fn sort(request: &RangeRequest, kvs: &mut [KeyValue]) {
    let by: fn(&KeyValue, &KeyValue) -> Ordering = match request.sort_target() {
        SortTarget::Key => |a, b| a.key.cmp(&b.key),
        SortTarget::Version => |a, b| a.version.cmp(&b.version),
        SortTarget::Create => |a, b| a.create_revision.cmp(&b.create_revision),
        SortTarget::Mod => |a, b| a.mod_revision.cmp(&b.mod_revision),
        SortTarget::Value => |a, b| a.value.cmp(&b.value),
    };
    match (request.sort_order(), request.sort_target()) {
        (SortOrder::None | SortOrder::Ascend, SortTarget::Key) => {}
        (SortOrder::None | SortOrder::Ascend, _) => kvs.sort_by(by),
        (SortOrder::Descend, _) => kvs.sort_by(|a, b| by(b, a)),
    }
}

/// Cuts to the limit. Returns whether this removed keys.
fn cut(request: &RangeRequest, kvs: &mut Vec<KeyValue>) -> bool {
    match limit(request) {
        Some(limit) if kvs.len() > limit => {
            kvs.truncate(limit);
            true
        }
        _ => false,
    }
}

/// What a key in a response takes besides its name and value: its fields, its allocations, and the room of a list that grows.
pub const KEY_BYTES: usize = 256;

/// The memory that `kv` takes in a response.
pub fn kv_bytes(kv: &KeyValue) -> usize {
    kv.key.len() + kv.value.len() + KEY_BYTES
}

#[cfg(test)]
mod tests;
