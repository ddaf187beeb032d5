//! Requests to stop: the first SIGTERM or SIGINT stops the process gracefully, the second ends it at once.

use std::io;
use std::time::Duration;

pub use braid_command::stop::StopSignal;
use tokio::signal::unix::{Signal, SignalKind, signal};
use tracing::{info, warn};

use crate::{logging, sd_notify};

/// Exit code after a second signal.
const EXIT_AT_ONCE: i32 = 130;
/// How long destructors may take after a shutdown.
const EXIT_TIMEOUT: Duration = Duration::from_millis(500);

#[allow(unsafe_code, reason = "`process::exit` runs RocksDB's static destructors, which wait for its threads")]
// SAFETY: This is the signature in POSIX, and the call has no preconditions.
unsafe extern "C" {
    safe fn _exit(status: std::ffi::c_int) -> !;
}

pub fn on_signals() -> io::Result<StopSignal> {
    let mut terminate = signal(SignalKind::terminate())?;
    let mut interrupt = signal(SignalKind::interrupt())?;
    let (sender, stop) = StopSignal::manual();
    tokio::spawn(async move {
        let first = either(&mut terminate, &mut interrupt).await;
        info!(signal = first, "shutting down; a second signal forces an immediate exit");
        sd_notify::report_state(sd_notify::NotifyState::Stopping);
        sender.send_replace(true);
        let second = either(&mut terminate, &mut interrupt).await;
        info!(signal = second, "exiting immediately");
        logging::finish();
        std::process::exit(EXIT_AT_ONCE);
    });
    Ok(stop)
}

/// Ends the process successfully if its destructors take long. Closing RocksDB waits for flushes and compactions, and the runtime for scans
/// and snapshots. No acknowledged write depends on them.
#[allow(clippy::disallowed_methods, reason = "it outlives the runtime, and is not simulated")]
pub fn start_exit_watchdog() {
    let started = std::thread::Builder::new().name("exit-watchdog".to_owned()).spawn::<_, ()>(|| {
        std::thread::sleep(EXIT_TIMEOUT);
        info!("exiting without waiting for background work");
        logging::finish();
        _exit(0)
    });
    if let Err(error) = started {
        warn!(%error, "cannot start a thread; the exit waits for background work");
    }
}

async fn either(terminate: &mut Signal, interrupt: &mut Signal) -> &'static str {
    tokio::select! {
        _ = terminate.recv() => "SIGTERM",
        _ = interrupt.recv() => "SIGINT",
    }
}
