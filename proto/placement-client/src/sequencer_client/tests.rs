//! Tests the client of the sequencer against scripted sequencers, in its own process and over the network.

use std::collections::HashSet;
use std::pin::Pin;
use std::sync::atomic::AtomicUsize;

use braid_proto::pb::sequencer_server::{Sequencer, SequencerServer};
use braid_proto::service::BoxFuture;
use metrics_exporter_prometheus::PrometheusBuilder;
use tokio::net::TcpListener;
use tokio::runtime::Runtime;
use tokio::sync::oneshot;
use tokio_stream::{Stream as Incoming, StreamExt};
use tonic::transport::Server;
use tonic::transport::server::TcpIncoming;
use tonic::{Request, Response, Status};

use super::*;

/// Time limit for everything here. A test that exceeds it has failed.
const WAIT_TIMEOUT: Duration = Duration::from_secs(20);

/// A sequencer's answer; `None`: it does not answer.
type Script = Arc<dyn Fn(&NumberRequest) -> Option<NumberResponse> + Send + Sync>;

/// A placement member whose sequencer follows a script.
struct Member {
    address: String,
    /// Its own, as if it were another process: shutting it down breaks the connections.
    runtime: Option<Runtime>,
}

impl Member {
    async fn start(script: impl Fn(&NumberRequest) -> Option<NumberResponse> + Send + Sync + 'static) -> Self {
        let runtime = tokio::runtime::Builder::new_multi_thread().worker_threads(1).enable_all().build().unwrap();
        let bound = runtime.spawn(TcpListener::bind("127.0.0.1:0")).await.unwrap();
        let listener = bound.unwrap();
        let address = listener.local_addr().unwrap().to_string();
        let service = SequencerServer::new(Scripted(Arc::new(script)));
        let serving = Server::builder().add_service(service).serve_with_incoming(TcpIncoming::from(listener));
        runtime.spawn(async move { serving.await.unwrap() });
        Member { address, runtime: Some(runtime) }
    }
}

impl Drop for Member {
    fn drop(&mut self) {
        if let Some(runtime) = self.runtime.take() {
            runtime.shutdown_background();
        }
    }
}

struct Scripted(Script);

#[tonic::async_trait]
impl Sequencer for Scripted {
    type NumberStream = Pin<Box<dyn Incoming<Item = Result<NumberResponse, Status>> + Send>>;

    async fn number(&self, request: Request<Streaming<NumberRequest>>) -> Result<Response<Self::NumberStream>, Status> {
        let script = Arc::clone(&self.0);
        let answers = request.into_inner().filter_map(move |request| match request {
            Ok(request) => script(&request).map(Ok),
            Err(status) => Some(Err(status)),
        });
        Ok(Response::new(Box::pin(answers)))
    }
}

struct Local(Script);

impl InProcessSequencer for Local {
    fn assign_revisions(&self, request: &NumberRequest) -> BoxFuture<NumberResponse> {
        Box::pin(std::future::ready(self.respond(request)))
    }
}

impl Local {
    fn respond(&self, request: &NumberRequest) -> NumberResponse {
        (self.0)(request).expect("a local sequencer always answers")
    }
}

/// A sequencer with its counter and its last answer, which it returns again if the request is repeated.
struct Counter {
    epoch: u64,
    state: Mutex<(i64, Option<NumberResponse>)>,
}

impl Counter {
    fn new(epoch: u64, base: i64) -> Arc<Self> {
        Arc::new(Counter { epoch, state: Mutex::new((base, None)) })
    }

    fn answer(&self, request: &NumberRequest) -> NumberResponse {
        let mut state = self.state.lock();
        if let Some(last) = state.1.clone().filter(|last| last.seq == request.seq) {
            return last;
        }
        let answer = block(request, self.epoch, state.0);
        *state = (state.0 + i64::from(request.count), Some(answer.clone()));
        answer
    }
}

