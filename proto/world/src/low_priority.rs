//! Long work that is not urgent, on threads with low priority.

use std::io;
use std::sync::LazyLock;

use tokio::runtime::{Builder, Runtime};

use crate::world;

/// See `nice(1)`.
const NICENESS: i32 = 10;

/// Lowers the priority of the calling thread, and of threads that it starts from now on.
pub fn lower_priority() {
    // On Linux this affects the calling thread. Elsewhere it would affect the whole process.
    #[cfg(target_os = "linux")]
    if let Err(error) = rustix::process::setpriority_process(None, NICENESS) {
        tracing::debug!(%error, "cannot lower the priority of a thread");
    }
}

/// Does `work` on another thread, with low priority. Such a thread waits some seconds for more work: a new one for each page of a backup
/// would also have to fault all its memory in.
///
/// # Errors
/// The pool of threads cannot be created, or `work` has panicked.
#[allow(clippy::disallowed_methods, reason = "in a simulation it is a task")]
pub async fn at_low_priority<T: Send + 'static>(work: impl FnOnce() -> T + Send + 'static) -> io::Result<T> {
    /// Only its blocking threads are used.
    static POOL: LazyLock<io::Result<Runtime>> = LazyLock::new(|| {
        Builder::new_current_thread().thread_name("unhurried").on_thread_start(lower_priority).build()
    });
    if world::is_simulated() {
        return world::off_thread(work).await.map_err(io::Error::other);
    }
    POOL.as_ref().map_err(io::Error::other)?.spawn_blocking(work).await.map_err(io::Error::other)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[tokio::test]
    async fn it_gives_way_and_says_when_it_fails() {
        let priority = || rustix::process::getpriority_process(None).expect("a number");
        let before = priority();
        assert_eq!(at_low_priority(priority).await.expect("room"), before.max(NICENESS));
        assert_eq!(priority(), before, "other threads keep theirs");
        assert!(at_low_priority(|| panic!("it was to fail")).await.is_err());
    }

    #[tokio::test]
    async fn threads_are_used_again() {
        let mut threads = std::collections::HashSet::new();
        for _ in 0..200 {
            threads.insert(at_low_priority(|| std::thread::current().id()).await.expect("room"));
        }
        assert!(threads.len() < 50, "{} threads", threads.len());
    }
}
