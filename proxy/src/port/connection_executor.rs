//! Runs the requests of a connection in the connection's own task.
//!
//! If each request had a task, every step would wake it separately on any free thread, the runtime would wake further threads to share the
//! tasks, and the responses would reach the connection one at a time. In a single task, everything that has become ready since the last
//! poll continues in one poll, and the responses are sent together. The threads share the connections among themselves instead.
//!
//! The same threads carry raft's messages, the sequencer's answers and keep-alives. So connections that always have more to do take turns,
//! and between two such turns everything else runs. Otherwise each step of those would wait for all busy connections.

use std::panic::AssertUnwindSafe;
use std::pin::{Pin, pin};
use std::sync::atomic::{AtomicBool, AtomicU8, Ordering};
use std::sync::{Arc, Weak};
use std::task::{Context, Poll, Wake, Waker};
use std::time::Duration;

use braid_world::batch;
use futures::stream::FuturesUnordered;
use futures::task::AtomicWaker;
use futures::{FutureExt as _, StreamExt as _};
use hyper::rt::Executor;
use parking_lot::Mutex;
use tokio::sync::Semaphore;
use tokio::task::coop::unconstrained;
use tokio::time::Instant;

/// In one poll, a connection and its requests alternate at most this many times if they keep waking each other.
const ROUNDS_MAX: usize = 4;
/// A poll that has lasted this long begins no further round.
const POLL_TIME_MAX: Duration = Duration::from_millis(2);
/// After this time it ends no further request. Reads from a store in this process never wait, and each makes room for the next.
const REQUESTS_TIME_MAX: Duration = Duration::from_millis(5);
/// It reads the clock after every so many of them.
const REQUESTS_PER_CHECK: usize = 4;

type SpawnedFuture = Pin<Box<dyn Future<Output = ()> + Send>>;

/// Runs the futures that a connection spawns. It is passed to the connection as its executor. Futures are spawned while the connection is
/// polled, and run as part of [`Self::run`].
#[derive(Clone, Default)]
pub struct ConnectionExecutor {
    spawned: Arc<Mutex<Vec<SpawnedFuture>>>,
    has_caught_up: Arc<AtomicBool>,
}

impl<F: Future<Output = ()> + Send + 'static> Executor<F> for ConnectionExecutor {
    fn execute(&self, work: F) {
        // A request that panics ends alone, as a task would, and the connection reports it to the client.
        let alone = AssertUnwindSafe(work).catch_unwind().map(drop);
        // The runtime's cooperative budget is for the whole task, and a request that uses it up would only make the others retry. Every
        // request is polled once before the connection is polled again.
        self.spawned.lock().push(Box::pin(unconstrained(alone)));
    }
}

impl ConnectionExecutor {
    /// Whether all requests that were ready have been polled, at some time since the last call. Until then the connection must not read
    /// more.
    pub fn take_caught_up(&self) -> bool {
        self.has_caught_up.swap(false, Ordering::Relaxed)
    }

