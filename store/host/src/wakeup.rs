//! Wakes a thread that reads several queues, or that empties one queue in one go. In a simulation, where one task does the work of a host's
//! threads, it wakes that task.
//!
//! A channel's own blocking receive spins and yields before it sleeps. When all cores are busy, which is when it matters, this costs time
//! whenever a queue becomes empty: many thousand times a second.
//!
//! `tests/interleavings` runs all interleavings.

use std::time::{Duration, Instant};

use crossbeam_channel::{Receiver, Sender, unbounded};
use tokio::sync::Notify;

use crate::sync::{Arc, Condvar, Mutex};

#[derive(Default)]
struct WakeupState {
    /// Notified since the thread last waited.
    notified: bool,
    /// The thread sleeps with a time limit.
    in_timed_wait: bool,
}

/// The wakeup of one thread. Put something into one of the thread's queues before notifying it.
#[derive(Default)]
pub(crate) struct Wakeup {
    state: Mutex<WakeupState>,
    condvar: Condvar,
    /// For a task that listens instead of a thread.
    task: Option<Notify>,
}

impl Wakeup {
    pub fn of_task() -> Self {
        Self { task: Some(Notify::new()), ..Self::default() }
    }

    /// Waits until the wakeup has been notified since the task last waited.
    pub async fn notified(&self) {
        match &self.task {
            Some(task) => task.notified().await,
            None => std::future::pending().await,
        }
    }

    /// Wakes the thread, or keeps it from falling asleep.
    pub fn notify(&self) {
        if let Some(task) = &self.task {
            return task.notify_one();
        }
        let mut state = self.state.lock();
        if !state.notified {
            state.notified = true;
            drop(state);
            self.condvar.notify_one();
        }
    }

    /// Like [`Self::notify`], but does not wake a thread that sleeps with a time limit.
    pub fn notify_lazily(&self) {
        if self.task.is_some() || !self.state.lock().in_timed_wait {
            self.notify();
        }
    }

    /// Sleeps until it is notified, or for `rest`. Returns at once if it was notified since the last wait, even if the reason has already
    /// been dealt with.
    pub fn wait(&self, rest: Option<Duration>) {
        self.sleep(rest, true);
    }

    /// Like [`Self::wait`]. Without `may_doze`, [`Self::notify_lazily`] wakes it even if there is a time limit.
    #[allow(clippy::disallowed_methods, reason = "only real threads wait here")]
    pub fn sleep(&self, rest: Option<Duration>, may_doze: bool) {
        let until = rest.map(|rest| Instant::now() + rest);
        let mut state = self.state.lock();
        state.in_timed_wait = may_doze && until.is_some();
        while !state.notified {
            match until {
                Some(until) if self.condvar.wait_until(&mut state, until).timed_out() => break,
                Some(_) => {}
                None => self.condvar.wait(&mut state),
            }
        }
        *state = WakeupState::default();
    }
}

/// An unbounded queue to a thread with a wakeup: its writing and its reading end.
pub(crate) fn queue<T>(wakeup: Arc<Wakeup>) -> (WakingSender<T>, Receiver<T>) {
    let (sender, receiver) = unbounded();
    (WakingSender { sender, wakeup }, receiver)
}

/// The writing end of a queue. It also wakes the reader.
pub(crate) struct WakingSender<T> {
    sender: Sender<T>,
    wakeup: Arc<Wakeup>,
}

impl<T> WakingSender<T> {
    /// Sends an item, which is lost if the thread has ended.
    pub fn send(&self, item: T) {
        self.send_all(std::iter::once(item));
    }

    /// Like [`Self::send`], with one notification for all items.
    pub fn send_all(&self, items: impl Iterator<Item = T>) {
        if items.filter_map(|item| self.sender.send(item).ok()).count() > 0 {
            self.wakeup.notify();
        }
    }

    /// Like [`Self::send`], for an item that may wait until the thread wakes by itself, if it will.
    pub fn send_lazily(&self, item: T) {
        self.send_all_lazily(std::iter::once(item));
    }

    /// Like [`Self::send_lazily`], for several items.
    pub fn send_all_lazily(&self, items: impl Iterator<Item = T>) {
        if items.filter_map(|item| self.sender.send(item).ok()).count() > 0 {
            self.wakeup.notify_lazily();
        }
    }
}

impl<T> Clone for WakingSender<T> {
    fn clone(&self) -> Self {
        Self { sender: self.sender.clone(), wakeup: Arc::clone(&self.wakeup) }
    }
}
