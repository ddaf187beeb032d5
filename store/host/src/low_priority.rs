//! Long work that is not urgent, on threads with low priority.

use std::io;
use std::sync::LazyLock;

pub use braid_world::low_priority::{at_low_priority, lower_priority};
use braid_world::world;
use tokio::runtime::{Builder, Runtime};
use tokio::task::JoinSet;

/// Gives a thread two fifths of another one's share of a busy CPU.
const NICER: i32 = 4;

/// For a thread that works in bursts, and has to keep up with requests. At their priority, each burst would halve their rate.
pub(crate) fn reduce_cpu_share() {
    #[cfg(target_os = "linux")]
    if let Err(error) = rustix::process::nice(NICER) {
        tracing::debug!(%error, "cannot lower the priority of a thread");
    }
}

/// [`at_low_priority`] for a caller that may block. If no thread can be started, the caller does the work.
pub fn blocking_at_low_priority<T: Send>(work: impl Fn() -> T + Sync) -> T {
    if world::is_simulated() {
        return work();
    }
    std::thread::scope(|scope| {
        let thread = std::thread::Builder::new().name("unhurried".to_owned()).spawn_scoped(scope, || {
            lower_priority();
            work()
        });
        thread.map_or_else(|_| work(), |thread| thread.join().unwrap_or_else(|panic| std::panic::resume_unwind(panic)))
    })
}

/// Runs `task`, and the connections that it opens, at low priority instead of on the request threads. Dropping the future aborts it.
pub(crate) async fn in_background<T: Send + 'static>(task: impl Future<Output = T> + Send + 'static) -> io::Result<T> {
    static RUNTIME: LazyLock<io::Result<Runtime>> = LazyLock::new(|| {
        Builder::new_multi_thread()
            .worker_threads(1)
            .thread_name("unhurried")
            .on_thread_start(lower_priority)
            .enable_all()
            .build()
    });
    // Without that runtime, a copy that delays requests is better than none.
    let Some(Ok(runtime)) = (!world::is_simulated()).then(|| &*RUNTIME) else { return Ok(task.await) };
    let mut tasks = JoinSet::new();
    tasks.spawn_on(task, runtime.handle());
    tasks.join_next().await.expect("just spawned").map_err(io::Error::other)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn tasks_and_blocking_work_yield_to_requests() {
        let niceness = || rustix::process::getpriority_process(None).unwrap();
        let low = at_low_priority(niceness).await.unwrap();
        assert_eq!(
            [in_background(async move { niceness() }).await.unwrap(), blocking_at_low_priority(niceness)],
            [low; 2]
        );
    }
}
