//! The command line: the flags of each role, and where settings come from.
//!
//! The first of these that is set applies: the flag, the environment variable `BRAID_<FLAG>`, etcd's variable `ETCD_<FLAG>`, the key of the
//! same name in the file given with `--config-file`, the default. Flags that etcd also has keep its names and meanings; [`etcd`] says what
//! happens to its other flags.
//!
//! 1. [`go_flags`] rewrites flags for clap, because etcd accepts them in Go's syntax. [`lists`] removes empty entries.
//! 2. clap reads flags and environment ([`layers`] gives every flag its variable).
//! 3. The values of a config file ([`mod@file`]) and of etcd's variables ([`etcd_env`]) become defaults, and the line is parsed again.
//! 4. If the line is invalid, the error is one line of text ([`usage`]), not a page. Messages for the log are kept until logging has
//!    started ([`SettingRemark`]).
//!
//! Settings are checked against each other where they are used (`braid_member::cluster`, `crate::roles`).

use std::ffi::{OsStr, OsString};
use std::path::{Path, PathBuf};

use braid_admin::args::AdminArgs;
use braid_admin::args::top::TopArgs;
use braid_backup::args::{backup, migrate, restore};
use braid_proxy::ETCD_VERSION;
use clap::{ArgMatches, CommandFactory, FromArgMatches, Parser, Subcommand};

pub mod auth;
pub mod compaction;
pub mod discovery;
pub mod effective;
pub mod elections;
pub mod etcd;
mod etcd_env;
mod file;
mod go_flags;
pub mod groups;
mod headings;
pub mod http;
mod ignored;
mod layers;
pub mod lists;
pub mod replica_check;
pub mod roles;
pub mod security;
pub mod types;
pub mod usage;

use effective::EffectiveSettings;
use etcd::SettingRemark;
use etcd_env::EnvVariables;
use file::ConfigFile;
use usage::ParseExit;

use crate::version;

/// Commands that start a process.
const ROLES: [&str; 5] = ["dev", "server", "placement", "store", "proxy"];

/// A sharded, multi-raft key-value store with etcd's v3 API.
#[derive(Parser, Debug)]
#[command(name = "braid", version = version())]
pub struct Cli {
    #[command(subcommand)]
    pub command: Command,
}

/// The commands of the binary.
#[derive(Subcommand, Debug)]
#[allow(clippy::large_enum_variant, reason = "a process has one")]
pub enum Command {
    /// Runs a single-process development cluster that serves etcd v3 on 127.0.0.1:2379 and stores its data in a directory
    Dev(roles::DevArgs),
    /// Runs a placement member, a store and a proxy in one process; each server replaces one etcd member
    Server(roles::ServerArgs),
    /// Runs a member of the placement driver, which tracks the location of regions and assigns revisions
    Placement(roles::PlacementArgs),
    /// Runs a store, which holds region replicas
    Store(roles::StoreArgs),
    /// Runs a stateless proxy, which serves etcd v3 to clients
    Proxy(roles::ProxyArgs),
    /// Inspects and manages a running cluster
    Admin(AdminArgs),
    /// Shows cluster health and data distribution live in the terminal
    Top(TopArgs),
    /// Backs up a running cluster to a directory or bucket; lists, verifies and deletes backups
    Backup(backup::BackupArgs),
    /// Restores a braid or etcd backup into a new cluster; with --prefix, --from or --to, overwrites live keys and can lose data
    ///
    /// For a new cluster, run it once, after starting the servers with empty data directories.
    Restore(restore::RestoreArgs),
    /// Migrates all data from a running etcd to a new cluster, preserving revisions
    Migrate(migrate::MigrateArgs),
    /// Generates a CA and signs server, peer and client certificates with it
    Certificates(roles::CertificatesArgs),
    /// Prints a shell completion script: source <(braid completion bash)
    Completion {
        /// Shell to generate the script for
        shell: clap_complete::Shell,
    },
    /// Generates a man page for each command
    #[command(hide = true)]
    Manual {
        /// Output directory
        #[arg(value_name = "DIR")]
        folder: PathBuf,
    },
    /// Prints the version
    Version,
}

