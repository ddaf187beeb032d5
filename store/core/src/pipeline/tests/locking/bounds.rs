//! A request waits for a bound, and an older one returns to the queue meanwhile.

use super::*;

/// Request 4 has asked for the returned bound. After that, request 2, which waits for a lock, was put back to be evaluated again.
fn behind_an_older_request() -> (PipelineFixture, BatchId) {
    let mut script = PipelineFixture::leading(10);
    script.locked(1, lock(M, "a", &["a"], true));
    script.submit(2, put("a", "older"));
    script.submit(3, put("a", "its client leaves"));
    let get = RangeRequest { key: "b".into(), revision: 10, ..RangeRequest::default() };
    let get = RequestOp { request: Some(request_op::Request::RequestRange(get)) };
    script.submit(4, EvalRequest::Txn(TxnRequest { success: vec![get], ..TxnRequest::default() }));
    let (bound, _) = script.asked();
    script.pipeline.drop_cancelled(|asker| *asker == 3, |_| false);
    (script, bound)
}

#[test]
fn a_bound_goes_to_the_request_that_asked_for_it() {
    let (mut script, bound) = behind_an_older_request();
    script.numbered(bound, 20);
    let (batch, _) = script.asked();
    script.numbered(batch, 20);
    assert_eq!(script.answers(), ["4 judged txn true @20"]);
}

/// If the other one was the region's own work, such as the end of a lease, it would be lost without notice.
#[test]
fn without_its_bound_only_the_request_that_asked_for_it_is_refused() {
    let (mut script, bound) = behind_an_older_request();
    script.pipeline.on_revisions_failed(bound, "no sequencer", &mut script.effects);
    script.pump();
    assert_eq!(script.answers(), ["4 timed out"]);
    script.work(5, Command::Release(M));
    script.settle();
    script.number(20);
    assert_eq!(script.value("a"), Some(("older".to_owned(), 21)));
}