    /// Runs `connection` together with its requests, which end when it does. `turns` has a permit for each thread, and is shared by all
    /// connections.
    pub async fn run<T>(self, turns: &Semaphore, connection: impl Future<Output = T>) -> T {
        let mut connection = pin!(connection);
        let mut works = FuturesUnordered::<SpawnedFuture>::new();
        let mut marker = Weak::new();
        let wake_flags = Arc::new(WakeFlags::default());
        let [works_waker, connection_waker] = [WORKS, CONNECTION]
            .map(|whose| Waker::from(Arc::new(FlagWaker { wake_flags: Arc::clone(&wake_flags), whose })));
        let mut turn = |outer: &mut Context<'_>| {
            wake_flags.begin(outer.waker());
            let (begun, mut fresh) = (Instant::now(), false);
            for _ in 0..ROUNDS_MAX {
                let mut is_cut_short = false;
                if wake_flags.was_raised(WORKS) || fresh {
                    let context = &mut Context::from_waker(&works_waker);
                    batch::run(|| {
                        let mut ended = 0;
                        while let Poll::Ready(Some(())) = works.poll_next_unpin(context) {
                            ended += 1;
                            if ended % REQUESTS_PER_CHECK == 0 && begun.elapsed() >= REQUESTS_TIME_MAX {
                                is_cut_short = true;
                                return wake_flags.raise(WORKS);
                            }
                        }
                    });
                }
                if !is_cut_short {
                    self.has_caught_up.store(true, Ordering::Relaxed);
                } else if marker.strong_count() == 0 {
                    // Requests are polled in the order of their wake-ups, so this runs after all that are ready now.
                    let has_caught_up = Arc::new(Arc::clone(&self.has_caught_up));
                    marker = Arc::downgrade(&has_caught_up);
                    works.push(Box::pin(async move { has_caught_up.store(true, Ordering::Relaxed) }));
                }
                if wake_flags.was_raised(CONNECTION)
                    && let Poll::Ready(ended) = connection.as_mut().poll(&mut Context::from_waker(&connection_waker))
                {
                    return Poll::Ready(Some(ended));
                }
                let mut spawned = self.spawned.lock();
                fresh = !spawned.is_empty();
                works.extend(spawned.drain(..));
                drop(spawned);
                if !fresh && wake_flags.end() {
                    return Poll::Pending;
                }
                if begun.elapsed() >= POLL_TIME_MAX {
                    break;
                }
            }
            wake_flags.raise(WORKS);
            Poll::Ready(None)
        };
        let ended = loop {
            if let Some(ended) = std::future::poll_fn(&mut turn).await {
                break ended;
            }
            let _turn = turns.acquire().await;
            // The runtime runs its other tasks and checks the sockets first.
            tokio::task::yield_now().await;
        };
        // Drops futures that were spawned in the last poll. They may hold references to this queue, and would keep it alive.
        let left = std::mem::take(&mut *self.spawned.lock());
        drop(left);
        ended
    }
}

/// The task is being polled, or waits for its turn.
const RUNS: u8 = 1;
/// Some of the requests can continue.
const WORKS: u8 = 2;
/// The connection can continue.
const CONNECTION: u8 = 4;

/// Records what can continue. Wake-ups during a poll are handled within that poll: the runtime would move the task to the end of its queue,
/// and wake another thread to take it over.
struct WakeFlags {
    task: AtomicWaker,
    state: AtomicU8,
}

impl Default for WakeFlags {
    /// At first, everything has to be polled.
    fn default() -> Self {
        Self { task: AtomicWaker::new(), state: AtomicU8::new(WORKS | CONNECTION) }
    }
}

impl WakeFlags {
    fn begin(&self, task: &Waker) {
        self.task.register(task);
        self.state.fetch_or(RUNS, Ordering::SeqCst);
    }

    fn raise(&self, whose: u8) {
        // An earlier wake-up has already woken the task.
        if self.state.fetch_or(whose, Ordering::SeqCst) == 0 {
            self.task.wake();
        }
    }

    fn was_raised(&self, whose: u8) -> bool {
        self.state.fetch_and(!whose, Ordering::SeqCst) & whose != 0
    }

    /// Ends the poll, unless something can continue.
    fn end(&self) -> bool {
        self.state.compare_exchange(RUNS, 0, Ordering::SeqCst, Ordering::SeqCst).is_ok()
    }
}

/// A waker for the requests or for the connection.
struct FlagWaker {
    wake_flags: Arc<WakeFlags>,
    whose: u8,
}

impl Wake for FlagWaker {
    fn wake(self: Arc<Self>) {
        self.wake_by_ref();
    }

    fn wake_by_ref(self: &Arc<Self>) {
        self.wake_flags.raise(self.whose);
    }
}

#[cfg(test)]
mod tests {
    use std::sync::atomic::{AtomicUsize, Ordering};

    use tokio::sync::{Barrier, mpsc, oneshot};

    use super::*;

    static TURNS: Semaphore = Semaphore::const_new(1);

    #[tokio::test]
    async fn work_goes_on_beside_the_connection_and_ends_with_it() {
        let executor = ConnectionExecutor::default();
        let (sender, mut receiver) = mpsc::channel(4);
        let (held, ended) = oneshot::channel::<()>();
        let connection = async {
            for number in 0..3 {
                let sender = sender.clone();
                executor.execute(async move { sender.send(number).await.expect("heard") });
            }
            executor.execute(async move {
                let _held = held;
                std::future::pending().await
            });
            let mut heard = Vec::new();
            while heard.len() < 3 {
                heard.push(receiver.recv().await.expect("said"));
            }
            heard.sort_unstable();
            heard
        };
        assert_eq!(executor.clone().run(&TURNS, connection).await, [0, 1, 2]);
        assert!(ended.await.is_err(), "dropped with the connection");
    }

