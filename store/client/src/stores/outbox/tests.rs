use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::task::Wake;
use std::time::Duration;

use braid_proto::etcd::etcdserverpb::{
    PutRequest, PutResponse, RequestOp, ResponseOp, TxnRequest, TxnResponse, request_op, response_op,
};
use braid_proto::etcd::mvccpb::KeyValue;
use braid_proto::pb::{
    DecideRequest, KeepLeaseRequest, LastAgent, RegionResponse, RequestFrame, ResponseFrame, region_request,
    region_response,
};
use braid_proto::queue_limits::{QueueClass, RESERVE, RESERVE_PER_REGION};

use super::*;

#[derive(Default)]
struct Wakes(AtomicUsize);

impl Wake for Wakes {
    fn wake(self: Arc<Self>) {
        self.0.fetch_add(1, Ordering::Relaxed);
    }
}

fn request(region_id: u64) -> RegionRequest {
    RegionRequest { region_id, ..Default::default() }
}

fn frame(outbox: &RequestOutbox) -> Option<Vec<TaggedRequest>> {
    match outbox.poll_frame(outbox.ended(), &mut Context::from_waker(Waker::noop())) {
        Poll::Ready(frame) => frame.map(|next| next.requests),
        Poll::Pending => None,
    }
}

fn regions(frame: &[TaggedRequest]) -> Vec<u64> {
    frame.iter().map(|tagged| tagged.request.as_ref().expect("a request").region_id).collect()
}

fn reason(answer: IncomingResponse) -> refusal::Reason {
    match answer {
        IncomingResponse::Whole(RegionResponse { result: Some(region_response::Result::Refusal(refusal)), .. }) => {
            refusal.reason.expect("a reason")
        }
        other => panic!("not a refusal: {other:?}"),
    }
}

#[test]
fn one_frame_carries_all_that_waits_and_answers_find_their_requests() {
    let outbox = RequestOutbox::default();
    outbox.open();
    let mut answers: Vec<_> = (1..=3).map(|region| outbox.push(request(region))).collect();
    let sent = frame(&outbox).expect("three wait");
    assert_eq!(regions(&sent), [1, 2, 3]);
    assert_eq!(frame(&outbox), None);

    let answer = |tagged: &TaggedRequest| {
        let error =
            braid_proto::pb::EtcdError { code: regions(std::slice::from_ref(tagged))[0] as i32, ..Default::default() };
        TaggedResponse {
            id: tagged.id,
            response: Some(RegionResponse { result: Some(region_response::Result::Error(error)), phases: None }),
            ..Default::default()
        }
    };
    outbox.on_responses(sent.iter().rev().map(answer).collect());
    outbox.on_responses(sent.iter().map(answer).collect());
    for (region, answer) in (1..=3).zip(&mut answers) {
        let answer = answer.try_recv().expect("answered");
        let IncomingResponse::Whole(RegionResponse { result: Some(region_response::Result::Error(error)), .. }) =
            answer
        else {
            panic!("{answer:?}")
        };
        assert_eq!(error.code, region);
    }
}