fn block(request: &NumberRequest, epoch: u64, base: i64) -> NumberResponse {
    NumberResponse { seq: request.seq, epoch, base, count: request.count, ..Default::default() }
}

fn refusal(request: &NumberRequest, refusal: Refusal) -> NumberResponse {
    NumberResponse { seq: request.seq, refusal: Some(refusal), ..Default::default() }
}

fn client(addresses: &[&str], local: Option<Script>, request_timeout: Duration) -> Arc<RevisionClient> {
    braid_test_clock::ignore_stalls();
    let placement = PlacementClient::new(addresses.iter().map(|&address| address.to_owned()).collect());
    let local = local.map(|script| Arc::new(Local(script)) as Arc<dyn InProcessSequencer>);
    let answer_timeout = Duration::from_millis(200);
    let config =
        RevisionClientConfig { request_timeout, response_timeout: answer_timeout, ..RevisionClientConfig::new(77, 9) };
    RevisionClient::start(config, Arc::new(placement), local)
}

fn ask(revision_client: &RevisionClient, count: u32) -> oneshot::Receiver<Result<RevisionBlock, RevisionRequestError>> {
    let (sender, receiver) = oneshot::channel();
    revision_client.request(count, Box::new(move |answer| _ = sender.send(answer)));
    receiver
}

async fn answer_to(
    answer: oneshot::Receiver<Result<RevisionBlock, RevisionRequestError>>,
) -> Result<RevisionBlock, RevisionRequestError> {
    tokio::time::timeout(WAIT_TIMEOUT, answer).await.expect("an answer in time").expect("an answer")
}

#[tokio::test]
async fn answer_lowers_only_an_auth_version_that_was_heard_before_its_request() {
    let own = Arc::new(std::sync::OnceLock::<std::sync::Weak<RevisionClient>>::new());
    let shared = Arc::clone(&own);
    let script = move |request: &NumberRequest| {
        if request.seq == 1 {
            shared.get().and_then(std::sync::Weak::upgrade).unwrap().observe_auth_version(5);
        }
        Some(NumberResponse { auth_version: 4, ..block(request, 1, 10) })
    };
    let revision_client = client(&["127.0.0.1:1"], Some(Arc::new(script)), WAIT_TIMEOUT);
    own.set(Arc::downgrade(&revision_client)).unwrap();
    answer_to(ask(&revision_client, 0)).await.unwrap();
    assert_eq!(revision_client.auth_version(), 5, "the answer was on its way during the change");
    answer_to(ask(&revision_client, 0)).await.unwrap();
    assert_eq!(revision_client.auth_version(), 4, "a recovery has lost the change");
}

#[tokio::test]
async fn a_local_sequencer_answers_before_request_returns() {
    let counter = Counter::new(3, 100);
    let revision_client =
        client(&["127.0.0.1:1"], Some(Arc::new(move |request| Some(counter.answer(request)))), WAIT_TIMEOUT);
    let mut first = ask(&revision_client, 2);
    assert_eq!(
        first.try_recv().unwrap().unwrap(),
        RevisionBlock { epoch: 3, base: 100, count: 2, compacted: 0, auth_version: 0 }
    );
    assert_eq!(revision_client.max_seen_revision(), (3, 102));
    assert_eq!(ask(&revision_client, 0).try_recv().unwrap().unwrap().base, 102);
}

#[tokio::test]
async fn a_callback_may_ask_again_for_ever_and_does_not_grow_the_stack() {
    fn chain(revision_client: Arc<RevisionClient>, left: u32, end: oneshot::Sender<i64>) {
        let again = Arc::clone(&revision_client);
        let done = move |answer: Result<RevisionBlock, RevisionRequestError>| match left {
            0 => end.send(answer.unwrap().base).unwrap(),
            _ => chain(again, left - 1, end),
        };
        revision_client.request(1, Box::new(done));
    }
    let counter = Counter::new(1, 0);
    let revision_client =
        client(&["127.0.0.1:1"], Some(Arc::new(move |request| Some(counter.answer(request)))), WAIT_TIMEOUT);
    let (end, ended) = oneshot::channel();
    chain(revision_client, 100_000, end);
    assert_eq!(tokio::time::timeout(WAIT_TIMEOUT, ended).await.unwrap().unwrap(), 100_000);
}

