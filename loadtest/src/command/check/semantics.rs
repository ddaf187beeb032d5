//! `loadtest check semantics`: random programs against a server and the model of etcd's semantics.

use std::time::{SystemTime, UNIX_EPOCH};

use anyhow::{Context as _, ensure};
use braid_judges::differential::{DifferentialPlan, DifferentialSession, TargetLimits, run};
use braid_judges::model::Dialect;
use braid_judges::programs::{ProgramBase, ProgramShape, universe};
use bytes::Bytes;
use clap::Args;
use clap::builder::{PossibleValuesParser, TypedValueParser};

use crate::client::EndpointAddress;
use crate::command::Endpoints;
use crate::differential::PREFIX;
use crate::differential::server::ServerTarget;
use crate::differential::split::Splitter;
use crate::progress;

/// Flags of `check semantics`. No other client may write to the servers meanwhile.
#[derive(Debug, Args)]
pub struct CheckSemanticsArgs {
    #[command(flatten)]
    endpoints: Endpoints,
    /// Endpoints of a second server that runs the same programs
    #[arg(long, value_name = "URL,..", value_delimiter = ',')]
    against: Vec<EndpointAddress>,
    /// Type of the servers in --endpoints
    #[arg(long, value_name = "KIND", default_value = "braid", value_parser = dialects())]
    dialect: Dialect,
    /// Type of the servers in --against
    #[arg(long, value_name = "KIND", default_value = "etcd", value_parser = dialects())]
    against_dialect: Dialect,
    /// Seed of the programs [default: a new one each time]
    #[arg(long, value_name = "N")]
    seed: Option<u64>,
    /// Number of the first program
    #[arg(long, value_name = "N", default_value_t = 0)]
    first_program: u64,
    /// Requests, counted once for all servers; the last program always runs to its end
    #[arg(long, value_name = "N", default_value_t = 10_000)]
    operations: u64,
    /// Random requests in a program
    #[arg(long, value_name = "N", default_value_t = 40, value_parser = clap::value_parser!(u16).range(1..))]
    program_length: u16,
    /// Use the whole store instead of keys that begin with "differential/". It must be empty
    #[arg(long)]
    whole_store: bool,
    /// Never compact, so that other clients keep their history
    #[arg(long)]
    no_compactions: bool,
    /// Never wait until compacted history is deleted from the disk
    #[arg(long)]
    no_physical: bool,
    /// Never send serializable reads
    #[arg(long)]
    no_serializable: bool,
    /// Number of region splits at --endpoints, at random moments
    #[arg(long, value_name = "N", default_value_t = 0)]
    splits: u64,
}

fn dialects() -> impl TypedValueParser<Value = Dialect> {
    PossibleValuesParser::new(["etcd", "old-etcd", "braid"]).try_map(|name| name.parse::<Dialect>())
}

impl CheckSemanticsArgs {
    pub async fn run(self) -> anyhow::Result<()> {
        let seed = match self.seed {
            Some(seed) => seed,
            None => SystemTime::now().duration_since(UNIX_EPOCH).context("the clock")?.as_secs(),
        };
        println!("seed {seed}");
        let limits = TargetLimits {
            prefix: if self.whole_store { Bytes::new() } else { PREFIX },
            compactions: !self.no_compactions,
        };
        let mut servers = vec![(self.dialect, &self.endpoints.endpoints)];
        if !self.against.is_empty() {
            servers.push((self.against_dialect, &self.against));
        }
        let dialects: Vec<_> = servers.iter().map(|&(dialect, _)| dialect).collect();
        let mut sessions = Vec::new();
        for (dialect, endpoints) in servers {
            let name = endpoints[0].to_string();
            let session =
                DifferentialSession::open(&name, ServerTarget::connect(endpoints).await?, dialect, limits.clone())
                    .await?;
            if !session.has_leases() {
                println!("{name} does not support leases: no key is attached to one");
            }
            sessions.push(session);
        }
        if self.splits > 0 {
            let splitter = self.splitter(seed, &limits.prefix).await?;
            sessions[0].target().split_with(splitter);
        }
        let plan = DifferentialPlan {
            seed,
            first: self.first_program,
            requests: self.operations,
            shape: ProgramShape {
                length: self.program_length.into(),
                dialect: self.dialect,
                unknown_sorts: dialects.iter().all(|&dialect| dialect != Dialect::OldEtcd),
                leases: sessions.iter().all(DifferentialSession::has_leases),
                compactions: limits.compactions,
                physical: !self.no_physical,
                serializable: !self.no_serializable,
            },
        };
        let bar = progress::counting("requests", self.operations);
        let outcome = run(&plan, &mut sessions, |requests| bar.set_position(requests)).await?;
        bar.finish_and_clear();
        if let Some(splitter) = sessions[0].target().take_splitter() {
            let splits = splitter.finish().await?;
            println!("{} regions split, {} splits refused ({:?})", splits.done, splits.refused, splits.last_refusal);
        }
        match outcome {
            Ok(agreement) => {
                println!("{} requests in {} programs: no difference", agreement.requests, agreement.programs);
                let stale: u64 = sessions.iter().map(DifferentialSession::stale).sum();
                if stale > 0 {
                    println!("{stale} serializable answers were older than their program and not compared");
                }
            }
            Err(failure) => {
                println!("{failure}");
                ensure!(false, "a difference; repeat it with --seed {seed} --first-program {}", failure.number);
            }
        }
        Ok(())
    }

    async fn splitter(&self, seed: u64, prefix: &Bytes) -> anyhow::Result<Splitter> {
        let place = ProgramBase { base: 0, prefix: prefix.clone() };
        let keys = universe().iter().map(|key| place.key(key)).collect();
        Splitter::start(&self.endpoints.endpoints[0], seed, self.splits, self.operations, keys).await
    }
}