impl Command {
    /// The settings that every server process has; `None` for other commands.
    pub fn process(&self) -> Option<&groups::ProcessArgs> {
        match self {
            Self::Dev(args) => Some(&args.process),
            Self::Server(args) => Some(&args.process),
            Self::Placement(args) => Some(&args.process),
            Self::Store(args) => Some(&args.process),
            Self::Proxy(args) => Some(&args.process),
            Self::Admin(_)
            | Self::Top(_)
            | Self::Backup(_)
            | Self::Restore(_)
            | Self::Migrate(_)
            | Self::Certificates(_) => None,
            Self::Completion { .. } | Self::Manual { .. } | Self::Version => None,
        }
    }

    fn process_mut(&mut self) -> Option<&mut groups::ProcessArgs> {
        match self {
            Self::Dev(args) => Some(&mut args.process),
            Self::Server(args) => Some(&mut args.process),
            Self::Placement(args) => Some(&mut args.process),
            Self::Store(args) => Some(&mut args.process),
            Self::Proxy(args) => Some(&mut args.process),
            Self::Admin(_)
            | Self::Top(_)
            | Self::Backup(_)
            | Self::Restore(_)
            | Self::Migrate(_)
            | Self::Certificates(_) => None,
            Self::Completion { .. } | Self::Manual { .. } | Self::Version => None,
        }
    }
}

/// Parses a command line, with the environment and the config file that they name.
pub fn parse(argv: impl IntoIterator<Item = OsString>) -> Result<Cli, ParseExit> {
    parse_with(argv, &EnvVariables::of(std::env::vars_os()))
}

/// The same, with the given variables of etcd.
fn parse_with(argv: impl IntoIterator<Item = OsString>, variables: &EnvVariables) -> Result<Cli, ParseExit> {
    let command = layers::with_environment(command());
    let argv = lists::on_line(&command, called_etcd(&command, argv.into_iter().collect())?);
    let role = argv.get(1).and_then(|word| word.to_str()).filter(|word| ROLES.contains(word)).map(str::to_owned);
    let Some(role) = role else {
        let matches = command.clone().try_get_matches_from(&argv).map_err(|error| {
            let one_dash = usage::one_dash(&error, &argv).or_else(|| usage::as_etcdutl(&error, &argv));
            one_dash.map_or_else(|| ParseExit::of(&error, None), ParseExit::Usage)
        })?;
        for warning in ignored::warnings(&command, &matches, false) {
            braid_admin::stderr::print_stderr(format_args!("warning: {warning}\n"));
        }
        return Cli::from_arg_matches(&matches).map_err(|error| ParseExit::of(&error, None));
    };
    let strays = variables.unknown_variables(&command);
    let flags = command.find_subcommand(&role).expect("a role is a command").clone();
    let (matches, mut remarks) = read_role(command.clone(), &role, &argv, variables)?;
    remarks.extend(strays);
    remarks.extend(ignored::warnings(&command, &matches, true).into_iter().map(SettingRemark::warning));
    let mut cli = Cli::from_arg_matches(&matches).map_err(|error| ParseExit::of(&error, None))?;
    match &mut cli.command {
        Command::Dev(args) => remarks.extend(args.client.clamp().into_iter().chain(args.compaction.remark())),
        Command::Server(args) => {
            remarks.extend(args.client.clamp().into_iter().chain(args.compaction.remark()).chain(args.labels.remark()));
        }
        Command::Placement(args) => remarks.extend(args.compaction.remark()),
        Command::Store(args) => remarks.extend(args.labels.remark()),
        Command::Proxy(args) => remarks.extend(args.client.clamp()),
        _ => {}
    }
    if let Some(process) = cli.command.process_mut() {
        remarks.extend(process.protocol.leave_out_old_suites());
        let years = &mut process.protocol.self_signed_cert_validity;
        remarks.extend(SettingRemark::replacing("self-signed-cert-validity", years, (*years).clamp(1, 100)));
        remarks.extend(process.elections.read().1);
        process.remarks = remarks;
        process.effective =
            EffectiveSettings::of(&flags, matches.subcommand_matches(&role).expect("it is the command"), &argv);
    }
    Ok(cli)
}