/// Many threads use a local sequencer: every number is assigned once, and callbacks run in the order of the numbers.
#[tokio::test(flavor = "multi_thread", worker_threads = 4)]
async fn callbacks_run_in_the_order_of_the_numbers() {
    let counter = Counter::new(1, 0);
    let revision_client =
        client(&["127.0.0.1:1"], Some(Arc::new(move |request| Some(counter.answer(request)))), WAIT_TIMEOUT);
    order_holds(revision_client).await;
}

#[tokio::test(flavor = "multi_thread", worker_threads = 4)]
async fn callbacks_run_in_the_order_of_the_numbers_over_the_network() {
    let counter = Counter::new(1, 0);
    let requests = Arc::new(AtomicUsize::new(0));
    let seen = Arc::clone(&requests);
    let member = Member::start(move |request| {
        seen.fetch_add(1, Ordering::Relaxed);
        Some(counter.answer(request))
    })
    .await;
    order_holds(client(&[&member.address], None, WAIT_TIMEOUT)).await;
    assert!(requests.load(Ordering::Relaxed) < 8000, "waiting requests were merged");
}

async fn order_holds(revision_client: Arc<RevisionClient>) {
    const THREADS: u32 = 4;
    const EACH: u32 = 2000;
    let log = Arc::new(Mutex::new(Vec::new()));
    let (end, mut ended) = mpsc::unbounded_channel();
    let threads: Vec<_> = (0..THREADS)
        .map(|thread| {
            let (revision_client, log, end) = (Arc::clone(&revision_client), Arc::clone(&log), end.clone());
            std::thread::spawn(move || {
                for turn in 0..EACH {
                    let (log, end) = (Arc::clone(&log), end.clone());
                    let done = move |answer: Result<RevisionBlock, RevisionRequestError>| {
                        let block = answer.unwrap();
                        log.lock().push((thread, turn, block.base, block.count));
                        end.send(()).unwrap();
                    };
                    revision_client.request(turn % 3, Box::new(done));
                }
            })
        })
        .collect();
    for thread in threads {
        thread.join().unwrap();
    }
    for _ in 0..THREADS * EACH {
        tokio::time::timeout(WAIT_TIMEOUT, ended.recv()).await.expect("all answers in time").unwrap();
    }
    let log = log.lock();
    let mut next = 0;
    let mut turns = [0; THREADS as usize];
    for &(thread, turn, base, count) in log.iter() {
        assert_eq!(base, next, "blocks are consecutive in the order of the callbacks");
        next += i64::from(count);
        assert_eq!(turn, turns[thread as usize], "and in the order of each thread's requests");
        turns[thread as usize] += 1;
    }
}

