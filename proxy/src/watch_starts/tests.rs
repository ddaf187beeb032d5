//! Tests with a sequencer that responds when it is told to.

use std::sync::atomic::AtomicI64;
use std::time::Instant;

use braid_placement_client::{PlacementClient, RevisionClientConfig};
use braid_proto::pb::{NumberRequest, NumberResponse, number_response::Refusal};
use braid_proto::service::{BoxFuture, InProcessSequencer};
use futures::FutureExt;
use tokio::sync::oneshot;

use super::*;

/// Time limit for every wait in a test.
const LONG: Duration = Duration::from_secs(20);

/// The sequencer in this process.
struct Sequencer {
    counter: AtomicI64,
    answers: AtomicBool,
}

impl InProcessSequencer for Sequencer {
    fn assign_revisions(&self, request: &NumberRequest) -> BoxFuture<NumberResponse> {
        Box::pin(std::future::ready(self.respond(request)))
    }
}

impl Sequencer {
    fn respond(&self, request: &NumberRequest) -> NumberResponse {
        let response = NumberResponse { seq: request.seq, epoch: 1, count: request.count, ..NumberResponse::default() };
        if !self.answers.load(Ordering::SeqCst) {
            return NumberResponse { refusal: Some(Refusal::Busy("silent".to_owned())), ..response };
        }
        let base = self.counter.fetch_add(request.count.into(), Ordering::SeqCst);
        NumberResponse { base, compacted: 7, ..response }
    }
}

fn world(responses: bool) -> (Arc<WatchStarts>, Arc<Sequencer>) {
    braid_test_clock::ignore_stalls();
    let sequencer = Arc::new(Sequencer { counter: AtomicI64::new(41), answers: AtomicBool::new(responses) });
    let placement = Arc::new(PlacementClient::new(vec!["127.0.0.1:1".to_owned()]));
    let local: Arc<dyn InProcessSequencer> = sequencer.clone();
    let numbers = RevisionClient::start(RevisionClientConfig::new(1, 1), placement, Some(local));
    (WatchStarts::new(numbers, Arc::default()), sequencer)
}

/// Writes something, and returns its revision.
async fn write(starts: &WatchStarts) -> i64 {
    starts.wait_for_bounds().await;
    let (sender, receiver) = oneshot::channel();
    starts.sequencer.request(1, Box::new(move |response| _ = sender.send(response)));
    timeout(LONG, receiver).await.expect("in time").expect("an answer").expect("a number").base + 1
}

#[tokio::test]
async fn write_waits_for_start_revision_of_earlier_watch() {
    let (starts, sequencer) = world(true);
    assert_eq!(write(&starts).await, 42);
    sequencer.answers.store(false, Ordering::SeqCst);
    let bound = starts.bound(true);
    let mut pass = Box::pin(starts.wait_for_bounds());
    assert!(pass.as_mut().now_or_never().is_none(), "it might get a smaller number elsewhere");
    sequencer.answers.store(true, Ordering::SeqCst);
    timeout(LONG, pass).await.expect("in time");
    let bound = timeout(LONG, bound).await.expect("in time");
    assert_eq!(bound, ReadBound { revision: 42, compacted: 7 });
    assert_eq!(starts.beginning.load(Ordering::SeqCst), 0);
    assert!(starts.wait_for_bounds().now_or_never().is_some());
    assert_eq!(write(&starts).await, 43);
}

#[tokio::test]
async fn nobody_waits_for_a_watch_that_does_not_begin_now() {
    let (starts, sequencer) = world(false);
    let _bound = starts.bound(false);
    assert!(starts.wait_for_bounds().now_or_never().is_some());
    let begins = starts.bound(true);
    assert!(starts.wait_for_bounds().now_or_never().is_none());
    drop(begins);
    assert!(starts.wait_for_bounds().now_or_never().is_some(), "its client has gone");
    sequencer.answers.store(true, Ordering::SeqCst);
}

#[tokio::test]
async fn without_a_sequencer_what_was_heard_stands_for_its_word() {
    let (starts, sequencer) = world(true);
    assert_eq!(write(&starts).await, 42);
    sequencer.answers.store(false, Ordering::SeqCst);
    // What other servers have returned to clients is known to have happened, too.
    starts.seen.note(45);
    let heard = ReadBound { revision: 45, compacted: 7 };
    assert_eq!(timeout(LONG, starts.bound(true)).await.expect("in time"), heard);
    // From then on, nothing waits.
    assert_eq!(starts.bound(true).now_or_never(), Some(heard));
    assert!(starts.wait_for_bounds().now_or_never().is_some());
    // Until the sequencer responds again.
    let (_stop, stopped) = watch::channel(false);
    let checking = tokio::spawn({
        let starts = Arc::clone(&starts);
        async move { starts.run(stopped).await }
    });
    sequencer.answers.store(true, Ordering::SeqCst);
    sequencer.counter.store(50, Ordering::SeqCst);
    let begun = Instant::now();
    while starts.alone.load(Ordering::SeqCst) {
        assert!(begun.elapsed() < LONG, "nobody has found out");
        tokio::time::sleep(Duration::from_millis(5)).await;
    }
    assert_eq!(timeout(LONG, starts.bound(true)).await.expect("in time").revision, 50);
    checking.abort();
}

#[tokio::test]
async fn a_process_that_has_heard_nothing_waits_for_the_first_word() {
    let (starts, sequencer) = world(false);
    let bound = tokio::spawn(starts.bound(true));
    // Longer than the time after which the last known revision would be used, if there were one.
    tokio::time::sleep(SEQUENCER_TIMEOUT + SEQUENCER_TIMEOUT).await;
    assert!(!bound.is_finished());
    sequencer.answers.store(true, Ordering::SeqCst);
    assert_eq!(timeout(LONG, bound).await.expect("in time").expect("an answer").revision, 41);
}