#[test]
fn pieces_are_kept_until_the_last_and_refused_when_nobody_waits() {
    let outbox = RequestOutbox::default();
    let wakes = Arc::new(Wakes::default());
    let waker = Waker::from(Arc::clone(&wakes));
    let mut context = Context::from_waker(&waker);
    outbox.open();
    let (mut wanted, unwanted) = (outbox.push(request(1)), outbox.push(request(2)));
    let sent = frame(&outbox).expect("two wait");
    assert!(outbox.poll_frame(0, &mut context).is_pending());
    let piece = |tagged: &TaggedRequest, piece: &'static str, more| TaggedResponse {
        id: tagged.id,
        piece: piece.into(),
        more,
        ..Default::default()
    };
    outbox.on_responses(vec![piece(&sent[0], "one", true), piece(&sent[1], "one", true)]);
    let Ok(IncomingResponse::Pieces(mut whole)) = wanted.try_recv() else { panic!("it has begun to come") };
    assert!(whole.try_recv().is_err() && wakes.0.load(Ordering::Relaxed) == 0);
    drop(unwanted);
    outbox.on_responses(vec![piece(&sent[1], "two", true), piece(&sent[0], "two", false)]);
    assert_eq!(whole.try_recv(), Ok(Ok(vec!["one".into(), "two".into()])));
    assert_eq!(wakes.0.load(Ordering::Relaxed), 1, "the store is to be told");
    let next = FrameContents { unwanted: vec![sent[1].id], ..FrameContents::default() };
    assert_eq!(outbox.poll_frame(0, &mut context), Poll::Ready(Some(next)));
    outbox.on_responses(vec![piece(&sent[1], "three", false)]);
    assert!(outbox.poll_frame(0, &mut context).is_pending(), "that was the last one anyway");
}

#[test]
fn the_store_hears_once_of_a_caller_that_has_left_and_still_owes_the_answer() {
    let outbox = RequestOutbox::default();
    let wakes = Arc::new(Wakes::default());
    let waker = Waker::from(Arc::clone(&wakes));
    let mut context = Context::from_waker(&waker);
    outbox.open();
    let (_stays, leaves) = (outbox.push(request(1)), outbox.push(request(2)));
    let sent = frame(&outbox).expect("two wait");
    assert!(outbox.poll_frame(0, &mut context).is_pending());
    drop(leaves);
    outbox.find_abandoned();
    assert_eq!(wakes.0.load(Ordering::Relaxed), 1);
    let next = FrameContents { abandoned: vec![sent[1].id], ..FrameContents::default() };
    assert_eq!(outbox.poll_frame(0, &mut context), Poll::Ready(Some(next)));
    outbox.find_abandoned();
    assert!(outbox.poll_frame(0, &mut context).is_pending());
    for (tagged, owes_more) in sent.iter().zip([true, false]) {
        outbox.on_responses(vec![TaggedResponse { id: tagged.id, ..Default::default() }]);
        assert_eq!(outbox.poll_outstanding(&mut context).is_ready(), owes_more);
    }
}

#[test]
fn what_was_not_sent_did_not_happen_and_what_was_sent_is_unknown() {
    let outbox = RequestOutbox::default();
    outbox.open();
    let mut sent = outbox.push(request(1));
    assert!(frame(&outbox).is_some());
    let mut waiting = outbox.push(request(2));
    outbox.close();
    let mut refused = outbox.push(request(3));
    let refusal::Reason::Unknown(unknown) = reason(sent.try_recv().expect("answered")) else { panic!() };
    assert_eq!(unknown.cause(), braid_proto::pb::RefusalCause::ConnectionLost);
    for answer in [&mut waiting, &mut refused] {
        let refusal::Reason::NotLeader(not_leader) = reason(answer.try_recv().expect("answered")) else { panic!() };
        assert_eq!(not_leader.leader, None);
    }
}

#[test]
fn requests_wait_for_the_connection() {
    let outbox = RequestOutbox::default();
    let wakes = Arc::new(Wakes::default());
    let waker = Waker::from(Arc::clone(&wakes));
    let mut context = Context::from_waker(&waker);
    assert!(outbox.poll_waiting(&mut context).is_pending());
    let _answer = outbox.push(request(1));
    assert_eq!(wakes.0.load(Ordering::Relaxed), 1);
    assert!(outbox.poll_waiting(&mut context).is_ready());
    assert!(outbox.poll_frame(0, &mut context).is_pending(), "there is no connection yet");
    outbox.open();
    assert_eq!(wakes.0.load(Ordering::Relaxed), 2);
    let Poll::Ready(Some(sent)) = outbox.poll_frame(0, &mut context) else { panic!("one waits") };
    assert_eq!(regions(&sent.requests), [1]);
}

