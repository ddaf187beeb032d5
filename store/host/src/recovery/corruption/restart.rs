//! Restarts the process, because the next start can repair what this one cannot.

use std::os::unix::process::CommandExt as _;
use std::path::Path;
use std::process::Command;
use std::{fs, io, thread};

use crossbeam_channel::Sender;
use parking_lot::Mutex;

/// Requests to the thread that restarts the process, each with a channel for the error. `None` if the process may not restart.
static REQUESTS: Mutex<Option<Sender<Sender<io::Error>>>> = Mutex::new(None);

/// Allows [`restart_process`]. For programs that need nothing but their command line and environment to start.
///
/// Call it on a thread of normal priority. A process inherits the priority of the thread that restarts it, and a background thread may not
/// raise its own. So a thread that is started here waits to do that.
///
/// # Errors
/// The thread cannot be started.
#[allow(clippy::disallowed_methods, reason = "a simulation never allows it")]
pub fn allow_restart() -> io::Result<()> {
    let (requests, received) = crossbeam_channel::bounded::<Sender<io::Error>>(0);
    let serve = move || received.iter().for_each(|failed| _ = failed.send(exec()));
    thread::Builder::new().name("restart".to_owned()).spawn(serve)?;
    *REQUESTS.lock() = Some(requests);
    Ok(())
}

/// Forbids [`restart_process`], because another start would change nothing.
pub fn forbid_restart() {
    *REQUESTS.lock() = None;
}

pub fn may_restart() -> bool {
    REQUESTS.lock().is_some()
}

/// Replaces this process by a new start of its program, as if it had been killed and restarted by a supervisor. Returns only if that fails
/// or is not allowed.
pub fn restart_process() {
    let Some(requests) = REQUESTS.lock().clone() else { return };
    tracing::warn!("restarting the process");
    let (failed, error) = crossbeam_channel::bounded(1);
    _ = requests.send(failed);
    let error = error.recv().unwrap_or_else(io::Error::other);
    tracing::error!(%error, "automatic restart failed; restart the process manually");
}

fn exec() -> io::Error {
    let mut words = std::env::args_os();
    let name = words.next().unwrap_or_default();
    // By the program's path, which gives the process its name. If that file has been removed, by the running program itself.
    let running = Path::new("/proc/self/exe");
    let program = fs::read_link(running).ok().filter(|path| path.exists());
    Command::new(program.as_deref().unwrap_or(running)).arg0(name).args(words).exec()
}

#[cfg(all(test, target_os = "linux"))]
mod tests {
    use super::*;
    use crate::low_priority::reduce_cpu_share;

    /// Set where the test runs as the process that restarts: the file to which each start adds its niceness.
    const STARTS: &str = "BRAID_TEST_STARTS";

    #[test]
    fn restart_from_background_thread_keeps_process_priority() {
        let niceness = format!("{}\n", rustix::process::getpriority_process(None).unwrap());
        if let Some(path) = std::env::var_os(STARTS) {
            let earlier = fs::read_to_string(&path).unwrap();
            fs::write(path, format!("{earlier}{niceness}")).unwrap();
            if earlier.is_empty() {
                allow_restart().unwrap();
                reduce_cpu_share();
                restart_process();
            }
            return;
        }
        let starts = tempfile::NamedTempFile::new().unwrap();
        let mut process = Command::new(std::env::current_exe().unwrap());
        process.arg("restart_from_background_thread_keeps_process_priority").env(STARTS, starts.path());
        assert!(process.output().unwrap().status.success());
        assert_eq!(fs::read_to_string(starts.path()).unwrap(), niceness.repeat(2));
    }
}
