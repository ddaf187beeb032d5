//! Long work that is not urgent, on threads with low priority.

use std::io;

use tokio::sync::oneshot;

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

/// Does `work` on a thread of its own, with low priority.
///
/// # Errors
/// The machine cannot start another thread, or `work` has panicked.
#[allow(clippy::disallowed_methods, reason = "in a simulation it is a task")]
pub async fn at_low_priority<T: Send + 'static>(work: impl FnOnce() -> T + Send + 'static) -> io::Result<T> {
    if world::is_simulated() {
        return world::off_thread(work).await.map_err(io::Error::other);
    }
    let (sender, receiver) = oneshot::channel();
    std::thread::Builder::new().name("unhurried".to_owned()).spawn(move || {
        lower_priority();
        _ = sender.send(work());
    })?;
    receiver.await.map_err(io::Error::other)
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
}
