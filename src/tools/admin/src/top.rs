//! `braid top`: a live view of the console's first two screens in a terminal.
//!
//! ```text
//!  poll ──TopQueryResult──► LastState ─┐
//!                                      ├─► layout (pure): lines ──► terminal
//!  keys ──KeyPress────────► Viewport ──┘
//!                            └──TopQuery──► poll: what is on the screen is asked for, and nothing else
//! ```
//!
//! The terminal is not touched before the first response, so a wrong address or password is reported in one line, as by `braid admin`.
//! After that, only the user ends it.

use std::io;
use std::process::ExitCode;
use std::time::Instant;

use anyhow::Result;
use futures::future::LocalBoxFuture;

use crate::args::top::TopArgs;
use crate::cluster::health::UNKNOWN;
use crate::connection::AdminSession;
use crate::output;
use crate::stderr::{print_stderr, with_causes};
use crate::table::columns;
use last_state::LastState;
use poll::{TopQuery, TopQueryResult, figures, health};

mod event_loop;
mod health_screen;
mod keys;
mod last_state;
mod layout;
mod poll;
mod regions_screen;
mod terminal;
mod view;

/// The number of regions listed without a terminal.
const REGIONS_ONCE: u32 = 20;

/// Shows both screens, until the user quits or only once.
pub fn run(args: TopArgs) -> LocalBoxFuture<'static, Result<ExitCode>> {
    Box::pin(run_until_quit(args))
}

async fn run_until_quit(args: TopArgs) -> Result<ExitCode> {
    let begun = async {
        let mut connection = AdminSession::open(&args.way)?;
        match health(&mut connection).await {
            TopQueryResult::Unanswered(why) => anyhow::bail!(why),
            seen => Ok((connection, seen)),
        }
    };
    let (connection, seen) = match begun.await {
        Ok(begun) => begun,
        Err(error) => {
            print_stderr(format_args!("braid: {}\n", with_causes(&error)));
            return Ok(ExitCode::from(UNKNOWN));
        }
    };
    let mut known = LastState::default();
    known.update(seen, Instant::now());
    if args.once || !terminal::is_interactive() {
        return once(connection, known).await;
    }
    event_loop::run(connection, known).await
}

/// Prints both screens, one below the other. Has the exit codes of `braid admin health`.
async fn once(mut connection: AdminSession, mut known: LastState) -> Result<ExitCode> {
    for query in [TopQuery::Overview, TopQuery::Regions { from: Default::default(), limit: REGIONS_ONCE }] {
        known.update(figures(&mut connection, &query).await, Instant::now());
        // Without a leader, the second query would wait for the same timeout again.
        if known.missing.is_some() {
            break;
        }
    }
    let room = columns(io::stdout()).unwrap_or(usize::MAX);
    output::write(&view::both(&known, Instant::now(), room))?;
    Ok(ExitCode::from(known.code()))
}
