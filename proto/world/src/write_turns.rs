//! Keeps frames full while the process is saturated: tasks that are about to write to a socket go last.
//!
//! 1. Such a task asks for a [`turn`]. While any request thread is idle, it needs none and writes at once.
//! 2. Otherwise it queues, and its frame grows while the threads read sockets and start requests.
//! 3. A thread that has run out of other work wakes the first task in the queue, instead of sleeping. So no thread idles while a frame
//!    waits, and the wait is as long as the backlog: there is no interval to tune.
//! 4. Threads may never run out of work. So a timer ends every wait after [`WAIT_MAX`].

use std::cell::OnceCell;
use std::collections::VecDeque;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use parking_lot::Mutex;
use tokio::sync::oneshot;
use tokio::time::{Instant, sleep_until};

/// The longest wait for a turn.
pub const WAIT_MAX: Duration = Duration::from_millis(3);

thread_local! {
    /// Set on the request threads of a runtime that has turns.
    static OF_THREAD: OnceCell<Arc<WriteTurns>> = const { OnceCell::new() };
}

/// Ready when the task may write. Its output has no meaning.
pub type WriteTurn = oneshot::Receiver<()>;

/// The queue of one runtime, which calls [`Self::on_park`] and [`Self::on_unpark`] from its hooks.
#[derive(Default)]
pub struct WriteTurns {
    idle_threads: AtomicUsize,
    queue: Mutex<TurnQueue>,
}

#[derive(Default)]
struct TurnQueue {
    /// With their deadlines. A task has at most one entry.
    waiting: VecDeque<(Instant, oneshot::Sender<()>)>,
    has_timer: bool,
    /// A task has queued since the timer last found the queue empty.
    was_used: bool,
}

/// What the calling task must await before it writes. `None`: a thread is idle, or this runtime has no turns.
pub fn turn() -> Option<WriteTurn> {
    OF_THREAD
        .with(|turns| turns.get().filter(|turns| turns.idle_threads.load(Ordering::Relaxed) == 0).map(WriteTurns::join))
}

impl WriteTurns {
    /// The calling thread has run out of work.
    pub fn on_park(self: &Arc<Self>) {
        OF_THREAD.with(|turns| _ = turns.get_or_init(|| Arc::clone(self)));
        self.idle_threads.fetch_add(1, Ordering::Relaxed);
        // Tasks that have gone are skipped.
        while self.take_first().is_some_and(|first| first.send(()).is_err()) {}
    }

    pub fn on_unpark(&self) {
        self.idle_threads.fetch_sub(1, Ordering::Relaxed);
    }

    fn take_first(&self) -> Option<oneshot::Sender<()>> {
        self.queue.lock().waiting.pop_front().map(|(_, first)| first)
    }

    fn join(self: &Arc<Self>) -> WriteTurn {
        let (sender, turn) = oneshot::channel();
        let mut queue = self.queue.lock();
        queue.waiting.push_back((Instant::now() + WAIT_MAX, sender));
        queue.was_used = true;
        let has_timer = std::mem::replace(&mut queue.has_timer, true);
        drop(queue);
        if !has_timer {
            tokio::spawn(Arc::clone(self).end_overdue_waits());
        }
        turn
    }

    /// One timer for all waits: setting one that is due before all others costs a system call.
    async fn end_overdue_waits(self: Arc<Self>) {
        loop {
            let (overdue, next) = self.queue.lock().take_overdue(Instant::now());
            overdue.into_iter().for_each(|sender| _ = sender.send(()));
            let Some(next) = next else { return };
            sleep_until(next).await;
        }
    }
}

impl TurnQueue {
    /// Also returns when to check again. `None`: the timer ends.
    fn take_overdue(&mut self, now: Instant) -> (Vec<oneshot::Sender<()>>, Option<Instant>) {
        let count = self.waiting.partition_point(|(deadline, _)| *deadline <= now);
        let overdue = self.waiting.drain(..count).map(|(_, sender)| sender).collect();
        let next = match self.waiting.front() {
            Some((deadline, _)) => Some(*deadline),
            None => std::mem::take(&mut self.was_used).then(|| now + WAIT_MAX),
        };
        self.has_timer = next.is_some();
        (overdue, next)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    /// Turns whose only thread is the test's, and is busy.
    fn saturated() -> Arc<WriteTurns> {
        let turns = Arc::new(WriteTurns::default());
        turns.on_park();
        turns.on_unpark();
        turns
    }

    #[tokio::test(start_paused = true)]
    async fn no_task_waits_while_a_thread_is_idle() {
        assert!(turn().is_none(), "the runtime has no turns");
        let turns = saturated();
        assert!(turn().is_some());
        turns.on_park();
        assert!(turn().is_none());
    }

    #[tokio::test(start_paused = true)]
    async fn thread_without_work_wakes_the_first_task_that_still_waits() {
        let turns = saturated();
        let [gone, mut first, mut second] = [(); 3].map(|()| turn().expect("no thread is idle"));
        drop(gone);
        turns.on_park();
        assert_eq!((first.try_recv().is_ok(), second.try_recv().is_ok()), (true, false));
        turns.on_park();
        assert!(second.try_recv().is_ok());
    }

    #[tokio::test(start_paused = true)]
    async fn waits_are_bounded_and_an_unused_queue_has_no_timer() {
        let turns = saturated();
        for _ in 0..2 {
            let (begun, first) = (Instant::now(), turn().expect("no thread is idle"));
            tokio::time::sleep(WAIT_MAX / 3).await;
            let second = turn().expect("no thread is idle");
            first.await.expect("woken");
            assert_eq!(begun.elapsed(), WAIT_MAX);
            second.await.expect("woken");
            assert_eq!(begun.elapsed(), WAIT_MAX + WAIT_MAX / 3);
            tokio::time::sleep(2 * WAIT_MAX).await;
            assert!(!turns.queue.lock().has_timer);
        }
    }
}
