//! Runs the work of a host's threads as steps of one task, for simulations, in which everything runs in one thread. The world chooses the
//! order of the steps and how long they take. They run the same code as the threads.

use std::sync::Arc;
use std::time::Duration;

use braid_world::world;
use crossbeam_channel::Receiver;
use parking_lot::Mutex;

use crate::apply::{Applier, StepResult};
use crate::buffer_spill::Spiller;
use crate::context::HostContext;
use crate::liveness::store_liveness::MonotonicTime;
use crate::log_purge::LogPurger;
use crate::snapshot::{self};
use crate::tasks::HelperTask;
use crate::wakeup::Wakeup;
use crate::worker::RaftWorker;

/// Most tasks that the applier does in one turn. The number is random, so that it can fall behind the workers.
const APPLIED_MAX: u64 = 8;
/// Longest time in milliseconds that a disk takes to write a round's data.
const DISK_MS_MAX: u64 = 4;

/// The parts of a host that otherwise have threads of their own.
pub(crate) struct SimExecutor {
    pub core: Arc<HostContext>,
    pub workers: Vec<RaftWorker>,
    /// Each with the time until which it is busy with what it took last.
    pub appliers: Vec<(Applier, MonotonicTime)>,
    pub helpers: Receiver<HelperTask>,
    pub log_purger: LogPurger,
    pub spiller: Spiller,
}

impl SimExecutor {
    /// Gives each part one turn, starting with a random one. Returns how long there is nothing to do unless the wakeup is notified.
    fn round(&mut self) -> Duration {
        let first = world::random_u64() % 4;
        let mut rest = Duration::MAX;
        for part in 0..4 {
            rest = rest.min(match (first + part) % 4 {
                0 if world::log_hangs() => world::STUCK,
                0 => self.work(),
                1 => self.apply(),
                2 => self.run_helper(),
                _ => self
                    .log_purger
                    .run_once(None)
                    .unwrap_or(Duration::MAX)
                    .min(self.spiller.run_once(MonotonicTime::monotonic())),
            });
        }
        rest
    }

    fn work(&mut self) -> Duration {
        let mut rest = Duration::MAX;
        rotate(&mut self.workers);
        self.workers.retain_mut(|worker| match worker.run_once() {
            Some(time) => {
                rest = rest.min(time);
                true
            }
            None => false,
        });
        rest
    }

    fn apply(&mut self) -> Duration {
        rotate(&mut self.appliers);
        let rests = self.appliers.iter_mut().map(|(applier, busy_until)| Self::apply_some(applier, busy_until));
        rests.min().unwrap_or(Duration::MAX)
    }

    fn apply_some(applier: &mut Applier, busy_until: &mut MonotonicTime) -> Duration {
        let most = 1 + world::random_u64() % APPLIED_MAX;
        let busy = busy_until.since(MonotonicTime::monotonic());
        if !busy.is_zero() {
            return busy;
        }
        if world::is_stuck() {
            return world::STUCK;
        }
        let done = (0..most).take_while(|_| applier.step() == StepResult::Worked).count() as u64;
        if done > 0 {
            *busy_until = MonotonicTime::monotonic().plus(world::delay());
        }
        match done == most {
            true => Duration::ZERO,
            false => applier.idle_timeout().unwrap_or(Duration::MAX),
        }
    }

    fn run_helper(&mut self) -> Duration {
        match self.helpers.try_recv() {
            Ok(task) => {
                if matches!(task, HelperTask::Install(_))
                    && let Some(delay) = world::take_install_delay()
                {
                    let core = Arc::clone(&self.core);
                    tokio::spawn(async move {
                        tokio::time::sleep(delay).await;
                        core.schedule_helper(task);
                    });
                } else {
                    snapshot::run_task(&self.core, task);
                }
                Duration::ZERO
            }
            Err(_) => Duration::MAX,
        }
    }

    /// Finishes the remaining work after the workers have been told to stop.
    pub fn finish(&mut self) {
        while !self.workers.is_empty() {
            self.work();
        }
        while self.run_helper().is_zero()
            || self.appliers.iter_mut().any(|(applier, _)| applier.step() == StepResult::Worked)
        {}
    }
}

/// Lets a random one of several threads go first.
fn rotate<T>(threads: &mut [T]) {
    if threads.len() > 1 {
        threads.rotate_left(world::random_u64() as usize % threads.len());
    }
}

/// Runs until the task is cancelled, when the host is stopped.
pub(crate) async fn run(steps: Arc<Mutex<SimExecutor>>, wakeup: Arc<Wakeup>) {
    loop {
        let rest = steps.lock().round();
        if !rest.is_zero() {
            tokio::select! {
                biased;
                () = wakeup.notified() => {}
                () = tokio::time::sleep(rest) => {}
            }
        }
        let disk = world::random_u64() % (3 * DISK_MS_MAX);
        if disk < DISK_MS_MAX {
            tokio::time::sleep(Duration::from_millis(disk)).await;
        } else {
            tokio::task::yield_now().await;
        }
    }
}
