//! `braid backup`, `braid restore` and `braid migrate`. They are clients of a cluster, and need no database.

use std::io;
use std::path::PathBuf;

use anyhow::Result;
use braid_command::stop::Stop;
use braid_proto::url::Url;

pub mod args;
mod backup;
mod behind;
mod calls;
#[cfg(test)]
mod local;
mod migrate;
mod restore;

pub use backup::run as run_backup;
pub use migrate::run as run_migrate;
pub use restore::run as run_restore;

/// What the commands need from the program that runs them.
pub trait Program {
    /// Starts watching for signals.
    fn stop_on_signals(&self) -> io::Result<Stop>;

    /// Starts recording metrics, and serving them at `urls` until `stop`.
    fn start_metrics(&self, urls: &[Url], stop: &Stop) -> impl Future<Output = Result<()>>;

    /// Serves a new cluster in `folder` at `url`, until a signal or a failure.
    fn serve_cluster(&self, url: &Url, folder: PathBuf) -> impl Future<Output = Result<()>>;
}