/// Parses the command line of a role, including its config file and variables.
fn read_role(
    mut command: clap::Command,
    role: &str,
    argv: &[OsString],
    variables: &EnvVariables,
) -> Result<(ArgMatches, Vec<SettingRemark>), ParseExit> {
    let none = EnvVariables::default();
    let variables = if role == etcd_env::ROLE { variables } else { &none };
    let flags = |command: &clap::Command| command.find_subcommand(role).expect("a role is a command").clone();
    let mut line = argv[..2].to_vec();
    let (words, mut remarks) = go_flags::rewrite(&flags(&command), &argv[2..]);
    line.extend(words);

    let named = variables.config_file(&flags(&command));
    command = layers::with_defaults(command, role, named);
    let mut matches = command.clone().try_get_matches_from(&line).map_err(|error| ParseExit::of(&error, None))?;
    let mut etcds_file = None;
    if let Some((_, path)) = layers::config_file(&matches) {
        let wrong = |error: file::FileError| ParseExit::Usage(error.to_string());
        let file = ConfigFile::read(&path).map_err(wrong)?;
        let (defaults, unknown) = file.defaults(&flags(&command)).map_err(wrong)?;
        remarks.extend(unknown);
        command = layers::with_defaults(command, role, defaults);
        let from = path.display().to_string();
        matches = command.clone().try_get_matches_from(&line).map_err(|error| ParseExit::of(&error, Some(&from)))?;
        etcds_file = Some(file).filter(|file| file.is_etcds);
    }
    if etcds_file.is_none() {
        let settings = variables.settings(&flags(&command));
        command = layers::with_defaults(command, role, settings);
        let from = "ETCD_ variables";
        matches = command.clone().try_get_matches_from(&line).map_err(|error| ParseExit::of(&error, Some(from)))?;
    }

    let (role, given) = (flags(&command), matches.subcommand_matches(role).expect("it is the command"));
    remarks.extend(etcds_file.as_ref().and_then(|file| file.overridden(&role, given)));
    remarks.extend(variables.remarks(&role, given, etcds_file.is_some()));
    remarks.extend(etcd::remarks(given).map_err(ParseExit::Usage)?);
    Ok((matches, remarks))
}

/// Containers and units run the program as `etcd`. That means `braid server`, unless the first argument is one of braid's commands.
fn called_etcd(command: &clap::Command, mut argv: Vec<OsString>) -> Result<Vec<OsString>, ParseExit> {
    let name = argv.first().and_then(|program| Path::new(program).file_name());
    let is_command = |word: &OsString| command.find_subcommand(word).is_some() || word == "help";
    if name != Some(OsStr::new("etcd")) || argv.get(1).is_some_and(is_command) {
        return Ok(argv);
    }
    if argv.get(1).is_some_and(|word| word == "--version" || word == "-version") {
        return Err(ParseExit::Text(format!("etcd Version: {ETCD_VERSION}\nbraid Version: {}\n", version())));
    }
    if argv.get(1).is_some_and(|word| word == "gateway" || word == "grpc-proxy") {
        let instead = "`braid proxy` serves v3 clients and stores no data";
        return Err(ParseExit::Usage(format!("braid has no {}; {instead}", argv[1].display())));
    }
    argv.insert(1, "server".into());
    Ok(argv)
}

/// The command line as clap sees it, with the defaults that differ for `dev`.
pub fn command() -> clap::Command {
    let command = Cli::command().mut_subcommand("dev", |dev| {
        dev.mut_arg("log_level", |arg| arg.default_value("warn"))
            .mut_arg("listen_client_urls", |arg| arg.default_value("http://127.0.0.1:2379"))
    });
    // If one of braid's own flags is repeated, lists add up, and otherwise the last value counts. `go_flags` handles etcd's.
    let as_etcd = |role: clap::Command| etcd::add(headings::sort(role).args_override_self(true));
    ROLES.into_iter().fold(command, |command, role| command.mut_subcommand(role, as_etcd))
}

#[cfg(test)]
mod tests;