#[tokio::test]
async fn a_leader_switch_in_the_middle_loses_and_repeats_nothing() {
    let (old, new) = (Counter::new(1, 0), Counter::new(2, 10_000));
    let new_address = Arc::new(Mutex::new(String::new()));
    let (hint, lost) = (Arc::clone(&new_address), AtomicBool::new(false));
    // Answers fifty requests, processes one more but loses its answer, and then no longer leads. It goes by `seq`, because a request
    // is repeated if its answer is late.
    let old_member = Member::start(move |request| match request.seq {
        ..=50 => Some(old.answer(request)),
        51 if !lost.swap(true, Ordering::Relaxed) => {
            old.answer(request);
            None
        }
        _ => Some(refusal(request, Refusal::NotLeader(hint.lock().clone()))),
    })
    .await;
    let new_member = Member::start(move |request| {
        assert_eq!(request.heard_epoch, if request.heard_revision < 10_000 { 1 } else { 2 });
        Some(new.answer(request))
    })
    .await;
    new_address.lock().clone_from(&new_member.address);
    // Only the old leader knows the new one's address.
    let revision_client = client(&[&old_member.address], None, WAIT_TIMEOUT);
    let (mut given, mut last, mut epochs) = (HashSet::new(), 0, HashSet::new());
    for _ in 0..100 {
        let block = answer_to(ask(&revision_client, 2)).await.unwrap();
        assert!(block.base >= last, "{block:?} after {last}");
        last = block.base + 2;
        assert!(given.insert(block.base + 1) && given.insert(block.base + 2));
        epochs.insert(block.epoch);
    }
    assert_eq!(epochs, HashSet::from([1, 2]));
    assert_eq!(revision_client.max_seen_revision(), (2, 10_100));
}

#[tokio::test]
async fn retry_after_lost_response_gets_same_revisions() {
    let counter = Counter::new(1, 0);
    let lost = AtomicBool::new(false);
    let seen = Arc::new(Mutex::new(Vec::new()));
    let requests = Arc::clone(&seen);
    let member = Member::start(move |request| {
        requests.lock().push((request.seq, request.count));
        let answer = counter.answer(request);
        lost.swap(true, Ordering::Relaxed).then_some(answer)
    })
    .await;
    let revision_client = client(&[&member.address], None, WAIT_TIMEOUT);
    let first = ask(&revision_client, 3);
    let second = ask(&revision_client, 1);
    assert_eq!(answer_to(first).await.unwrap().base, 0);
    assert_eq!(answer_to(second).await.unwrap().base, 3, "the repeat took no further numbers");
    let seen = seen.lock();
    assert_eq!(seen[0], seen[1]);
}

#[tokio::test]
async fn a_dead_leader_is_left_for_another_member() {
    let (old, new) = (Counter::new(1, 0), Counter::new(2, 500));
    let old_member = Member::start(move |request| Some(old.answer(request))).await;
    let new_member = Member::start(move |request| Some(new.answer(request))).await;
    let revision_client = client(&[&old_member.address, &new_member.address], None, WAIT_TIMEOUT);
    assert_eq!(answer_to(ask(&revision_client, 1)).await.unwrap().base, 0);
    drop(old_member);
    let block = answer_to(ask(&revision_client, 1)).await.unwrap();
    assert_eq!((block.epoch, block.base), (2, 500));
}

/// N6: at the deadline waiting callers get an error, and the numbers in a later answer are never used.
#[tokio::test]
async fn past_the_deadline_callers_are_told_and_the_next_request_has_its_own_answer() {
    let counter = Counter::new(1, 0);
    let mute = Arc::new(AtomicBool::new(true));
    let muted = Arc::clone(&mute);
    let member = Member::start(move |request| {
        let answer = counter.answer(request);
        (!muted.load(Ordering::Relaxed)).then_some(answer)
    })
    .await;
    let revision_client = client(&[&member.address], None, Duration::from_millis(500));
    let started = Instant::now();
    let why = answer_to(ask(&revision_client, 4)).await.unwrap_err();
    assert!(started.elapsed() >= Duration::from_millis(300), "it was repeated until the deadline");
    assert_eq!(why, RevisionRequestError::TimedOut(format!(": {} does not respond", member.address)));
    assert_eq!(revision_client.max_seen_revision(), (0, 0), "nothing is heard without an answer");
    mute.store(false, Ordering::Relaxed);
    let block = answer_to(ask(&revision_client, 1)).await.unwrap();
    assert_eq!(block.base, 4, "the four numbers of the first request are a hole, and are not used");
}

