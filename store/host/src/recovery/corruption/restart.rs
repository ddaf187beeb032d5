//! Restarts the process, because the next start can repair what this one cannot.

use std::fs;
use std::os::unix::process::CommandExt as _;
use std::path::Path;
use std::process::Command;
use std::sync::atomic::{AtomicBool, Ordering};

/// Whether this process may replace itself by a new start of its program.
static MAY_RESTART: AtomicBool = AtomicBool::new(false);

/// Allows [`restart_process`]. For programs that need nothing but their command line and environment to start.
pub fn allow_restart() {
    MAY_RESTART.store(true, Ordering::Release);
}

/// Forbids [`restart_process`], because another start would change nothing.
pub fn forbid_restart() {
    MAY_RESTART.store(false, Ordering::Release);
}

pub fn may_restart() -> bool {
    MAY_RESTART.load(Ordering::Acquire)
}

/// Replaces this process by a new start of its program, as if it had been killed and restarted by a supervisor. Returns only if that fails.
pub fn restart_process() {
    let mut words = std::env::args_os();
    let name = words.next().unwrap_or_default();
    tracing::warn!("restarting the process");
    // By the program's path, which gives the process its name. If that file has been removed, by the running program itself.
    let running = Path::new("/proc/self/exe");
    let program = fs::read_link(running).ok().filter(|path| path.exists());
    let error = Command::new(program.as_deref().unwrap_or(running)).arg0(name).args(words).exec();
    tracing::error!(%error, "automatic restart failed; restart the process manually");
}
