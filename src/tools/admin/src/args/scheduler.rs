//! The flags of `braid admin scheduler` and `braid admin operator`.

use std::str::FromStr;

use clap::{ArgGroup, Args, Subcommand};

use super::ConfirmArgs;
use crate::args::types::IdArg;

/// `braid admin scheduler`.
#[derive(Subcommand, Clone, Debug)]
pub enum SchedulerCommand {
    /// Lists the schedulers and what each is doing, or why it is idle
    List,
    /// Pauses schedulers; running operators continue
    Pause {
        /// Schedulers, as shown by `scheduler list`; "all" for all of them
        #[arg(required = true, value_name = "NAME")]
        names: Vec<String>,
    },
    /// Resumes paused schedulers
    Resume {
        /// Schedulers, as shown by `scheduler list`; "all" for all of them
        #[arg(required = true, value_name = "NAME")]
        names: Vec<String>,
    },
    /// Changes settings; NAME= restores the default. Lowering `replicas` deletes replicas
    Set {
        /// Settings, as shown by `scheduler settings`
        #[arg(required = true, value_name = "NAME=VALUE")]
        settings: Vec<SettingChange>,
        #[command(flatten)]
        yes: ConfirmArgs,
    },
    /// Lists the settings with their values, defaults and descriptions
    Settings,
}

/// `braid admin operator`.
#[derive(Subcommand, Clone, Debug)]
pub enum OperatorCommand {
    /// Lists operators, the region changes in progress
    List {
        /// Also list recently finished operators
        #[arg(long)]
        ended: bool,
        /// Only operators of this region
        #[arg(long, value_name = "ID")]
        region: Option<IdArg<'r'>>,
    },
    /// Cancels operators at their current step
    Cancel(CancelArgs),
}

/// `braid admin operator cancel`.
#[derive(Args, Clone, Debug)]
#[command(group = ArgGroup::new("which").required(true).args(["region", "all"]))]
pub struct CancelArgs {
    /// The region whose operator to cancel
    #[arg(value_name = "REGION")]
    pub region: Option<IdArg<'r'>>,
    /// All operators
    #[arg(long)]
    pub all: bool,
    #[command(flatten)]
    pub yes: ConfirmArgs,
}

/// `name=value`, or `name=` to restore the default.
#[derive(Clone, Debug, PartialEq, Eq)]
pub struct SettingChange {
    /// Left of the first `=`.
    pub name: String,
    /// Right of it; may be empty.
    pub value: String,
}

#[derive(Debug, thiserror::Error)]
#[error("{0:?} must be NAME=VALUE, for example replicas=5, or NAME= to restore the default")]
pub struct SettingChangeError(String);

impl FromStr for SettingChange {
    type Err = SettingChangeError;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        match text.split_once('=') {
            Some((name, value)) if !name.is_empty() => {
                Ok(Self { name: name.to_owned(), value: value.trim().to_owned() })
            }
            _ => Err(SettingChangeError(text.to_owned())),
        }
    }
}