    /// Threads wake the task while it runs, while it waits, and right before that. No wake-up is lost.
    #[tokio::test(flavor = "multi_thread", worker_threads = 2)]
    async fn calls_from_other_threads_are_heard() {
        for _ in 0..2_000 {
            let executor = ConnectionExecutor::default();
            let (asks, asked) = std::sync::mpsc::channel::<oneshot::Sender<()>>();
            let responses =
                std::thread::spawn(move || asked.into_iter().for_each(|ask| ask.send(()).expect("waited for")));
            let (sender, mut receiver) = mpsc::channel(8);
            let begins = executor.clone();
            let connection = async move {
                for _ in 0..8 {
                    let (ask, response) = oneshot::channel();
                    let (asks, sender) = (asks.clone(), sender.clone());
                    begins.execute(async move {
                        asks.send(ask).expect("somebody answers");
                        response.await.expect("answered");
                        sender.send(()).await.expect("heard");
                    });
                }
                for _ in 0..8 {
                    receiver.recv().await.expect("said");
                }
            };
            let run = executor.run(&TURNS, connection);
            tokio::time::timeout(std::time::Duration::from_secs(30), run).await.expect("no call is lost");
            responses.join().expect("ended");
        }
    }

    #[tokio::test]
    async fn busy_connections_take_turns_and_other_tasks_run_in_between() {
        let polls = Arc::new(AtomicUsize::new(0));
        for _ in 0..50 {
            let polls = Arc::clone(&polls);
            let busy = std::future::poll_fn(move |context| {
                polls.fetch_add(1, Ordering::Relaxed);
                context.waker().wake_by_ref();
                Poll::<()>::Pending
            });
            tokio::spawn(async move { ConnectionExecutor::default().run(&TURNS, busy).await });
        }
        while polls.load(Ordering::Relaxed) < 100 * ROUNDS_MAX {
            tokio::task::yield_now().await;
        }
        let before = polls.load(Ordering::Relaxed);
        for _ in 0..10 {
            tokio::spawn(async {}).await.expect("no panic");
        }
        let between = polls.load(Ordering::Relaxed) - before;
        assert!(between <= 20 * ROUNDS_MAX, "{between} polls of busy connections during ten steps of another task");
    }

    #[tokio::test]
    async fn requests_that_never_wait_leave_time_for_their_responses() {
        let (executor, ended) = (ConnectionExecutor::default(), Arc::new(AtomicUsize::new(0)));
        let (sender, mut receiver) = mpsc::unbounded_channel();
        for _ in 0..10 {
            let (sender, ended) = (sender.clone(), Arc::clone(&ended));
            executor.execute(async move {
                let begun = Instant::now();
                while begun.elapsed() < REQUESTS_TIME_MAX {}
                sender.send(ended.fetch_add(1, Ordering::Relaxed)).expect("heard");
            });
        }
        executor.run(&TURNS, receiver.recv()).await;
        assert_eq!(ended.load(Ordering::Relaxed), REQUESTS_PER_CHECK);
    }

    #[tokio::test]
    async fn work_that_panics_takes_nobody_along() {
        let executor = ConnectionExecutor::default();
        let (sender, receiver) = oneshot::channel();
        let connection = async {
            executor.execute(async { panic!("a test of panics") });
            executor.execute(async move { sender.send(7).expect("heard") });
            receiver.await.expect("said")
        };
        assert_eq!(executor.clone().run(&TURNS, connection).await, 7);
    }

    /// More requests than the runtime's budget allows in one poll, each of which needs all the others.
    #[tokio::test]
    async fn many_works_meet() {
        const WORKS: usize = 10_000;
        let executor = ConnectionExecutor::default();
        let (barrier, met) = (Arc::new(Barrier::new(WORKS + 1)), Arc::new(AtomicUsize::new(0)));
        let connection = async {
            for _ in 0..WORKS {
                let (barrier, met) = (Arc::clone(&barrier), Arc::clone(&met));
                executor.execute(async move {
                    barrier.wait().await;
                    met.fetch_add(1, Ordering::Relaxed);
                });
            }
            barrier.wait().await;
            while met.load(Ordering::Relaxed) < WORKS {
                tokio::task::yield_now().await;
            }
        };
        let run = executor.clone().run(&TURNS, connection);
        tokio::time::timeout(std::time::Duration::from_secs(60), run).await.expect("all have met");
    }
}
