//! Which keys a transaction's failed comparison is charged to. etcd's response does not say which compare has failed, so this is derived
//! from the keys that the failure branch has read.

use braid_proto::etcd::etcdserverpb::compare::CompareTarget;
use braid_proto::etcd::etcdserverpb::response_op::Response;
use braid_proto::etcd::etcdserverpb::{Compare, TxnResponse};
use braid_store_core::eval::compare_keys;
use braid_store_core::view::RangeCompare;
use bytes::Bytes;

/// The compares that may have failed: the first one that `response` shows to fail, or else those that it does not show to hold.
///
/// Among the latter, compares of keys that the transaction writes take precedence, because many clients guard all their writes with one key
/// that hardly ever changes. If several remain, the contended key stands out over many transactions.
pub(super) fn suspects<'a>(
    compares: &'a [Compare],
    response: &TxnResponse,
    is_written: impl Fn(&Bytes) -> bool,
) -> Vec<&'a Compare> {
    if let Some(failed) = compares.iter().find(|compare| holds(compare, response) == Some(false)) {
        return vec![failed];
    }
    let open = compares.iter().filter(|compare| holds(compare, response).is_none());
    let (written, guards): (Vec<_>, Vec<_>) = open.partition(|compare| is_written(&compare.key));
    if written.is_empty() { guards } else { written }
}

/// `None` if `response` does not have the compared key.
fn holds(compare: &Compare, response: &TxnResponse) -> Option<bool> {
    // A read after a write of the same branch may show that write.
    let reads = response.responses.iter().map_while(|op| match &op.response {
        Some(Response::ResponseRange(range)) => Some(range),
        _ => None,
    });
    let read = reads.filter_map(|range| range.kvs.first()).find(|kv| kv.key == compare.key)?;
    // A read of keys only has no values.
    let is_shown = compare.range_end.is_empty() && (compare.target() != CompareTarget::Value || !read.value.is_empty());
    is_shown.then(|| matches!(compare_keys(compare, [read.clone()]), RangeCompare::Holds))
}

#[cfg(test)]
mod tests {
    use braid_proto::etcd::etcdserverpb::compare::TargetUnion;
    use braid_proto::etcd::etcdserverpb::{RangeResponse, ResponseOp};
    use braid_proto::etcd::mvccpb::KeyValue;

    use super::*;

    /// A transaction expects revision 5 of `guard`, `a` and `b`, and writes the last two. Its failure branch has `read` these revisions.
    fn charged(read: &[(&'static str, i64)]) -> Vec<Bytes> {
        let compares = ["guard", "a", "b"].map(|key| Compare {
            key: key.into(),
            target: CompareTarget::Mod.into(),
            target_union: Some(TargetUnion::ModRevision(5)),
            ..Compare::default()
        });
        let get = |(key, mod_revision): &(&'static str, i64)| {
            let kvs = vec![KeyValue { key: (*key).into(), mod_revision: *mod_revision, ..KeyValue::default() }];
            ResponseOp { response: Some(Response::ResponseRange(RangeResponse { kvs, ..RangeResponse::default() })) }
        };
        let response = TxnResponse { responses: read.iter().map(get).collect(), ..TxnResponse::default() };
        suspects(&compares, &response, |key| key != "guard").into_iter().map(|compare| compare.key.clone()).collect()
    }

    #[test]
    fn the_failure_branch_shows_which_compare_has_failed() {
        assert_eq!(charged(&[("a", 5), ("b", 7)]), ["b"]);
        assert_eq!(charged(&[("guard", 7)]), ["guard"]);
        assert_eq!(charged(&[("a", 5)]), ["b"]);
        assert_eq!(charged(&[("a", 5), ("b", 5)]), ["guard"]);
        assert_eq!(charged(&[]), ["a", "b"]);
    }
}
