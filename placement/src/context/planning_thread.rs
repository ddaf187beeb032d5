//! The thread for all work that uses the leader's memory: heartbeats, routes, schedulers and administrators' requests.
//!
//! Such work holds a mutex for times that grow with the cluster. On request threads it would delay the sequencer and raft's messages, and
//! so would each request that waits for the mutex. Here it delays only its own kind.
//!
//! The thread only polls futures. Timers, connections and spawned tasks stay on the process's runtime. A simulation has no other threads,
//! so there the callers poll their own futures. [`crate::diagnostics::last_hour`] has a second such thread.

use std::convert::Infallible;
use std::panic::{AssertUnwindSafe, resume_unwind};
use std::sync::Arc;
use std::task::{Context, Poll};
use std::time::Duration;

use braid_proto::service::BoxFuture;
use braid_world::world;
use futures::stream::FuturesUnordered;
use futures::{FutureExt as _, StreamExt as _};
use parking_lot::Mutex;
use tokio::sync::{mpsc, oneshot};
use tokio::time::{Instant, sleep_until};
use tonic::Status;
use tonic::body::Body;
use tonic::codegen::Service;
use tonic::codegen::http::{Request, Response};
use tonic::server::NamedService;

/// Jobs that the thread has not begun. Further callers wait.
const QUEUED_MAX: usize = 1_024;
/// This call renews a proxy's right to serve, and does not use the leader's memory. It is answered on the request thread.
const FOLLOW_USERS: &str = "/braid.Users/FollowUsers";
pub const STORE_HEARTBEAT: &str = "/braid.Placement/StoreHeartbeat";
/// The longest time for which a heartbeat waits for others.
const BATCH_TIME: Duration = Duration::from_millis(20);
/// Heartbeats wait only if so many come in that time, as from 300 stores.
const BATCH_MIN: usize = 6;

/// A handle of the thread, which ends with its last handle or with the runtime.
#[derive(Clone)]
pub struct PlanningThread {
    /// `None` in a simulation.
    jobs: Option<mpsc::Sender<BoxFuture<()>>>,
}

impl PlanningThread {
    pub fn start() -> Self {
        if world::is_simulated() {
            return Self { jobs: None };
        }
        let (jobs, queue) = mpsc::channel(QUEUED_MAX);
        // A runtime that shuts down drops its tasks, and then waits for this thread.
        let (mut runtime_lives, runtime_ended) = oneshot::channel::<()>();
        tokio::spawn(async move { runtime_lives.closed().await });
        world::off_thread_in_steps(work(queue, runtime_ended));
        Self { jobs: Some(jobs) }
    }

    /// Runs `job` on the thread, and cancels it if the caller stops waiting. `None`: the runtime is shutting down.
    ///
    /// # Panics
    /// If `job` does.
    pub async fn run<T: Send + 'static>(&self, job: BoxFuture<T>) -> Option<T> {
        let Some(jobs) = &self.jobs else { return Some(job.await) };
        let (mut sender, receiver) = oneshot::channel();
        let watched = async move {
            let ended = tokio::select! {
                biased;
                () = sender.closed() => return,
                ended = AssertUnwindSafe(job).catch_unwind() => ended,
            };
            _ = sender.send(ended);
        };
        jobs.send(Box::pin(watched)).await.ok()?;
        Some(receiver.await.ok()?.unwrap_or_else(|panic| resume_unwind(panic)))
    }

    /// Waits until the jobs that were cancelled so far have been dropped.
    pub async fn settle(&self) {
        self.run::<()>(Box::pin(async {})).await;
    }

    /// Has the thread answer the calls of `service`.
    pub fn serve<S>(&self, service: S) -> PlanningService<S> {
        PlanningService { planning: self.clone(), service, batch: Arc::default() }
    }
}

async fn work(mut queue: mpsc::Receiver<BoxFuture<()>>, mut runtime_ended: oneshot::Receiver<()>) {
    let mut running = FuturesUnordered::<BoxFuture<()>>::new();
    loop {
        tokio::select! {
            biased;
            _ = &mut runtime_ended => return,
            Some(()) = running.next() => {}
            job = queue.recv() => match job {
                Some(job) => running.push(job),
                None => return,
            },
        }
    }
}

