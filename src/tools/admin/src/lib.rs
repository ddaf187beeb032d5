//! `braid admin`: inspects and changes a running cluster.
//!
//! 1. `connection` calls placement's leader through an endpoint that answers. `rpc` maps each request to its gRPC call.
//! 2. A command sends requests and turns the results into an [`output`]: a table for people, JSON for programs.
//! 3. Commands print the risks that placement finds, and ask for confirmation (`dry_run`); long-running ones can be followed (`follow`).
//!
//! Exit codes: 0 if the command did what was asked, 1 if it was rejected or a check found a problem, 2 for an invalid command line. Only
//! `health` has its own.
//!
//! The crate also has [`top`].

use std::path::Path;
use std::process::ExitCode;

use anyhow::Result;
use braid_command::{confirm, key_text};
use futures::future::LocalBoxFuture;

use crate::args::{AdminArgs, AdminCommand};

pub mod args;
mod bundle;
mod cluster;
mod connection;
mod credential;
mod delete;
mod dry_run;
mod follow;
mod limit;
mod member;
mod operator;
pub mod output;
mod quota;
mod recent;
mod recover;
pub mod redact;
mod region;
mod rpc;
mod scheduler;
pub mod stderr;
mod store;
pub mod table;
mod tolerance;
pub mod top;
mod upgrade;
mod usage;

use connection::AdminSession;

/// Runs one command. `version` is that of the program. `export` carries out `recover --export`, which needs the store's engine.
///
/// Boxed, because a future is compiled in the crate that polls it.
pub fn run(
    args: AdminArgs,
    version: &'static str,
    export: fn(&Path) -> Result<()>,
) -> LocalBoxFuture<'static, Result<ExitCode>> {
    Box::pin(dispatch(args, version, export))
}

async fn dispatch(args: AdminArgs, version: &'static str, export: fn(&Path) -> Result<()>) -> Result<ExitCode> {
    if let AdminCommand::Recover(recover) = &args.command
        && let Some(dir) = &recover.export
    {
        return export(dir).map(|()| ExitCode::SUCCESS);
    }
    if let AdminCommand::Bundle(bundle) = &args.command {
        return bundle::run(&args.way, args.output, bundle, version).await.map(|()| ExitCode::SUCCESS);
    }
    let (connection, output) = (AdminSession::open(&args.way), args.output);
    if matches!(args.command, AdminCommand::Health) {
        return Ok(cluster::health::run(connection, output).await);
    }
    let connection = &mut connection?;
    match args.command {
        AdminCommand::Store(command) => store::run(connection, output, command).await,
        AdminCommand::Region(command) => region::run(connection, output, command).await,
        AdminCommand::Member(command) => member::run(connection, output, command).await,
        AdminCommand::Scheduler(command) => scheduler::run(connection, output, command).await,
        AdminCommand::Operator(command) => operator::run(connection, output, command).await,
        AdminCommand::Quota(command) => quota::run(connection, output, command).await,
        AdminCommand::Limit(command) => limit::run(connection, output, command).await,
        AdminCommand::Upgrade(command) => upgrade::run(connection, output, command).await,
        AdminCommand::Rebalance { dry_run: true, add, .. } => {
            output::print(output, &cluster::planned_copies::run(connection, add.unwrap_or(0)).await?)
        }
        AdminCommand::Rebalance { status: true, .. } => cluster::rebalance::status(connection, output).await,
        AdminCommand::Rebalance { timeout, .. } => cluster::rebalance::run(connection, output, timeout).await,
        AdminCommand::CanStop(args) => cluster::can_stop::run(connection, output, &args).await,
        AdminCommand::Recover(args) => recover::run(connection, output, args).await,
        AdminCommand::Recent(command) => recent::run(connection, output, command).await,
        AdminCommand::Usage(flags) => output::print(output, &usage::run(&args.way, &flags).await?),
        AdminCommand::Delete(flags) => delete::run(&args.way, output, &flags).await,
        AdminCommand::Credential => output::print(output, &credential::run(connection).await?),
        AdminCommand::Why => output::print(output, &cluster::why::run(connection).await?),
        AdminCommand::Status => output::print(output, &cluster::status::run(connection).await?),
        AdminCommand::Health | AdminCommand::Bundle(_) => unreachable!("handled above"),
    }
    .map(|()| ExitCode::SUCCESS)
}
