//! Restarts the process, because the next start can repair what this one cannot.

use std::fs;
use std::os::unix::process::CommandExt as _;
use std::path::Path;
use std::process::Command;
use std::sync::atomic::{AtomicBool, Ordering};

/// Whether this process may replace itself by a new start of its program.
static MAY_START_AGAIN: AtomicBool = AtomicBool::new(false);

/// Allows [`start_again`]. For programs that need nothing but their command line and environment to start.
pub fn let_start_again() {
    MAY_START_AGAIN.store(true, Ordering::Release);
}

/// Forbids [`start_again`], because another start would change nothing.
pub fn in_vain() {
    MAY_START_AGAIN.store(false, Ordering::Release);
}

pub fn may_start_again() -> bool {
    MAY_START_AGAIN.load(Ordering::Acquire)
}

/// Replaces this process by a new start of its program, as if it had been killed and restarted by a supervisor. Returns only if that fails.
pub fn start_again() {
    let mut words = std::env::args_os();
    let name = words.next().unwrap_or_default();
    tracing::warn!("restarting the process");
    // By the program's path, which gives the process its name. If that file has been removed, by the running program itself.
    let running = Path::new("/proc/self/exe");
    let program = fs::read_link(running).ok().filter(|path| path.exists());
    let error = Command::new(program.as_deref().unwrap_or(running)).arg0(name).args(words).exec();
    tracing::error!(%error, "automatic restart failed; restart the process manually");
}