#[test]
fn requests_nobody_waits_for_are_not_sent() {
    let outbox = RequestOutbox::default();
    outbox.open();
    drop(outbox.push(request(1)));
    let _kept = outbox.push(request(2));
    assert_eq!(regions(&frame(&outbox).expect("one is left")), [2]);
    drop(outbox.push(request(3)));
    assert_eq!(frame(&outbox), None);
}

#[test]
fn frames_are_bounded_in_number_and_bytes() {
    let outbox = RequestOutbox::default();
    outbox.open();
    let _small: Vec<_> = (0..FRAME_REQUESTS_MAX as u64 + 1).map(|region| outbox.push(request(region))).collect();
    assert_eq!(frame(&outbox).expect("many wait").len(), FRAME_REQUESTS_MAX);
    assert_eq!(frame(&outbox).expect("one is left").len(), 1);
    let put = PutRequest { value: vec![0; FRAME_BYTES / 2].into(), ..Default::default() };
    let large = RegionRequest { op: Some(region_request::Op::Put(put)), ..Default::default() };
    let _large: Vec<_> = (0..5).map(|_| outbox.push(large.clone())).collect();
    assert_eq!(frame(&outbox).expect("five wait").len(), 2);
    assert_eq!(frame(&outbox).expect("three wait").len(), 2);
    assert_eq!(frame(&outbox).expect("one waits").len(), 1);
}

#[test]
fn a_request_that_would_end_the_connection_is_refused() {
    let outbox = RequestOutbox::default();
    outbox.open();
    let put = PutRequest { value: vec![0; REQUEST_BYTES_MAX].into(), ..PutRequest::default() };
    let op = Some(region_request::Op::Put(put));
    let mut large = outbox.push(RegionRequest { op, ..RegionRequest::default() });
    let _small = outbox.push(request(1));
    assert_eq!(regions(&frame(&outbox).expect("one is left")), [1]);
    assert!(matches!(reason(large.try_recv().expect("answered")), refusal::Reason::TooLarge(_)));
}

/// A transaction with this many levels that puts a key in the innermost one, and its response.
fn nested(levels: usize) -> (TxnRequest, TxnResponse) {
    let around = |request, response| {
        let txn = TxnRequest { success: vec![RequestOp { request: Some(request) }], ..TxnRequest::default() };
        (txn, TxnResponse { responses: vec![ResponseOp { response: Some(response) }], ..TxnResponse::default() })
    };
    let put = PutResponse { prev_kv: Some(KeyValue::default()), ..PutResponse::default() };
    let innermost =
        around(request_op::Request::RequestPut(PutRequest::default()), response_op::Response::ResponsePut(put));
    (1..levels).fold(innermost, |(txn, response), _| {
        around(request_op::Request::RequestTxn(txn), response_op::Response::ResponseTxn(response))
    })
}

#[test]
fn nested_txn_is_sent_only_if_the_store_can_decode_it() {
    let decide = |txn| {
        let last_agent = Some(Box::new(LastAgent { txn: Some(txn), ..LastAgent::default() }));
        Op::Decide(DecideRequest { last_agent, ..DecideRequest::default() })
    };
    for levels in TXN_LEVELS_MAX - 1..=TXN_LEVELS_MAX + 1 {
        let (txn, response) = nested(levels);
        let ops = [(Op::Txn(txn.clone()), levels <= TXN_LEVELS_MAX), (decide(txn), levels < TXN_LEVELS_MAX)];
        for (op, fits) in ops {
            let request = RegionRequest { op: Some(op), ..RegionRequest::default() };
            let requests = vec![TaggedRequest { id: 1, request: Some(request.clone()) }];
            let encoded = RequestFrame { requests, ..RequestFrame::default() }.encode_to_vec();
            assert_eq!(RequestFrame::decode(&encoded[..]).is_ok(), fits, "{levels} levels");
            let outbox = RequestOutbox::default();
            outbox.open();
            let mut reply = outbox.push(request);
            assert_eq!(frame(&outbox).is_some(), fits, "{levels} levels");
            assert!(fits || matches!(reason(reply.try_recv().expect("rejected")), refusal::Reason::TooLarge(_)));
        }
        let response = Some(RegionResponse { result: Some(region_response::Result::Txn(response)), phases: None });
        let responses = vec![TaggedResponse { id: 1, response, ..TaggedResponse::default() }];
        let encoded = ResponseFrame { responses, ..ResponseFrame::default() }.encode_to_vec();
        assert_eq!(ResponseFrame::decode(&encoded[..]).is_ok(), levels <= TXN_LEVELS_MAX);
    }
}

