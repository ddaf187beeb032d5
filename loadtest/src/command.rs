//! The command line: one file for each subcommand, with its flags and its output.

use std::future::Future;
use std::path::Path;
use std::process::ExitCode;

use anyhow::Context;
use clap::{Args, Parser, Subcommand, ValueEnum};
use serde::Serialize;

use crate::client::EndpointAddress;
use crate::watch::ShapeChange;

mod check;
mod compare;
mod faults;
mod lifecycle;
mod load;
mod run;

/// Loads, measures and checks any etcd v3 endpoint.
#[derive(Debug, Parser)]
#[command(name = "loadtest", version, about, max_term_width = 100)]
pub struct Cli {
    #[command(subcommand)]
    command: Command,
}

#[derive(Debug, Subcommand)]
enum Command {
    /// Measure a workload on a running cluster, or a scenario on a temporary cluster
    Run(Box<run::RunArgs>),
    /// Measure three braid servers side by side with three etcd members
    Compare(compare::CompareArgs),
    /// Inject faults into a cluster and check the histories that clients record
    Faults(faults::FaultsArgs),
    /// Grow, repair and shrink a cluster of a given size under load, and measure each phase
    Lifecycle(lifecycle::LifecycleArgs),
    /// Fill a cluster with objects shaped like a Kubernetes registry
    Load(load::LoadDataArgs),
    /// Check the semantics, consistency or data of a running cluster
    Check(check::CheckCommand),
}

impl Cli {
    /// Executes the command line. Returns the program's exit code; an error means failure.
    pub fn run(self) -> anyhow::Result<ExitCode> {
        let done = match self.command {
            Command::Run(command) => command.run(),
            Command::Compare(command) => command.run(),
            Command::Faults(command) => return block_on(async { Ok(command.run().await) }),
            Command::Lifecycle(command) => block_on(command.run()),
            Command::Load(command) => block_on(command.run()),
            Command::Check(command) => block_on(command.run()),
        };
        done.map(|()| ExitCode::SUCCESS)
    }
}

/// Where the servers are.
#[derive(Debug, Clone, Args)]
struct Endpoints {
    /// Comma-separated endpoints, used round-robin
    #[arg(long, value_name = "URL,..", value_delimiter = ',', default_value = "http://127.0.0.1:2379")]
    endpoints: Vec<EndpointAddress>,
}

/// Shape of the watches. The default depends on the workload, and is part of the report.
#[derive(Debug, Clone, Copy, Args)]
struct WatchShape {
    /// Watch streams that all watches share [default: 10; 100 where each watch has its own key]
    #[arg(long, value_name = "N")]
    watch_streams: Option<usize>,
    /// TCP connections that the watch streams share [default: 10]
    #[arg(long, value_name = "N")]
    watch_connections: Option<usize>,
    /// Writers, each with one put in flight [default: 64]
    #[arg(long, value_name = "N")]
    writers: Option<usize>,
    /// Closed loop: maximum lag of the slowest watch, in puts [default: 256]
    #[arg(long, value_name = "N")]
    ahead: Option<usize>,
}

impl WatchShape {
    fn change(self) -> ShapeChange {
        ShapeChange {
            streams: self.watch_streams,
            connections: self.watch_connections,
            writers: self.writers,
            ahead: self.ahead,
        }
    }
}

/// Format of the result on standard output.
#[derive(Debug, Clone, Copy, PartialEq, Eq, ValueEnum)]
enum OutputFormatArgs {
    /// Text.
    Human,
    /// One JSON object.
    Json,
}

impl OutputFormatArgs {
    fn print<T: Serialize>(self, value: &T, human: impl FnOnce(&T)) -> anyhow::Result<()> {
        match self {
            Self::Human => human(value),
            Self::Json => println!("{}", serde_json::to_string_pretty(value)?),
        }
        Ok(())
    }
}

/// Runs a future on its own runtime.
fn block_on<T>(future: impl Future<Output = anyhow::Result<T>>) -> anyhow::Result<T> {
    tokio::runtime::Builder::new_multi_thread().enable_all().build()?.block_on(future)
}

/// Writes the file of an optional flag.
fn write(path: Option<&Path>, text: &str) -> anyhow::Result<()> {
    let Some(path) = path else { return Ok(()) };
    std::fs::write(path, text).with_context(|| format!("cannot write {}", path.display()))
}

fn mebibytes(bytes: u64) -> f64 {
    bytes as f64 / f64::from(1 << 20)
}

#[cfg(test)]
mod tests {
    use clap::CommandFactory;

    use super::*;

    #[test]
    fn the_command_line_is_consistent() {
        Cli::command().debug_assert();
    }

    #[test]
    fn endpoints_are_separated_by_commas() {
        let cli = Cli::try_parse_from(["loadtest", "load", "--keys", "5", "--endpoints", "a:1,http://b:2"]).unwrap();
        let Command::Load(command) = cli.command else { panic!("another command") };
        assert_eq!(command.endpoints.endpoints[1].url(), "http://b:2");
        assert!(Cli::try_parse_from(["loadtest", "load", "--endpoints", "nonsense"]).is_err());
    }
}