#[tokio::test]
async fn nobody_there_is_an_error_in_time() {
    let address = braid_scripts::ports::closed_address().to_string();
    braid_test_clock::ignore_stalls();
    // The error names the last attempt, which must end because it is refused, however long that takes.
    let config = RevisionClientConfig {
        request_timeout: Duration::from_millis(300),
        response_timeout: WAIT_TIMEOUT,
        ..RevisionClientConfig::new(77, 9)
    };
    let revision_client = RevisionClient::start(config, Arc::new(PlacementClient::new(vec![address.clone()])), None);
    match answer_to(ask(&revision_client, 1)).await {
        Err(RevisionRequestError::TimedOut(why)) => assert!(why.contains(&address) && why.contains("refused"), "{why}"),
        other => panic!("{other:?}"),
    }
}

#[tokio::test]
async fn refusals_with_a_reason_reach_the_caller() {
    let stale = |request: &NumberRequest| Some(refusal(request, Refusal::Stale("for another cluster".into())));
    let revision_client = client(&["127.0.0.1:1"], Some(Arc::new(stale)), WAIT_TIMEOUT);
    let why = answer_to(ask(&revision_client, 1)).await.unwrap_err();
    assert_eq!(why.to_string(), "no sequencer responded in time: for another cluster");

    let behind = |request: &NumberRequest| Some(refusal(request, Refusal::Behind("restored from a copy".into())));
    let revision_client = client(&["127.0.0.1:1"], Some(Arc::new(behind)), Duration::from_millis(200));
    let why = answer_to(ask(&revision_client, 1)).await.unwrap_err();
    assert_eq!(why.to_string(), "no sequencer responded in time: restored from a copy");
}

#[tokio::test]
async fn a_busy_local_sequencer_is_asked_again_and_the_network_is_not() {
    let counter = Counter::new(1, 0);
    let asked = AtomicUsize::new(0);
    let local = move |request: &NumberRequest| {
        let busy = asked.fetch_add(1, Ordering::Relaxed) < 3;
        Some(if busy { refusal(request, Refusal::Busy(String::new())) } else { counter.answer(request) })
    };
    let member = Member::start(|_| panic!("the network was used")).await;
    let revision_client = client(&[&member.address], Some(Arc::new(local)), WAIT_TIMEOUT);
    assert_eq!(answer_to(ask(&revision_client, 1)).await.unwrap().base, 0);
    let mut at_once = ask(&revision_client, 1);
    // The task stops driving when the queue is empty, which may be a moment after its last callback.
    let block = tokio::time::timeout(WAIT_TIMEOUT, &mut at_once).await.unwrap().unwrap().unwrap();
    assert_eq!(block.base, 1);
    drop(member);
}

#[tokio::test]
async fn leadership_moves_between_this_process_and_another() {
    let (here, there) = (Counter::new(1, 0), Counter::new(2, 100));
    let again = Counter::new(3, 200);
    // Who leads: at 1 this process, at 2 the other one, at 3 this one again.
    let leader_number = Arc::new(AtomicUsize::new(1));
    let at = Arc::clone(&leader_number);
    let member = Member::start(move |request| match at.load(Ordering::SeqCst) {
        2 => Some(there.answer(request)),
        _ => Some(refusal(request, Refusal::NotLeader(String::new()))),
    })
    .await;
    let (at, hint) = (Arc::clone(&leader_number), member.address.clone());
    let local = move |request: &NumberRequest| match at.load(Ordering::SeqCst) {
        1 => Some(here.answer(request)),
        2 => Some(refusal(request, Refusal::NotLeader(hint.clone()))),
        _ => Some(again.answer(request)),
    };
    // The only endpoint is useless: the client learns from the local member who leads.
    let revision_client = client(&["127.0.0.1:1"], Some(Arc::new(local)), WAIT_TIMEOUT);
    assert_eq!(answer_to(ask(&revision_client, 5)).await.unwrap().base, 0);
    leader_number.store(2, Ordering::SeqCst);
    for turn in 0..10 {
        assert_eq!(answer_to(ask(&revision_client, 1)).await.unwrap().base, 100 + turn);
    }
    leader_number.store(3, Ordering::SeqCst);
    for turn in 0..10 {
        let block = answer_to(ask(&revision_client, 1)).await.unwrap();
        assert_eq!((block.epoch, block.base), (3, 200 + turn));
    }
}

