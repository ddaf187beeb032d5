//! Redraws the screen when a key is pressed, an answer arrives, the terminal is resized, or a second has passed.

use std::pin::pin;
use std::process::ExitCode;
use std::time::{Duration, Instant};

use anyhow::{Context as _, Result};
use rustix::process::Signal;
use tokio::signal::unix::{SignalKind, signal};
use tokio::sync::{mpsc, watch};
use tokio::time::{MissedTickBehavior, interval};

use super::keys;
use super::last_state::LastState;
use super::poll;
use super::terminal::Terminal;
use super::view::Viewport;
use crate::connection::AdminSession;

/// Ages are shown in seconds.
const TICK: Duration = Duration::from_secs(1);

/// Shows the cluster until a key or a signal ends the program. After a signal, returns the exit code that shells use for it.
pub async fn run(connection: AdminSession, mut known: LastState) -> Result<ExitCode> {
    let watched = |kind| signal(kind).context("cannot install signal handlers");
    let mut hangup = watched(SignalKind::hangup())?;
    let mut interrupt = watched(SignalKind::interrupt())?;
    let mut terminate = watched(SignalKind::terminate())?;
    let mut quit = watched(SignalKind::quit())?;
    let mut suspend = watched(SignalKind::from_raw(Signal::TSTP.as_raw()))?;
    let mut continued = watched(SignalKind::from_raw(Signal::CONT.as_raw()))?;
    let mut resized = watched(SignalKind::window_change())?;
    let mut ticks = interval(TICK);
    ticks.set_missed_tick_behavior(MissedTickBehavior::Delay);

    let mut terminal = Terminal::enter()?;
    let mut keys = keys::read().context("cannot read keyboard input")?;
    let mut view = Viewport::default();
    let (queries, wished) = watch::channel(view.query(terminal.size()));
    let (tells, mut told) = mpsc::channel(1);
    let mut feed = pin!(poll::run(connection, wished, tells));
    loop {
        let size = terminal.size();
        terminal.draw(view.render(&known, Instant::now(), size), size)?;
        queries.send_if_modified(|query| {
            let before = std::mem::replace(query, view.query(size));
            before != *query
        });
        tokio::select! {
            never = &mut feed => match never {},
            Some(seen) = told.recv() => known.update(seen, Instant::now()),
            key = keys.recv() => {
                if view.on_key(key.context("the terminal was closed")?, &known, size) {
                    return Ok(ExitCode::SUCCESS);
                }
            }
            _ = hangup.recv() => return Ok(ExitCode::from(129)),
            _ = interrupt.recv() => return Ok(ExitCode::from(130)),
            _ = quit.recv() => return Ok(ExitCode::from(131)),
            _ = terminate.recv() => return Ok(ExitCode::from(143)),
            _ = suspend.recv() => terminal.suspend()?,
            _ = continued.recv() => terminal.reenter()?,
            _ = resized.recv() => {}
            _ = ticks.tick() => {}
        }
    }
}
