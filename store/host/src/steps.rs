//! Runs the work of a host's threads as steps of one task, for simulations, in which everything runs in one thread. The world chooses the
//! order of the steps and how long they take. They run the same code as the threads.

use std::sync::Arc;
use std::time::Duration;

use braid_proto::world;
use crossbeam_channel::Receiver;
use parking_lot::Mutex;

use crate::apply::{Applier, Did};
use crate::bell::Bell;
use crate::garbage::Garbage;
use crate::host::Core;
use crate::snapshot::{self, HelperTask};
use crate::spill::Spiller;
use crate::support::Now;
use crate::worker::Worker;

/// Most tasks that the applier does in one turn. The number is random, so that it can fall behind the workers.
const APPLIED_MAX: u64 = 8;
/// Longest time in milliseconds that a disk takes to write a round's data.
const DISK_MS_MAX: u64 = 4;

/// The parts of a host that otherwise have threads of their own.
pub(crate) struct Steps {
    pub core: Arc<Core>,
    pub workers: Vec<Worker>,
    pub applier: Applier,
    pub helpers: Receiver<HelperTask>,
    pub garbage: Garbage,
    pub spiller: Spiller,
    /// Until then the applier is busy with what it took last.
    pub applies_until: Now,
}

impl Steps {
    /// Gives each part one turn, starting with a random one. Returns how long there is nothing to do unless the bell rings.
    fn round(&mut self) -> Duration {
        let first = world::draw() % 4;
        let mut rest = Duration::MAX;
        for part in 0..4 {
            rest = rest.min(match (first + part) % 4 {
                0 if world::log_hangs() => world::STUCK,
                0 => self.work(),
                1 => self.apply(1 + world::draw() % APPLIED_MAX),
                2 => self.help(),
                _ => self.garbage.turn(None).unwrap_or(Duration::MAX).min(self.spiller.turn(Now::monotonic())),
            });
        }
        rest
    }

    fn work(&mut self) -> Duration {
        let mut rest = Duration::MAX;
        self.workers.retain_mut(|worker| match worker.turn() {
            Some(time) => {
                rest = rest.min(time);
                true
            }
            None => false,
        });
        rest
    }

    fn apply(&mut self, most: u64) -> Duration {
        let busy = self.applies_until.since(Now::monotonic());
        if !busy.is_zero() {
            return busy;
        }
        if world::is_stuck() {
            return world::STUCK;
        }
        let done = (0..most).take_while(|_| self.applier.step() == Did::Something).count() as u64;
        if done > 0 {
            self.applies_until = Now::monotonic().plus(world::delay());
        }
        match done == most {
            true => Duration::ZERO,
            false => self.applier.rest().unwrap_or(Duration::MAX),
        }
    }

    fn help(&mut self) -> Duration {
        match self.helpers.try_recv() {
            Ok(task) => {
                snapshot::carry_out(&self.core, task);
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
        while self.help().is_zero() || self.applier.step() == Did::Something {}
    }
}

/// Runs until the task is cancelled, when the host is stopped.
pub(crate) async fn run(steps: Arc<Mutex<Steps>>, bell: Arc<Bell>) {
    loop {
        let rest = steps.lock().round();
        if !rest.is_zero() {
            tokio::select! {
                biased;
                () = bell.rung() => {}
                () = tokio::time::sleep(rest) => {}
            }
        }
        let disk = world::draw() % (3 * DISK_MS_MAX);
        if disk < DISK_MS_MAX {
            tokio::time::sleep(Duration::from_millis(disk)).await;
        } else {
            tokio::task::yield_now().await;
        }
    }
}
