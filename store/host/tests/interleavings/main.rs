//! Tests what the threads of a host share, in every order in which they can interleave.
//!
//! The tested sources are the host's own, built with loom's locks and atomics instead of the real ones.

#![allow(clippy::disallowed_methods, reason = "tests run on the machine")]

#[allow(dead_code, reason = "the host's own module, of which one part is run here")]
#[path = "../../src/applied.rs"]
mod applied;
#[path = "../../src/seqlock.rs"]
mod seqlock;
#[allow(dead_code, reason = "for all that are tested like this")]
mod sync;
#[allow(dead_code, reason = "the host's own module, of which one part is run here")]
#[path = "../../src/wakeup.rs"]
mod wakeup;

use applied::AppliedIndex;
use seqlock::SeqLock;
use sync::{Arc, Mutex};
use wakeup::Wakeup;

#[test]
fn no_thread_sleeps_over_what_was_queued_before_a_notification() {
    loom::model(|| {
        let (wakeup, queue) = (Arc::new(Wakeup::default()), Arc::new(Mutex::new(Vec::new())));
        let writer = {
            let (wakeup, queue) = (Arc::clone(&wakeup), Arc::clone(&queue));
            loom::thread::spawn(move || {
                for item in [1, 2] {
                    queue.lock().push(item);
                    wakeup.notify();
                }
            })
        };
        let mut taken = Vec::new();
        while taken.len() < 2 {
            let found = std::mem::take(&mut *queue.lock());
            if found.is_empty() {
                // If the notification is missed, this waits forever, and the model fails.
                wakeup.wait(None);
            }
            taken.extend(found);
        }
        writer.join().expect("it ends");
    });
}

/// An item that may wait until the thread wakes by itself still wakes a thread that sleeps without a time limit.
#[test]
fn a_nudge_wakes_who_sleeps_for_ever() {
    loom::model(|| {
        let (wakeup, queue) = (Arc::new(Wakeup::default()), Arc::new(Mutex::new(None)));
        let writer = {
            let (wakeup, queue) = (Arc::clone(&wakeup), Arc::clone(&queue));
            loom::thread::spawn(move || {
                *queue.lock() = Some(1);
                wakeup.notify_lazily();
            })
        };
        while queue.lock().take().is_none() {
            wakeup.wait(None);
        }
        writer.join().expect("it ends");
    });
}

#[test]
fn words_are_read_as_they_stood_together() {
    // A reader that retries has infinitely many interleavings, so the number of preemptions is limited.
    let mut model = loom::model::Builder::new();
    model.preemption_bound = Some(2);
    model.check(|| {
        let words = Arc::new(SeqLock::<2>::default());
        let writer = Arc::clone(&words);
        let writer = loom::thread::spawn(move || writer.write([1, 10]));
        let [one, ten] = words.read();
        assert_eq!(one * 10, ten);
        writer.join().expect("it ends");
        assert_eq!(words.read(), [1, 10]);
    });
}

#[test]
fn whoever_waits_for_an_index_is_woken() {
    loom::model(|| {
        let applied = Arc::new(AppliedIndex::new(0));
        let waiter = Arc::clone(&applied);
        // If the index is missed, this waits forever.
        let waiter = loom::thread::spawn(move || loom::future::block_on(waiter.wait_for(2, || ())));
        applied.set(1);
        applied.set(2);
        waiter.join().expect("it ends");
    });
}
