//! Stores that send faster than a hub merges, on one thread with the clients.

use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};

use braid_proto::etcd::mvccpb::{Event, KeyValue};
use braid_proto::pb::feed_message::News;
use braid_proto::pb::{Left, RegionEvent, RegionEvents, StoreFrontier};
use futures::FutureExt as _;

use super::queues::FAIR_RUNS;
use super::*;

const VALUE_BYTES: usize = 1_000;
/// What a client's connection sends before it yields.
const CONNECTION_TURN_BYTES: usize = 128 << 10;

fn event(revision: i64) -> FeedMessage {
    let kv = KeyValue { value: vec![0; VALUE_BYTES].into(), ..KeyValue::default() };
    let events = vec![RegionEvent { sub: 0, event: Some(Event { kv: Some(kv), ..Event::default() }) }];
    FeedMessage { news: Some(News::Events(RegionEvents { ids: vec![1], revision, events })) }
}

fn frontier(revision: i64) -> FeedMessage {
    FeedMessage { news: Some(News::Frontier(StoreFrontier { revision, ..StoreFrontier::default() })) }
}

/// An event and a frontier for each revision.
fn feed(revisions: impl Iterator<Item = i64>) -> WatchFeed {
    WatchFeed { news: revisions.flat_map(|revision| [event(revision), frontier(revision)]).collect(), auth_version: 0 }
}

fn push(queues: &mut FeedQueues, store: u64, news: Vec<FeedMessage>) {
    queues.push(StoreId(store), news.into_iter().map(SizedNews::from).collect());
}

fn count_events(news: &[FeedMessage]) -> usize {
    news.iter().filter(|news| matches!(news.news, Some(News::Events(_)))).count()
}

#[tokio::test(start_paused = true)]
async fn backlog_of_many_stores_does_not_starve_a_client() {
    for (stores, events_per_message) in [(1, 200), (24, 1), (24, 200)] {
        let (inbox, unsent) = (Arc::new(FeedInbox::default()), Arc::new(AtomicUsize::new(0)));
        for store in (1..=stores).map(StoreId) {
            let inbox = Arc::clone(&inbox);
            tokio::spawn(async move {
                for first in (0..2_000).step_by(events_per_message) {
                    inbox.push(store, feed((first..).take(events_per_message))).await;
                }
            });
        }
        let queued = Arc::clone(&unsent);
        let merging = tokio::spawn(async move {
            inbox.run(|_, news| _ = queued.fetch_add(count_events(&news) * VALUE_BYTES, Ordering::Relaxed)).await;
        });
        let client = tokio::spawn(async move {
            let mut left = stores as usize * 2_000 * VALUE_BYTES;
            while left > 0 {
                let bytes = unsent.load(Ordering::Relaxed);
                assert!(bytes <= 3 * CONNECTION_TURN_BYTES, "{bytes} bytes wait for the client");
                let sent = bytes.min(CONNECTION_TURN_BYTES);
                unsent.fetch_sub(sent, Ordering::Relaxed);
                left -= sent;
                yield_now().await;
            }
        });
        client.await.expect("the client keeps up");
        merging.abort();
    }
}

#[tokio::test(start_paused = true)]
async fn feed_waits_while_its_own_queue_is_full() {
    let inbox = FeedInbox::default();
    let mut full = Box::pin(inbox.push(StoreId(1), feed(0..300)));
    assert_eq!((&mut full).now_or_never(), None);
    assert_eq!(inbox.push(StoreId(2), feed(0..1)).now_or_never(), Some(()));
    assert!(inbox.queued_bytes() > 256 << 10, "what waits is counted");
    let mut merged = 0;
    tokio::select! {
        biased;
        () = inbox.run(|_, news| merged += count_events(&news)) => unreachable!("it runs for ever"),
        () = async { full.await; inbox.drain(StoreId(1)).await } => {}
    }
    assert_eq!((merged, inbox.queued_bytes()), (301, 0));
}

/// Store 1 has a hundred times the events of each other store. Taking equal turns, the others would be read to their ends first.
#[test]
fn store_that_holds_back_the_frontier_is_merged_first() {
    let mut queues = FeedQueues::new(1);
    push(&mut queues, 1, (1..=10_000).map(frontier).collect());
    for store in 2..=24 {
        push(&mut queues, store, (1..=100).map(|step| frontier(100 * step)).collect());
    }
    let mut reached = [0; 24];
    while reached[0] < 1_000 {
        let run = queues.next_run().expect("there is a backlog");
        let Some(News::Frontier(frontier)) = &run.news[0].news else { panic!("{:?}", run.news) };
        reached[run.store.0 as usize - 1] = frontier.revision;
    }
    assert!(reached.iter().all(|revision| (900..=1_200).contains(revision)), "{reached:?}");
}

#[test]
fn store_that_is_ahead_waits_only_a_few_runs() {
    let mut queues = FeedQueues::new(1);
    push(&mut queues, 1, (1..=100).map(event).collect());
    push(&mut queues, 2, vec![frontier(500), event(501)]);
    let stores: Vec<u64> = (0..FAIR_RUNS).filter_map(|_| queues.next_run()).map(|run| run.store.0).collect();
    assert_eq!(stores, [1, 2, 1, 1, 1, 1, 1, 2]);
}

#[test]
fn frontier_is_left_out_only_if_the_next_one_covers_the_same_follows() {
    let mut queues = FeedQueues::new(1 << 20);
    let left = FeedMessage { news: Some(News::Left(Left::default())) };
    push(&mut queues, 1, feed(1..=2).news);
    push(&mut queues, 1, vec![event(3), frontier(3), left.clone(), frontier(4), frontier(5), event(6)]);
    let run = queues.next_run().expect("there is news");
    assert_eq!(run.news, [event(1), event(2), event(3), frontier(3), left, frontier(5), event(6)]);
    assert_eq!(queues.on_merged(run.store, run.bytes), 0);
    assert!(queues.next_run().is_none());
}

#[tokio::test]
async fn only_thread_keeps_its_tasks() {
    assert!(!pass_on_woken_task());
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn idle_thread_runs_a_woken_task_while_the_merge_goes_on() {
    let merging = tokio::spawn(async {
        let (sender, has_run) = std::sync::mpsc::channel();
        tokio::spawn(async move { sender.send(()) });
        // This blocks its thread, as a merge does, until the other one has parked.
        while !pass_on_woken_task() {
            std::thread::yield_now();
        }
        has_run.recv_timeout(Duration::from_secs(60))
    });
    assert_eq!(merging.await.expect("no panic"), Ok(()));
}
