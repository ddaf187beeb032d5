//! `loadtest check`: runs the checks one by one on a cluster, without breaking it.

use clap::{Args, Subcommand};

mod data;
mod durability;
mod semantics;
mod serializability;
mod users;

use data::CheckDataArgs;
use durability::CheckDurabilityArgs;
use semantics::CheckSemanticsArgs;
use serializability::CheckSerializabilityArgs;
use users::CheckUsersArgs;

/// Flags of `check`.
#[derive(Debug, Args)]
pub struct CheckCommand {
    #[command(subcommand)]
    what: CheckSubcommand,
}

#[derive(Debug, Subcommand)]
enum CheckSubcommand {
    /// Send mixed requests for a few keys and check strict serializability; you can inject faults meanwhile
    Serializability(CheckSerializabilityArgs),
    /// Write steadily, then check that no acknowledged write was lost; you can inject faults meanwhile
    Durability(CheckDurabilityArgs),
    /// Run random programs and compare every response with a model of etcd's semantics
    Semantics(CheckSemanticsArgs),
    /// Send the same requests to two servers, as users with and without permissions, and compare every response
    Users(CheckUsersArgs),
    /// Read back what `load` wrote and compare every byte
    Data(CheckDataArgs),
}

impl CheckCommand {
    pub(super) async fn run(self) -> anyhow::Result<()> {
        match self.what {
            CheckSubcommand::Serializability(check) => check.run().await,
            CheckSubcommand::Durability(check) => check.run().await,
            CheckSubcommand::Semantics(check) => check.run().await,
            CheckSubcommand::Users(check) => check.run().await,
            CheckSubcommand::Data(check) => check.run().await,
        }
    }
}
