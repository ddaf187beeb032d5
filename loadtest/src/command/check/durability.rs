//! `loadtest check durability`: writes steadily for a while and then checks the cluster's data. To test how the cluster handles faults,
//! break it meanwhile by hand.

use std::time::Duration;

use braid_judges::durability;
use clap::Args;
use serde::Serialize;

use crate::command::{Endpoints, OutputFormatArgs};
use crate::writer::{SteadyWriter, WriterPlan};

/// Violations that are shown; further ones are only counted.
const SHOWN: usize = 20;

/// Flags of `check durability`.
#[derive(Debug, Args)]
pub struct CheckDurabilityArgs {
    #[command(flatten)]
    endpoints: Endpoints,
    /// How long to write
    #[arg(long, value_name = "S", default_value_t = 30)]
    seconds: u64,
    /// Clients, each with one operation in flight
    #[arg(long, value_name = "N", default_value_t = 16)]
    clients: u32,
    /// Number of keys
    #[arg(long, value_name = "N", default_value_t = 400)]
    keys: u32,
    /// Key prefixes, used round-robin; specify one per region to write to all regions. They must be empty
    #[arg(long, value_name = "PREFIX,..", value_delimiter = ',', default_value = "soak/")]
    prefixes: Vec<String>,
    /// Format of the result
    #[arg(long, value_enum, default_value_t = OutputFormatArgs::Human)]
    output: OutputFormatArgs,
}

#[derive(Serialize)]
struct DurabilityVerdict {
    acked: usize,
    unknown: usize,
    reads: usize,
    keys: usize,
    revision: i64,
    violations: usize,
    first_violations: Vec<String>,
}

impl CheckDurabilityArgs {
    pub async fn run(self) -> anyhow::Result<()> {
        let mut plan = WriterPlan::new(self.endpoints.endpoints);
        plan.clients = self.clients;
        plan.layout.keys = self.keys;
        plan.layout.prefixes = self.prefixes;
        let writer = SteadyWriter::start(plan).await?;
        tokio::select! {
            () = tokio::time::sleep(Duration::from_secs(self.seconds)) => {}
            interrupted = tokio::signal::ctrl_c() => interrupted?,
        }
        let (history, state) = writer.stop().await?;
        let violations = durability::check(&history, &state);
        let verdict = DurabilityVerdict {
            acked: history.acked().count(),
            unknown: history.unknown(),
            reads: history.reads.len(),
            keys: state.keys.len(),
            revision: state.revision,
            violations: violations.len(),
            first_violations: violations.iter().take(SHOWN).map(ToString::to_string).collect(),
        };
        self.output.print(&verdict, print)?;
        anyhow::ensure!(verdict.violations == 0, "{} violations", verdict.violations);
        anyhow::ensure!(verdict.acked > 0, "no put was acknowledged");
        Ok(())
    }
}

fn print(verdict: &DurabilityVerdict) {
    let DurabilityVerdict { acked, unknown, reads, keys, revision, violations, first_violations } = verdict;
    println!("{acked} puts acknowledged, {unknown} of unknown outcome, {reads} reads");
    println!("{keys} keys at revision {revision} afterwards");
    first_violations.iter().for_each(|text| println!("VIOLATION: {text}"));
    match violations - first_violations.len() {
        0 if *violations == 0 => println!("nothing acknowledged was lost, no revision used twice, order kept"),
        0 => {}
        more => println!("and {more} more"),
    }
}
