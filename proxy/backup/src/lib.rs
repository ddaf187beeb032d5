//! `braid backup`, `braid restore` and `braid migrate`. They are clients of a cluster, and need no database.

use std::io;
use std::path::PathBuf;

use anyhow::Result;
use braid_command::stop::StopSignal;
use braid_proto::url::Url;
use futures::future::LocalBoxFuture;

pub mod args;
mod backup;
mod behind;
mod calls;
mod migrate;
mod restore;
mod sort;
#[cfg(test)]
mod tests;

/// Boxed, because a future is compiled in the crate that polls it.
pub type Task<'a> = LocalBoxFuture<'a, Result<()>>;

/// What the commands need from the program that runs them.
pub trait Program {
    fn stop_on_signals(&self) -> io::Result<StopSignal>;

    /// Starts recording metrics, and serving them at `urls` until `stop`.
    fn start_metrics<'a>(&self, urls: &'a [Url], stop: &'a StopSignal) -> Task<'a>;

    /// Serves a new cluster in `folder` at `url`, until a signal or a failure.
    fn serve_cluster<'a>(&self, url: &'a Url, folder: PathBuf) -> Task<'a>;
}

pub fn run_backup(program: &dyn Program, args: args::backup::BackupArgs) -> Task<'_> {
    Box::pin(backup::run(program, args))
}

pub fn run_restore(program: &dyn Program, args: args::restore::RestoreArgs) -> Task<'_> {
    Box::pin(restore::run(program, args))
}

pub fn run_migrate(program: &dyn Program, args: args::migrate::MigrateArgs) -> Task<'_> {
    Box::pin(migrate::run(program, args))
}
