//! The `braid` program: parses the command line, runs the command, and reports any failure as one line and an exit code.

use std::io;
use std::path::Path;
use std::process::ExitCode;
use std::sync::OnceLock;

use anyhow::{Context as _, Result, anyhow};
use args::types::LogFormat;
use args::{Cli, Command};
use braid_placement::PlacementError;

mod args;
mod bootstrap;
mod certificates;
mod deferred_service;
mod listen;
mod logging;
mod man_pages;
mod memory;
mod metrics;
mod open_files;
mod program;
mod roles;
mod sd_notify;
mod security;
mod stop;
mod threads;

/// Exit code after `--force-new-cluster` was rejected. A supervisor must not retry: it would succeed during the next network outage.
const EXIT_RECOVERY_REJECTED: u8 = 4;

static VERSION: OnceLock<&str> = OnceLock::new();

#[global_allocator]
static ALLOCATOR: mimalloc::MiMalloc = mimalloc::MiMalloc;

/// Runs the command line of this process. `version` includes the commit id.
pub fn run(version: &'static str) -> ExitCode {
    VERSION.get_or_init(|| version);
    memory::keep_small();
    memory::return_large_blocks();
    memory::limit_allocator_caches();
    let cli = match args::parse(std::env::args_os()) {
        Ok(cli) => cli,
        Err(exit) => return exit.report(),
    };
    let log_format = cli.command.process().map_or(LogFormat::Text, |process| process.log_format);
    let code = start(cli).unwrap_or_else(|error| {
        logging::fatal(&error, log_format);
        match error.downcast_ref() {
            Some(PlacementError::RecoveryRefused(_)) => ExitCode::from(EXIT_RECOVERY_REJECTED),
            _ => ExitCode::FAILURE,
        }
    });
    logging::finish();
    code
}

/// The version given to [`run`]; in unit tests, that of the package.
fn version() -> &'static str {
    VERSION.get().unwrap_or(&env!("CARGO_PKG_VERSION"))
}

fn start(cli: Cli) -> Result<ExitCode> {
    if threads::can_wait(&cli.command) {
        braid_host::lower_priority();
    }
    if let Some(process) = cli.command.process() {
        braid_proto::election_timing::set(process.elections.read().0);
        if let Some(keys) = process.keys_at_once {
            braid_store_core::eval::set_batch_limits(keys);
        }
        if process.tiny_levels {
            braid_store::engine::use_tiny_levels();
        }
    }
    let mut builder = tokio::runtime::Builder::new_multi_thread();
    if cli.command.process().is_some() {
        // Only workers park. `on_thread_start` would also register the threads for blocking work.
        builder.on_thread_park(braid_world::cpu_saturation::register_thread);
    }
    let runtime = builder
        .worker_threads(threads::for_requests(&cli.command, threads::cores()))
        .enable_all()
        .build()
        .context("cannot start threads")?;
    let is_restore = matches!(&cli.command, Command::Restore(args) if args.branch.is_none());
    let ended = runtime.block_on(async {
        tokio::spawn(memory::release_free_memory());
        match cli.command {
            Command::Version => braid_admin::output::write(&format!("braid {}\n", version())),
            Command::Completion { shell } => man_pages::complete(shell),
            Command::Manual { folder } => man_pages::write(&folder),
            Command::Certificates(args) => certificates::run(&args),
            Command::Admin(args) => return braid_admin::run(args, version(), export).await,
            Command::Top(args) => return braid_admin::top::run(args).await,
            Command::Backup(args) => braid_backup::run_backup(&program::Braid, args).await,
            Command::Restore(args) => braid_backup::run_restore(&program::Braid, args).await,
            Command::Migrate(args) => braid_backup::run_migrate(&program::Braid, args).await,
            Command::Dev(args) => roles::dev::run(args).await,
            Command::Server(args) => return roles::server::run(args).await,
            Command::Placement(args) => return roles::placement::run(args).await,
            Command::Store(args) => roles::store::run(args).await,
            Command::Proxy(args) => roles::proxy::run(args).await,
        }
        .map(|()| ExitCode::SUCCESS)
    });
    if is_restore {
        // A thread may hang in the file system of a lost site.
        runtime.shutdown_background();
    }
    ended
}

/// Prints the keys in the data directory of a stopped store. Needs no cluster.
fn export(dir: &Path) -> Result<()> {
    braid_store::export(dir, &mut io::BufWriter::new(io::stdout().lock()))
        .map_err(|why| anyhow!("{}: {why}", dir.display()))
}
