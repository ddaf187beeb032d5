//! `loadtest check`: runs the checks one by one on a cluster, without breaking it.

use clap::{Args, Subcommand};

mod data;
mod durability;
mod semantics;
mod serializability;
mod users;

pub use data::Data;
pub use durability::Durability;
pub use semantics::Semantics;
pub use serializability::Serializability;
pub use users::Users;

/// Flags of `check`.
#[derive(Debug, Args)]
pub struct Check {
    #[command(subcommand)]
    what: What,
}

#[derive(Debug, Subcommand)]
enum What {
    /// Send mixed requests for a few keys and check strict serializability; you can inject faults meanwhile
    Serializability(Serializability),
    /// Write steadily, then check that no acknowledged write was lost; you can inject faults meanwhile
    Durability(Durability),
    /// Run random programs and compare every response with a model of etcd's semantics
    Semantics(Semantics),
    /// Send the same requests to two servers, as users with and without permissions, and compare every response
    Users(Users),
    /// Read back what `load` wrote and compare every byte
    Data(Data),
}

impl Check {
    pub(super) async fn run(self) -> anyhow::Result<()> {
        match self.what {
            What::Serializability(check) => check.run().await,
            What::Durability(check) => check.run().await,
            What::Semantics(check) => check.run().await,
            What::Users(check) => check.run().await,
            What::Data(check) => check.run().await,
        }
    }
}
