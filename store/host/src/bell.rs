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
struct State {
    /// Rung since the thread last waited.
    rung: bool,
    /// The thread sleeps with a time limit.
    dozes: bool,
}

/// The bell of one thread. Put something into one of the thread's queues before ringing it.
#[derive(Default)]
pub(crate) struct Bell {
    state: Mutex<State>,
    heard: Condvar,
    /// For a task that listens instead of a thread.
    task: Option<Notify>,
}

impl Bell {
    /// The bell of a task.
    pub fn of_task() -> Self {
        Self { task: Some(Notify::new()), ..Self::default() }
    }

    /// Waits until the bell has been rung since the task last waited.
    pub async fn rung(&self) {
        match &self.task {
            Some(task) => task.notified().await,
            None => std::future::pending().await,
        }
    }

    /// Wakes the thread, or keeps it from falling asleep.
    pub fn ring(&self) {
        if let Some(task) = &self.task {
            return task.notify_one();
        }
        let mut state = self.state.lock();
        if !state.rung {
            state.rung = true;
            drop(state);
            self.heard.notify_one();
        }
    }

    /// Like [`Self::ring`], but does not wake a thread that sleeps with a time limit.
    pub fn nudge(&self) {
        if self.task.is_some() || !self.state.lock().dozes {
            self.ring();
        }
    }

    /// Sleeps until the bell is rung, or for `rest`. Returns at once if it was rung since the last wait, even if the reason has already
    /// been dealt with.
    #[allow(clippy::disallowed_methods, reason = "only real threads wait here")]
    pub fn wait(&self, rest: Option<Duration>) {
        let until = rest.map(|rest| Instant::now() + rest);
        let mut state = self.state.lock();
        state.dozes = until.is_some();
        while !state.rung {
            match until {
                Some(until) if self.heard.wait_until(&mut state, until).timed_out() => break,
                Some(_) => {}
                None => self.heard.wait(&mut state),
            }
        }
        *state = State::default();
    }
}

/// An unbounded queue to a thread with a bell: its writing and its reading end.
pub(crate) fn queue<T>(bell: Arc<Bell>) -> (Ringing<T>, Receiver<T>) {
    let (sender, receiver) = unbounded();
    (Ringing { sender, bell }, receiver)
}

/// The writing end of a queue. It also rings.
pub(crate) struct Ringing<T> {
    sender: Sender<T>,
    bell: Arc<Bell>,
}

impl<T> Ringing<T> {
    /// Sends an item, which is lost if the thread has ended.
    pub fn send(&self, item: T) {
        self.send_all(std::iter::once(item));
    }

    /// Like [`Self::send`], with one ring for all items.
    pub fn send_all(&self, items: impl Iterator<Item = T>) {
        if items.filter_map(|item| self.sender.send(item).ok()).count() > 0 {
            self.bell.ring();
        }
    }

    /// Like [`Self::send`], for an item that may wait until the thread wakes by itself, if it will.
    pub fn leave(&self, item: T) {
        if self.sender.send(item).is_ok() {
            self.bell.nudge();
        }
    }
}

impl<T> Clone for Ringing<T> {
    fn clone(&self) -> Self {
        Self { sender: self.sender.clone(), bell: Arc::clone(&self.bell) }
    }
}