/// See [`PlanningThread::serve`].
#[derive(Clone)]
pub struct PlanningService<S> {
    planning: PlanningThread,
    service: S,
    batch: Arc<Mutex<HeartbeatBatch>>,
}

/// Heartbeats that go to the thread together. Waking it, and the request thread afterwards, costs more than a heartbeat does.
#[derive(Default)]
struct HeartbeatBatch {
    ends: Option<Instant>,
    count: usize,
    /// The one just before was large enough.
    waits: bool,
}

impl HeartbeatBatch {
    /// Adds a heartbeat. Returns until when it waits.
    fn join(&mut self, now: Instant) -> Option<Instant> {
        if self.ends.is_none_or(|ends| now >= ends) {
            let waits = self.count >= BATCH_MIN && self.ends.is_some_and(|ends| now < ends + BATCH_TIME);
            *self = Self { ends: Some(now + BATCH_TIME), count: 0, waits };
        }
        self.count += 1;
        self.ends.filter(|_| self.waits)
    }
}

impl<S: NamedService> NamedService for PlanningService<S> {
    const NAME: &'static str = S::NAME;
}

impl<S> Service<Request<Body>> for PlanningService<S>
where
    S: Service<Request<Body>, Response = Response<Body>, Error = Infallible> + Clone + Send + 'static,
    S::Future: Send + 'static,
{
    type Response = Response<Body>;
    type Error = Infallible;
    type Future = BoxFuture<Result<Response<Body>, Infallible>>;

    fn poll_ready(&mut self, context: &mut Context<'_>) -> Poll<Result<(), Infallible>> {
        self.service.poll_ready(context)
    }

    fn call(&mut self, request: Request<Body>) -> Self::Future {
        if request.uri().path() == FOLLOW_USERS {
            return Box::pin(self.service.call(request));
        }
        let planning = self.planning.clone();
        let may_wait = planning.jobs.is_some() && request.uri().path() == STORE_HEARTBEAT;
        let turn = if may_wait { self.batch.lock().join(Instant::now()) } else { None };
        let call: Self::Future = Box::pin(self.service.call(request));
        // Not "unavailable", which tells the caller that the call was certainly not executed.
        let stopped = || Ok(Status::unknown("this placement member is stopping").into_http());
        Box::pin(async move {
            if let Some(turn) = turn {
                sleep_until(turn).await;
            }
            planning.run(call).await.unwrap_or_else(stopped)
        })
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn a_job_ends_when_its_caller_leaves() {
        let planning = PlanningThread::start();
        let (held, mut dropped) = oneshot::channel::<()>();
        let endless = planning.run::<()>(Box::pin(async move {
            let _held = held;
            std::future::pending::<()>().await;
        }));
        assert_eq!(endless.now_or_never(), None);
        planning.settle().await;
        assert_eq!(dropped.try_recv(), Err(oneshot::error::TryRecvError::Closed));
    }

    #[test]
    fn a_handle_does_not_keep_the_runtime_from_ending() {
        let runtime = || tokio::runtime::Builder::new_current_thread().build().unwrap();
        let planning = runtime().block_on(async { PlanningThread::start() });
        assert_eq!(runtime().block_on(planning.run::<u8>(Box::pin(async { 7 }))), None);
    }

    #[test]
    fn heartbeats_wait_for_each_other_only_while_there_are_many() {
        let (mut batch, begun) = (HeartbeatBatch::default(), Instant::now());
        let at = |ms: u64| begun + Duration::from_millis(ms);
        assert!((0..10).all(|beat| batch.join(at(10 * beat)).is_none()));
        assert!((100..120).all(|ms| batch.join(at(ms)).is_none()));
        assert!((120..140).all(|ms| batch.join(at(ms)) == Some(at(140))));
        assert_eq!(batch.join(at(1_000)), None);
    }
}