#[test]
fn too_many_requests_are_refused_as_busy_and_those_that_end_locks_last() {
    let (outbox, mut kept) = (RequestOutbox::default(), Vec::new());
    let owner = RegionRequest { holds_locks: true, ..request(1) };
    let decision = RegionRequest { op: Some(region_request::Op::Decide(DecideRequest::default())), ..request(1) };
    for (request, taken) in [(request(1), 16_384 + RESERVE_PER_REGION), (owner, 8_192), (decision, 8_192)] {
        kept.extend((0..taken).map(|_| outbox.push(request.clone())));
        assert!(kept.iter_mut().all(|answer| answer.try_recv().is_err()), "they wait to be sent");
        let answer = outbox.push(request).try_recv().expect("answered");
        assert!(matches!(reason(answer), refusal::Reason::Busy(_)));
    }
}

#[test]
fn an_ended_connection_takes_nothing_from_the_next_one() {
    let outbox = RequestOutbox::default();
    let wakes = Arc::new(Wakes::default());
    let waker = Waker::from(Arc::clone(&wakes));
    let mut context = Context::from_waker(&waker);
    outbox.open();
    assert!(outbox.poll_frame(0, &mut context).is_pending());
    outbox.close();
    assert_eq!(wakes.0.load(Ordering::Relaxed), 1, "the ended connection learns that it has ended");
    outbox.wait();
    let _answer = outbox.push(request(1));
    outbox.open();
    assert_eq!(outbox.poll_frame(0, &mut context), Poll::Ready(None));
    assert_eq!(regions(&frame(&outbox).expect("one waits")), [1]);
}

#[test]
fn who_waits_for_a_silent_store_is_told_and_gets_the_answer_all_the_same() {
    let outbox = RequestOutbox::default();
    outbox.open();
    assert!(outbox.poll_outstanding(&mut Context::from_waker(Waker::noop())).is_pending());
    let mut sent = outbox.push(request(7));
    let id = frame(&outbox).expect("one waits")[0].id;
    assert!(outbox.poll_outstanding(&mut Context::from_waker(Waker::noop())).is_ready());
    assert!(outbox.is_quiet());
    outbox.request_ping();
    let asked = frame(&outbox).expect("it is asked for a sign of life");
    assert_eq!(asked[0].request, Some(RegionRequest::default()));
    let mut waiting = outbox.push(request(8));
    assert!(sent.try_recv().is_err(), "it has a moment to answer");
    outbox.reject();
    let Ok(IncomingResponse::Late(mut late)) = sent.try_recv() else { panic!("the caller is notified") };
    let mut refused = outbox.push(request(9));
    for answer in [&mut waiting, &mut refused] {
        assert!(matches!(reason(answer.try_recv().expect("answered")), refusal::Reason::NotLeader(_)));
    }
    assert!(outbox.health.active_outage_duration(Instant::now()).is_some());

    // The store continues.
    outbox.on_responses(vec![TaggedResponse {
        id: asked[0].id,
        response: Some(Default::default()),
        ..Default::default()
    }]);
    assert_eq!(outbox.health.active_outage_duration(Instant::now()), None);
    let _again = outbox.push(request(10));
    assert_eq!(regions(&frame(&outbox).expect("it is taken again")), [10]);
    assert!(late.try_recv().is_err());
    outbox.on_responses(vec![TaggedResponse { id, response: Some(Default::default()), ..Default::default() }]);
    assert!(matches!(late.try_recv(), Ok(IncomingResponse::Whole(_))));
}

