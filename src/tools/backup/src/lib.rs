//! `braid backup`, `braid restore` and `braid migrate`. They are clients of a cluster, and need no database.

use std::io;
use std::path::PathBuf;

use anyhow::Result;
use braid_command::stop::StopSignal;
use braid_proto::url::Url;
use futures::future::LocalBoxFuture;

pub mod args;
mod backup;
mod calls;
mod lag_metrics;
mod migrate;
mod restore;
pub mod simulated;
mod sort;
#[cfg(test)]
mod tests;

/// Boxed, because a future is compiled in the crate that polls it.
pub type CommandFuture<'a> = LocalBoxFuture<'a, Result<()>>;

/// What the commands need from the program that runs them.
pub trait ProgramHooks {
    fn stop_on_signals(&self) -> io::Result<StopSignal>;

    /// Starts recording metrics, and serving them at `urls` until `stop`.
    fn start_metrics<'a>(&self, urls: &'a [Url], stop: &'a StopSignal) -> CommandFuture<'a>;

    /// Serves a new cluster in `dir` at `url`, until a signal or a failure.
    fn serve_cluster<'a>(&self, url: &'a Url, dir: PathBuf) -> CommandFuture<'a>;
}

pub fn run_backup(program: &dyn ProgramHooks, args: args::backup::BackupArgs) -> CommandFuture<'_> {
    Box::pin(backup::run(program, args))
}

pub fn run_restore(program: &dyn ProgramHooks, args: args::restore::RestoreArgs) -> CommandFuture<'_> {
    Box::pin(restore::run(program, args))
}

pub fn run_migrate(program: &dyn ProgramHooks, args: args::migrate::MigrateArgs) -> CommandFuture<'_> {
    Box::pin(migrate::run(program, args))
}
