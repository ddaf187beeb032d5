//! `braid backup`: stores the whole cluster in files, from which any moment since the oldest full backup can be restored.
//!
//! ```text
//!  create ─┬─ nothing there, or too old ─► full: all versions at one revision, by key range ─┐
//!          └─ otherwise ─► incremental: events of a watch since the last backup ─────────────┼─► destination: a directory, a bucket
//!  follow ─── the same repeatedly, while the watch stays open ───────────────────────────────┘
//! ```
//!
//! The manifest is written last, so a backup without one is recognised as incomplete. [`braid_archive`] defines the file formats.

use std::io::{self, Write as _};

use anyhow::Result;
use braid_command::terminal;
use braid_world::world;
use rustix::fs::Mode;

use crate::args::backup::{BackupArgs, BackupCommand};
use crate::{ProgramHooks, simulated};

mod activity;
mod backlog;
mod chain_check;
mod change_files;
mod complete_chain;
mod create;
mod customer_key;
pub mod destination;
mod destination_check;
mod destination_hold;
mod file_writer;
mod follow;
pub mod full;
mod heartbeat;
pub mod history_hold;
pub mod https;
mod incremental;
mod injected_bugs;
mod list;
pub mod metadata;
mod part;
pub mod point_in_time;
mod prune;
pub mod read;
mod report;
pub mod schedule;
#[cfg(test)]
mod tests;
mod upload;
pub mod verify;

/// Makes all files and directories that this process creates private to its user: they contain all data and password hashes.
pub fn make_private_files() {
    _ = rustix::process::umask(Mode::RWXG | Mode::RWXO);
}

pub async fn run(program: &dyn ProgramHooks, args: BackupArgs) -> Result<()> {
    make_private_files();
    match args.command {
        BackupCommand::Create { dest, full, no_hash, next_within, pace } => {
            create::run(&args.connection, &dest.dest, full, !no_hash, next_within, pace.rate).await
        }
        BackupCommand::Follow { dest, every, pace, listen_metrics_urls } => {
            follow::run(program, &args.connection, &dest.dest, every, pace.rate, &listen_metrics_urls).await
        }
        BackupCommand::List { dest, simple } => list::run(&dest.dest, simple).await,
        BackupCommand::Verify { dest, level, resume_from } => {
            verify::run(&dest.dest, level, resume_from.as_ref()).await
        }
        BackupCommand::Forget { dest } => report::forget(&args.connection, &dest.dest).await,
        BackupCommand::Prune { dest, keep, older_than, dry_run } => {
            prune::run(&dest.dest, keep as usize, older_than, dry_run).await
        }
    }
}

/// Prints a line. Errors are ignored, because the backup does not depend on anyone reading the output.
pub fn say(line: impl std::fmt::Display) {
    if let Some(simulated) = simulated::here() {
        simulated.print(&line.to_string());
    } else if cfg!(test) {
        // Shown if the test fails.
        println!("{line}");
    } else {
        _ = writeln!(io::stdout(), "{line}");
    }
}

/// The same on stderr.
pub fn note(line: impl std::fmt::Display) {
    match simulated::here() {
        Some(simulated) => simulated.print(&line.to_string()),
        None => _ = writeln!(io::stderr(), "{line}"),
    }
}

/// The same for a warning.
pub fn warn(line: impl std::fmt::Display) {
    note(format_args!("warning: {line}"));
}

/// Warns of variables for `flags`, which have none: a server's environment would otherwise change what a command does.
pub fn warn_of_variables(flags: &[&str]) {
    for flag in flags {
        let variable = format!("BRAID_{}", flag.replace('-', "_").to_uppercase());
        if std::env::var_os(&variable).is_some_and(|value| !value.is_empty()) {
            warn(format_args!("{variable} has no effect on this command: specify --{flag}, for a unit in OPTIONS"));
        }
    }
}

/// Prints a line of what the command was run for. If the disk is full, the command has failed.
pub fn print(line: impl std::fmt::Display) -> Result<()> {
    let Some(simulated) = simulated::here() else { return terminal::write(&format!("{line}\n")) };
    simulated.print(&line.to_string());
    Ok(())
}

/// Seconds since 1970, rounded up, so that everything observed so far happened no later than this.
pub fn now() -> i64 {
    i64::try_from(world::unix_ms().div_ceil(1_000)).unwrap_or(i64::MAX)
}

/// A number of bytes for people.
fn size(bytes: u64) -> String {
    indicatif::BinaryBytes(bytes).to_string()
}
