//! `loadtest check users`: sends random requests of users to two servers.

use clap::Args;

use crate::client::EndpointAddress;
use crate::command::Endpoints;
use crate::differential::users;
use crate::progress;

/// Flags of `check users`. Both servers must start without users, and no other client may use them meanwhile. They respond faster with
/// `--bcrypt-cost 4`.
#[derive(Debug, Args)]
pub struct CheckUsersArgs {
    #[command(flatten)]
    endpoints: Endpoints,
    /// Endpoint of the second server
    #[arg(long, value_name = "URL")]
    against: EndpointAddress,
    /// Seed of the requests
    #[arg(long, value_name = "N", default_value_t = 1)]
    seed: u64,
    /// Number of requests
    #[arg(long, value_name = "N", default_value_t = 10_000)]
    operations: u64,
}

impl CheckUsersArgs {
    pub async fn run(self) -> anyhow::Result<()> {
        let bar = progress::counting("requests", self.operations);
        let servers = [&self.endpoints.endpoints[0], &self.against];
        let rejected = users::compare(servers, self.seed, self.operations, |done| bar.set_position(done)).await;
        bar.finish_and_clear();
        println!("{} requests: no difference; rights were missing for {}", self.operations, rejected?);
        Ok(())
    }
}
