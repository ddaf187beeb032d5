//! Requests to stop: the first SIGTERM or SIGINT stops the process gracefully, the second ends it at once.

use std::io;

pub use braid_command::stop::Stop;
use tokio::signal::unix::{Signal, SignalKind, signal};
use tracing::info;

use crate::{logging, notify};

/// Exit code after a second signal.
const EXIT_AT_ONCE: i32 = 130;

pub fn on_signals() -> io::Result<Stop> {
    let mut terminate = signal(SignalKind::terminate())?;
    let mut interrupt = signal(SignalKind::interrupt())?;
    let (sender, stop) = Stop::by_hand();
    tokio::spawn(async move {
        let first = either(&mut terminate, &mut interrupt).await;
        info!(signal = first, "shutting down; a second signal forces an immediate exit");
        notify::tell(notify::State::Stopping);
        sender.send_replace(true);
        let second = either(&mut terminate, &mut interrupt).await;
        info!(signal = second, "exiting immediately");
        logging::finish();
        std::process::exit(EXIT_AT_ONCE);
    });
    Ok(stop)
}

async fn either(terminate: &mut Signal, interrupt: &mut Signal) -> &'static str {
    tokio::select! {
        _ = terminate.recv() => "SIGTERM",
        _ = interrupt.recv() => "SIGINT",
    }
}
