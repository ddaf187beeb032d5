//! Tracks the background tasks of this process that keep failing, so that `braid admin health` can report them.
//!
//! A task that retries after an error owns a [`TaskMonitor`], and tells it the result of every attempt. Heartbeats and the status of a
//! placement member carry [`failing_tasks`] to the placement leader.

use std::collections::BTreeMap;
use std::fmt::Display;
use std::sync::atomic::{AtomicU64, Ordering};
use std::time::Duration;

use braid_proto::pb::FailingTask;
use braid_world::world;
use parking_lot::Mutex;
use tokio::time::Instant;

/// A task is reported once its failed attempts span this time. Shorter failures are usual, for example during an election.
const REPORT_AFTER: Duration = Duration::from_secs(10);
/// The length at which an error is cut off in a report.
const ERROR_CHARS_MAX: usize = 400;
/// The most tasks in one report.
const TASKS_MAX: usize = 16;

/// The tasks to report, by the id of their monitor, each with the time of its first failed attempt.
static FAILING: Mutex<BTreeMap<u64, (Instant, FailingTask)>> = Mutex::new(BTreeMap::new());

/// Logs and reports the failures of one background task. Dropping the monitor withdraws its report.
#[derive(Debug)]
pub struct TaskMonitor {
    id: u64,
    action: String,
    /// The time of the first failed attempt since the last success, and the number of failed attempts.
    failures: Mutex<Option<(Instant, u32)>>,
}

impl TaskMonitor {
    /// `action` says what the task does, and completes the words "failed to".
    pub fn new(action: impl Into<String>) -> Self {
        static NEXT_ID: AtomicU64 = AtomicU64::new(0);
        Self { id: NEXT_ID.fetch_add(1, Ordering::Relaxed), action: action.into(), failures: Mutex::default() }
    }

    /// Records the result of an attempt, and returns its value if it has succeeded.
    pub fn record<T>(&self, result: Result<T, impl Display>) -> Option<T> {
        result.inspect(|_| self.clear()).map_err(|error| self.fail(&error)).ok()
    }

    /// Records a failed attempt, and returns how many attempts in a row have failed. The log gets the first, second, fourth and so on.
    pub fn fail(&self, error: &dyn Display) -> u32 {
        let (now, mut failures) = (Instant::now(), self.failures.lock());
        let (since, attempts) = failures.get_or_insert((now, 0));
        *attempts = attempts.saturating_add(1);
        if attempts.is_power_of_two() {
            tracing::warn!(%error, attempts = *attempts, "failed to {}; will retry", self.action);
        }
        if now - *since >= REPORT_AFTER {
            self.report(*since, error);
        }
        *attempts
    }

    /// Records a failure after which the task is not tried again. Such a failure is reported at once.
    pub fn give_up(&self, error: &dyn Display) {
        tracing::error!(%error, "failed to {}", self.action);
        let (since, _) = *self.failures.lock().get_or_insert((Instant::now(), 1));
        self.report(since, error);
    }

    /// Forgets the failures, because an attempt has succeeded or the task has nothing to do any more.
    pub fn clear(&self) {
        if self.failures.lock().take().is_some() {
            FAILING.lock().remove(&self.id);
        }
    }

    fn report(&self, since: Instant, error: &dyn Display) {
        // The machines of a simulation share one process, so each would report the tasks of all.
        if !world::is_simulated() {
            let error = error.to_string().chars().take(ERROR_CHARS_MAX).collect();
            FAILING.lock().insert(self.id, (since, FailingTask { action: self.action.clone(), error, seconds: 0 }));
        }
    }
}

impl Drop for TaskMonitor {
    fn drop(&mut self) {
        self.clear();
    }
}

/// The background tasks of this process that keep failing.
pub fn failing_tasks() -> Vec<FailingTask> {
    let report =
        |(since, task): &(Instant, FailingTask)| FailingTask { seconds: since.elapsed().as_secs(), ..task.clone() };
    FAILING.lock().values().take(TASKS_MAX).map(report).collect()
}

#[cfg(test)]
mod tests {
    use super::*;

    fn reported(action: &str) -> Option<(String, u64)> {
        failing_tasks().into_iter().find(|task| task.action == action).map(|task| (task.error, task.seconds))
    }

    #[tokio::test(start_paused = true)]
    async fn a_task_is_reported_while_its_failures_last() {
        let (monitor, twin) = (TaskMonitor::new("sweep"), TaskMonitor::new("sweep"));
        assert_eq!(monitor.fail(&"first"), 1);
        tokio::time::advance(REPORT_AFTER).await;
        assert_eq!(reported("sweep"), None, "a single failure may be an accident");
        assert_eq!(monitor.fail(&"second"), 2);
        assert_eq!(twin.record(Ok::<_, &str>(7)), Some(7));
        assert_eq!(reported("sweep"), Some(("second".to_owned(), REPORT_AFTER.as_secs())));
        monitor.record(Ok::<_, &str>(()));
        assert_eq!((reported("sweep"), monitor.fail(&"third")), (None, 1));
    }

    #[test]
    fn a_task_that_gives_up_is_reported_until_its_monitor_is_dropped() {
        let monitor = TaskMonitor::new("count");
        monitor.give_up(&"é".repeat(2 * ERROR_CHARS_MAX));
        assert_eq!(reported("count").map(|(error, _)| error), Some("é".repeat(ERROR_CHARS_MAX)));
        drop(monitor);
        assert_eq!(reported("count"), None);
    }
}
