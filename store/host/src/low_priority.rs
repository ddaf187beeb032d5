//! Long work that is not urgent, on threads with low priority.

pub use braid_world::low_priority::{at_low_priority, lower_priority};
use braid_world::world;

/// Gives a thread two fifths of another one's share of a busy CPU.
const NICER: i32 = 4;

/// For a thread that works in bursts, and has to keep up with requests. At their priority, each burst would halve their rate.
pub(crate) fn share_less() {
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
