//! Transactions that only read, at one revision.

use braid_proto::etcd::etcdserverpb::{RequestOp, TxnRequest, request_op, response_op};
use braid_proto::pb::region_response;
use braid_store_core::eval::EvalRequest;

use super::*;

/// The responses to the ranges of one transaction.
fn read(
    data: &RegionData,
    ranges: &[RangeRequest],
    revision: i64,
) -> Vec<braid_proto::etcd::etcdserverpb::RangeResponse> {
    let op = |range: &RangeRequest| RequestOp { request: Some(request_op::Request::RequestRange(range.clone())) };
    let txn = EvalRequest::Txn(TxnRequest { success: ranges.iter().map(op).collect(), ..TxnRequest::default() });
    let Ok(region_response::Result::Txn(response)) =
        data.read_view(&|| true).txn(&txn, revision, 0, &DeletedRanges::default(), ALL)
    else {
        panic!("{txn:?}")
    };
    assert_eq!(response.header.expect("a header").revision, revision);
    let answers = response.responses.into_iter().map(|done| match done.response {
        Some(response_op::Response::ResponseRange(range)) => range,
        other => panic!("{other:?}"),
    });
    answers.collect()
}

#[test]
fn the_ranges_of_a_transaction_see_what_plain_ones_see() {
    let dir = tempfile::tempdir().expect("a temporary folder");
    let data = RegionData::open(open(&dir), &region(), Arc::default());
    let (mut random, mut history) = (TestRng(77), HistoryModel { revision: 1, ..HistoryModel::default() });
    for round in 0..300 {
        data.apply(&[history.txn(&mut random, 60)], &[], &[], WriteBatch::default()).expect("applied");
        let now = (history.revision - random.below(3) as i64).max(1);
        let ranges: Vec<RangeRequest> = (0..1 + random.below(3))
            .map(|_| RangeRequest {
                key: format!("k{:03}", random.below(60)).into(),
                range_end: if random.below(4) == 0 { Bytes::new() } else { "l".into() },
                limit: random.below(5) as i64,
                revision: if random.below(3) == 0 { 1 + random.below(now as u64) as i64 } else { 0 },
                count_only: random.below(5) == 0,
                keys_only: random.below(5) == 0,
                min_mod_revision: if random.below(5) == 0 { now - 9 } else { 0 },
                ..RangeRequest::default()
            })
            .collect();
        for (range, mut response) in ranges.iter().zip(read(&data, &ranges, now)) {
            response.header = None;
            let at = if range.revision > 0 { range.revision } else { now };
            let span = KeyRange::user(&range.key, &range.range_end);
            assert_eq!(
                Ok(response),
                data.read_view(&|| true).range(range, &span, at, &[], ALL),
                "round {round}: {range:?} @{now}"
            );
        }
    }
}

#[test]
fn the_first_count_makes_the_others_cheap() {
    let dir = tempfile::tempdir().expect("a temporary folder");
    let data = RegionData::open(open(&dir), &region(), Arc::default());
    let mut history = HistoryModel { revision: 1, ..HistoryModel::default() };
    for _ in 0..50 {
        data.apply(&[history.txn(&mut TestRng(history.revision as u64), 60)], &[], &[], WriteBatch::default())
            .expect("applied");
    }
    let all = RangeRequest { key: "k".into(), range_end: "l".into(), limit: 1_000, ..RangeRequest::default() };
    let live = read(&data, std::slice::from_ref(&all), history.revision)[0].count;
    assert!(live > 1 && !data.is_counted(), "a read of everything needs no counts");
    let first = RangeRequest { limit: 1, ..all };
    let response = &read(&data, &[first], history.revision)[0];
    assert_eq!((response.count, response.more, data.is_counted()), (live, true, true));
}
