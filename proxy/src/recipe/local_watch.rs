//! Follows a range for a caller in this process, one event at a time.

use std::collections::VecDeque;
use std::future::poll_fn;
use std::sync::Arc;
use std::task::{Context, Poll, Waker};

use braid_proto::etcd::mvccpb::Event;
use parking_lot::Mutex;

use crate::watch::batch::{EncodedWatchEvents, EventBatch, EventFilter};
use crate::watch::{EventReceiver, EventSource, SubscriptionId, SubscriptionSpec};

/// Maximum number of revisions waiting for the caller.
const REVISIONS_MAX: usize = 64;

/// A subscription. It ends when this is dropped.
pub struct LocalWatch {
    source: Arc<dyn EventSource>,
    id: SubscriptionId,
    sink: Arc<EventSink>,
}

/// The receiver that the source calls.
#[derive(Default)]
struct EventSink(Mutex<EventSinkState>);

#[derive(Default)]
struct EventSinkState {
    /// Events with their revisions.
    events: VecDeque<(i64, EncodedWatchEvents)>,
    /// The source has more events.
    full: bool,
    /// The next events are compacted.
    ended: bool,
    waker: Option<Waker>,
}

impl LocalWatch {
    pub fn begin(source: Arc<dyn EventSource>, id: SubscriptionId, wanted: SubscriptionSpec) -> Self {
        let sink = Arc::new(EventSink::default());
        let receiver: Arc<EventSink> = Arc::clone(&sink);
        source.subscribe(id, wanted, receiver);
        Self { source, id, sink }
    }

    /// The next event and its revision. `None` if the next events are compacted.
    pub async fn next(&mut self) -> Option<(i64, Event)> {
        poll_fn(|context| self.poll_next(context)).await
    }

    fn poll_next(&mut self, context: &mut Context<'_>) -> Poll<Option<(i64, Event)>> {
        let mut state = self.sink.0.lock();
        if let Some(event) = state.events.front_mut().and_then(|(revision, rest)| Some((*revision, rest.pop()?))) {
            if state.events[0].1.events == 0 {
                state.events.pop_front();
            }
            let resume = state.full && state.events.is_empty();
            if resume {
                state.full = false;
            }
            drop(state);
            if resume {
                self.source.resume(self.id);
            }
            return Poll::Ready(Some(event));
        }
        if state.ended {
            return Poll::Ready(None);
        }
        state.waker = Some(context.waker().clone());
        Poll::Pending
    }
}

impl Drop for LocalWatch {
    fn drop(&mut self) {
        self.source.unsubscribe(self.id);
    }
}

impl EventSink {
    fn change<T>(&self, change: impl FnOnce(&mut EventSinkState) -> T) -> T {
        let mut state = self.0.lock();
        let result = change(&mut state);
        let waker = state.waker.take();
        drop(state);
        if let Some(waker) = waker {
            waker.wake();
        }
        result
    }
}

impl EventReceiver for EventSink {
    fn take(&self, _: SubscriptionId, batch: &EventBatch, from: usize) -> usize {
        self.change(|state| {
            for index in from..batch.len() {
                if state.events.len() >= REVISIONS_MAX {
                    state.full = true;
                    return index;
                }
                state
                    .events
                    .push_back((batch.revision(index), batch.encoded(EventFilter::default(), index..index + 1)));
            }
            batch.len()
        })
    }

    fn end(&self, _: SubscriptionId, _: i64) -> bool {
        self.change(|state| state.ended = true);
        true
    }
}

#[cfg(test)]
mod tests {
    use braid_proto::etcd::mvccpb::KeyValue;
    use braid_proto::key::KeyRange;
    use futures::FutureExt;
    use futures::future::BoxFuture;

    use super::*;
    use crate::watch::batch::RevisionEvents;

    /// Sends nothing by itself; records subscriptions, their ends, and when there is room again.
    #[derive(Default)]
    struct Quiet {
        receivers: Mutex<Vec<Arc<dyn EventReceiver>>>,
        calls: Mutex<Vec<&'static str>>,
    }

    impl EventSource for Quiet {
        fn subscribe(&self, _: SubscriptionId, _: SubscriptionSpec, receiver: Arc<dyn EventReceiver>) {
            self.receivers.lock().push(receiver);
        }

        fn unsubscribe(&self, _: SubscriptionId) {
            self.calls.lock().push("unsubscribe");
        }

        fn resume(&self, _: SubscriptionId) {
            self.calls.lock().push("resume");
        }

        fn frontiers(&self, ids: &[SubscriptionId]) -> Vec<Option<i64>> {
            vec![None; ids.len()]
        }

        fn wait_for(&self, _: SubscriptionId, _: i64) -> BoxFuture<'static, ()> {
            std::future::ready(()).boxed()
        }
    }

    fn batch(revisions: std::ops::Range<i64>) -> EventBatch {
        let event = |revision| Event {
            kv: Some(KeyValue { mod_revision: revision, ..Default::default() }),
            ..Event::default()
        };
        EventBatch::new(revisions.map(|revision| RevisionEvents { revision, events: vec![event(revision)] }).collect())
    }

    #[tokio::test]
    async fn what_there_is_no_room_for_is_asked_for_again() {
        let source = Arc::new(Quiet::default());
        let wanted = SubscriptionSpec { range: KeyRange::user(b"k", b""), start: 1, prev_kv: false };
        let mut follow = LocalWatch::begin(Arc::clone(&source) as Arc<dyn EventSource>, SubscriptionId(1), wanted);
        let receiver = Arc::clone(&source.receivers.lock()[0]);
        assert!(follow.next().now_or_never().is_none(), "nothing has happened");
        let all = batch(2..102);
        let mut offered = 0;
        for revision in 2..102 {
            if let Some(event) = follow.next().now_or_never() {
                assert_eq!(event.expect("an event").0, revision);
                continue;
            }
            let taken = receiver.take(SubscriptionId(1), &all, offered);
            assert!(taken > offered && taken - offered <= REVISIONS_MAX);
            offered = taken;
            assert_eq!(follow.next().await.expect("an event").0, revision);
        }
        assert_eq!(source.calls.lock()[..], ["resume"]);
        assert!(receiver.end(SubscriptionId(1), 200));
        assert!(follow.next().await.is_none());
        drop(follow);
        assert_eq!(source.calls.lock()[..], ["resume", "unsubscribe"]);
    }
}
