//! Runs short jobs that may wait for the disk, on as few threads as keep it busy.
//!
//! To wake a thread for each job costs as much CPU as the job, because it finds nothing in the processor's caches. So jobs queue, and a
//! thread takes one after the other. While some are left, one further thread is on its way. It comes at once if the others wait for the
//! disk, and late if they keep the cores busy, when it is not needed.

use std::collections::VecDeque;
use std::sync::Arc;

use braid_world::world;
use parking_lot::Mutex;
use tokio::sync::oneshot;

type ReadJob = Box<dyn FnOnce() + Send>;

/// See the module's documentation. Callers limit the number of jobs, and with it that of threads.
#[derive(Default)]
pub struct ReadPool(Arc<Mutex<ReadJobQueue>>);

#[derive(Default)]
struct ReadJobQueue {
    jobs: VecDeque<ReadJob>,
    /// A thread was asked for, and has not looked for a job yet.
    thread_requested: bool,
}

impl ReadPool {
    /// Runs `work`, unless its result is no longer wanted by then. The receiver fails if it panics.
    pub fn run<T: Send + 'static, W: FnOnce() -> T + Send + 'static>(&self, work: W) -> oneshot::Receiver<T> {
        let (done, result) = oneshot::channel();
        let job = move || {
            if !done.is_closed() {
                _ = done.send(work());
            }
        };
        change(&self.0, |queue| queue.jobs.push_back(Box::new(job)));
        result
    }
}

/// Changes the queue, and makes sure that a thread comes if it has jobs afterwards.
fn change<T>(context: &Arc<Mutex<ReadJobQueue>>, how: impl FnOnce(&mut ReadJobQueue) -> T) -> T {
    let mut queue = context.lock();
    let changed = how(&mut queue);
    if !queue.jobs.is_empty() && !std::mem::replace(&mut queue.thread_requested, true) {
        drop(queue);
        let context = Arc::clone(context);
        world::off_thread(move || serve(&context));
    }
    changed
}

fn serve(context: &Arc<Mutex<ReadJobQueue>>) {
    let mut next = change(context, |queue| {
        queue.thread_requested = false;
        queue.jobs.pop_front()
    });
    while let Some(job) = next {
        job();
        world::run_idle_hook();
        next = change(context, |queue| queue.jobs.pop_front());
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_thread_takes_all_jobs_that_wait_but_none_that_nobody_wants() {
        let runtime = tokio::runtime::Builder::new_current_thread().max_blocking_threads(1).build().unwrap();
        runtime.block_on(async {
            let (readers, order) = (ReadPool::default(), Arc::new(Mutex::new(Vec::new())));
            let note = |number: u32| {
                let order = Arc::clone(&order);
                move || order.lock().push(number)
            };
            let (release, released) = std::sync::mpsc::channel::<()>();
            let first = readers.run(move || _ = released.recv());
            let other_work = world::off_thread(note(0));
            let wanted = [readers.run(note(1)), readers.run(note(2))];
            drop(readers.run(note(3)));
            drop(release);
            first.await.unwrap();
            futures::future::try_join_all(wanted).await.unwrap();
            other_work.await.unwrap();
            assert_eq!(*order.lock(), [1, 2, 0]);
        });
    }
}