#[tokio::test]
async fn stopping_tells_everybody_and_refuses_whoever_comes_later() {
    let member = Member::start(|_| None).await;
    let revision_client = client(&[&member.address], None, WAIT_TIMEOUT);
    let (first, second) = (ask(&revision_client, 1), ask(&revision_client, 0));
    revision_client.stop();
    assert_eq!(answer_to(first).await, Err(RevisionRequestError::Stopped));
    assert_eq!(answer_to(second).await, Err(RevisionRequestError::Stopped));
    assert_eq!(ask(&revision_client, 1).try_recv().unwrap(), Err(RevisionRequestError::Stopped));
}

/// The runtime has one thread, so the client counts here.
#[tokio::test]
async fn numbers_that_are_on_their_way_at_a_stop_count_as_holes() {
    let recorder = PrometheusBuilder::new().build_recorder();
    let _recording = metrics::set_default_local_recorder(&recorder);
    let (sender, mut asked) = mpsc::unbounded_channel();
    let member = Member::start(move |_| {
        _ = sender.send(());
        None
    })
    .await;
    // An attempt that timed out would be counted too.
    let config = RevisionClientConfig {
        request_timeout: WAIT_TIMEOUT,
        response_timeout: WAIT_TIMEOUT,
        ..RevisionClientConfig::new(77, 9)
    };
    let revision_client =
        RevisionClient::start(config, Arc::new(PlacementClient::new(vec![member.address.clone()])), None);
    let sent = ask(&revision_client, 3);
    asked.recv().await.expect("the sequencer has the request");
    let unsent = ask(&revision_client, 4);
    revision_client.stop();
    assert_eq!(answer_to(sent).await, Err(RevisionRequestError::Stopped));
    assert_eq!(answer_to(unsent).await, Err(RevisionRequestError::Stopped));
    let counted = recorder.handle().render();
    assert!(counted.contains("braid_revision_holes_total{cause=\"sequencer_timeout\"} 3\n"), "{counted}");
}

#[tokio::test]
async fn a_callback_that_panics_harms_only_itself() {
    let counter = Counter::new(1, 0);
    let member = Member::start(move |request| Some(counter.answer(request))).await;
    let counter = Counter::new(1, 0);
    let local = move |request: &NumberRequest| Some(counter.answer(request));
    for revision_client in
        [client(&[&member.address], None, WAIT_TIMEOUT), client(&["127.0.0.1:1"], Some(Arc::new(local)), WAIT_TIMEOUT)]
    {
        revision_client.request(1, Box::new(|_| panic!("intended by the test")));
        assert_eq!(answer_to(ask(&revision_client, 1)).await.unwrap().base, 1);
    }
}

#[tokio::test(start_paused = true)]
async fn backoff_is_short_during_a_failover_and_grows_afterwards() {
    let (times, begun) = (Arc::new(Mutex::new(Vec::new())), Instant::now());
    let asked = Arc::clone(&times);
    let busy = move |request: &NumberRequest| {
        asked.lock().push(begun.elapsed());
        Some(refusal(request, Refusal::Busy(String::new())))
    };
    let revision_client = client(&["127.0.0.1:1"], Some(Arc::new(busy)), 2 * FAILOVER);
    answer_to(ask(&revision_client, 1)).await.unwrap_err();
    let times = times.lock();
    let longest = |until: Duration| times.windows(2).filter(|it| it[1] < until).map(|it| it[1] - it[0]).max().unwrap();
    assert!(longest(FAILOVER) < 2 * FAILOVER_PAUSE_MAX && longest(2 * FAILOVER) >= BACKOFF.longest(), "{times:?}");
}