#[test]
fn a_store_that_was_silent_may_lose_its_connection_as_well() {
    let outbox = RequestOutbox::default();
    outbox.open();
    let mut sent = outbox.push(request(7));
    assert!(frame(&outbox).is_some());
    outbox.reject();
    outbox.close();
    let Ok(IncomingResponse::Late(mut late)) = sent.try_recv() else { panic!("the caller is notified") };
    assert!(matches!(reason(late.try_recv().expect("answered")), refusal::Reason::Unknown(_)));
    outbox.wait();
    let mut waiting = outbox.push(request(8));
    outbox.reject();
    let mut refused = outbox.push(request(9));
    for answer in [&mut waiting, &mut refused] {
        assert!(matches!(reason(answer.try_recv().expect("answered")), refusal::Reason::NotLeader(_)));
    }
}

#[test]
fn blocked_region_does_not_starve_keep_alives_or_other_regions() {
    let (outbox, mut kept) = (RequestOutbox::default(), Vec::new());
    outbox.open();
    let mut is_taken = |request| {
        let mut answer = outbox.push(request);
        answer.try_recv().is_err().then(|| kept.push(answer)).is_some()
    };
    while is_taken(request(1)) {}
    assert_eq!((0..QueueClass::Normal.limit()).filter(|_| is_taken(request(2))).count(), RESERVE_PER_REGION);
    let last = std::iter::from_fn(|| frame(&outbox)).flatten().last().expect("sent");
    assert!(!is_taken(request(2)), "they keep their places until they are answered");
    outbox.on_responses(vec![TaggedResponse { id: last.id, ..TaggedResponse::default() }]);
    assert!(is_taken(request(2)));
    let others = (0..2 * RESERVE as u64).filter(|number| is_taken(request(3 + number % 100))).count();
    assert_eq!(others, RESERVE - 2 * RESERVE_PER_REGION);
    for ids in [vec![7], Vec::new()] {
        let op = Some(region_request::Op::KeepLease(KeepLeaseRequest { id: 7, ids }));
        assert!(is_taken(RegionRequest { op, ..request(1) }));
    }
}

#[tokio::test(start_paused = true)]
async fn the_wait_for_a_connection_counts_towards_a_limit() {
    let outbox = RequestOutbox::default();
    let _answers = [1_000, 200].map(|timeout_ms| outbox.push(RegionRequest { timeout_ms, ..request(1) }));
    tokio::time::advance(Duration::from_millis(300)).await;
    outbox.open();
    let left = frame(&outbox).expect("two wait").into_iter().map(|tagged| tagged.request.expect("one").timeout_ms);
    assert_eq!(left.collect::<Vec<_>>(), [700, 1]);
}

#[test]
fn only_requests_after_the_last_begun_one_count_as_not_sent() {
    let outbox = RequestOutbox::default();
    outbox.open();
    let [mut begun, mut unread] = [1, 2].map(|region| outbox.push(request(region)));
    outbox.close_after(frame(&outbox).expect("a frame")[0].id);
    assert!(matches!(reason(begun.try_recv().expect("answered")), refusal::Reason::Unknown(_)));
    assert!(matches!(reason(unread.try_recv().expect("answered")), refusal::Reason::NotLeader(_)));
}

#[test]
fn waiting_requests_survive_a_change_of_route() {
    let outbox = RequestOutbox::default();
    let _before = outbox.push(request(1));
    outbox.reroute();
    let _after = outbox.push(request(2));
    outbox.open();
    assert_eq!(regions(&frame(&outbox).expect("a frame")), [1, 2]);
}
