//! A store's background tasks, which start and stop together.

use tokio::sync::watch;
use tokio::task::JoinHandle;

/// Dropping this value also ends the tasks, but does not wait for them.
#[derive(Default)]
pub struct StoreTasks {
    stop: watch::Sender<bool>,
    running: Vec<(&'static str, JoinHandle<()>)>,
}

impl StoreTasks {
    /// Starts `task`, which a stop cancels wherever the task waits. `name` says what the task does.
    pub fn spawn(&mut self, name: &'static str, task: impl Future<Output = ()> + Send + 'static) {
        self.spawn_graceful(name, |mut stop| async move {
            tokio::select! {
                biased;
                _ = stop.changed() => {}
                () = task => {}
            }
        });
    }

    /// Starts a task that ends by itself after the signal, because it must first finish its work on other threads. That work keeps the
    /// database open.
    pub fn spawn_graceful<F>(&mut self, name: &'static str, task: impl FnOnce(watch::Receiver<bool>) -> F)
    where
        F: Future<Output = ()> + Send + 'static,
    {
        self.running.push((name, tokio::spawn(task(self.stop_signal()))));
    }

    /// A signal that changes when the store stops, or is dropped.
    pub fn stop_signal(&self) -> watch::Receiver<bool> {
        self.stop.subscribe()
    }

    /// Signals all tasks at once, and waits until all have ended.
    pub async fn stop(self) {
        self.stop.send_replace(true);
        for (name, task) in self.running {
            if let Err(error) = task.await {
                tracing::error!(task = name, %error, "a background task of the store has failed");
            }
        }
    }
}

#[cfg(test)]
mod tests {
    use std::sync::Arc;

    use super::*;

    #[tokio::test]
    async fn stop_cancels_plain_tasks_and_waits_for_graceful_ones_despite_a_panic() {
        let (mut tasks, database) = (StoreTasks::default(), Arc::new(()));
        let (plain, graceful) = (Arc::clone(&database), Arc::clone(&database));
        let (finish, mut finished) = tokio::sync::oneshot::channel();
        tasks.spawn("panic", async { panic!("as the test wants") });
        tasks.spawn("wait for ever", async move {
            std::future::pending::<()>().await;
            drop(plain);
        });
        tasks.spawn_graceful("clean up", |mut stop| async move {
            _ = stop.changed().await;
            tokio::task::yield_now().await;
            _ = finish.send(());
            drop(graceful);
        });
        tokio::task::yield_now().await;
        assert_eq!(Arc::strong_count(&database), 3);
        tasks.stop().await;
        assert_eq!((Arc::strong_count(&database), finished.try_recv()), (1, Ok(())));
    }
}
