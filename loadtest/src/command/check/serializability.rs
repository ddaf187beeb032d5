//! `loadtest check serializability`: clients send all kinds of KV requests for a few keys, and the answers are checked. You can break the
//! cluster meanwhile; `loadtest faults` does that itself.

use std::time::Duration;

use anyhow::{Context, ensure};
use braid_judges::serializability::{
    KvHistory, OpOutcome, SerialPosition, SerializabilityVerdict, WorkloadKeys, check,
};
use clap::Args;
use serde::Serialize;
use tokio::time::sleep;

use crate::command::{Endpoints, OutputFormatArgs};
use crate::serializability::{SerializabilityPlan, SerializabilityRun};

/// Violations that are shown; further ones are only counted.
const SHOWN: usize = 20;

/// Flags of `check serializability`.
#[derive(Debug, Args)]
pub struct CheckSerializabilityArgs {
    #[command(flatten)]
    endpoints: Endpoints,
    /// How long the clients send requests
    #[arg(long, value_name = "S", default_value_t = 30.0)]
    seconds: f64,
    /// Clients, each with one request in flight
    #[arg(long, value_name = "N", default_value_t = 16)]
    clients: u32,
    /// Key prefixes; specify one per region. The whole key space must be empty
    #[arg(long, value_name = "PREFIX,..", value_delimiter = ',', default_value = "!a/,/b/,:c/,Fd/,Qe/,^f/,ig/,~h/")]
    prefixes: Vec<String>,
    /// Keys under each prefix: with fewer keys, clients conflict more often
    #[arg(long, value_name = "N", default_value_t = 5)]
    keys_per_prefix: u64,
    /// Seed of the requests
    #[arg(long, value_name = "N", default_value_t = 1)]
    seed: u64,
    /// Also treat gaps between revisions as violations, as for etcd
    #[arg(long)]
    dense: bool,
    /// Format of the result
    #[arg(long, value_enum, default_value_t = OutputFormatArgs::Human)]
    output: OutputFormatArgs,
}

#[derive(Serialize)]
struct SerializabilitySummary {
    answered: usize,
    changes: usize,
    unknown: usize,
    unknown_done: usize,
    refused: usize,
    first_refusals: Vec<String>,
    holes: usize,
    revisions_read_afterwards: usize,
    violations: usize,
    properties: Vec<&'static str>,
    first_violations: Vec<String>,
}

impl CheckSerializabilityArgs {
    pub async fn run(self) -> anyhow::Result<()> {
        let seconds = Duration::try_from_secs_f64(self.seconds).context("--seconds")?;
        let keys = WorkloadKeys::new(&self.prefixes, self.keys_per_prefix)?;
        let mut plan = SerializabilityPlan::new(self.endpoints.endpoints, keys);
        plan.clients = self.clients;
        plan.seed = self.seed;
        let run = SerializabilityRun::start(plan).await?;
        tokio::select! {
            () = sleep(seconds) => {}
            interrupted = tokio::signal::ctrl_c() => interrupted?,
        }
        let history = run.stop().await?;
        let verdict = check(&history)?;
        let summary = summary(&history, &verdict);
        self.output.print(&summary, print)?;
        ensure!(summary.violations == 0, "{} violations", summary.violations);
        ensure!(!self.dense || summary.holes == 0, "{} revisions at which nothing happened", summary.holes);
        ensure!(summary.changes > 1, "nothing was changed");
        Ok(())
    }
}

fn summary(history: &KvHistory, verdict: &SerializabilityVerdict) -> SerializabilitySummary {
    let count = |what: fn(&OpOutcome) -> bool| history.ops.iter().filter(|op| what(&op.outcome)).count();
    let refusals = history.ops.iter().filter_map(|op| match &op.outcome {
        OpOutcome::Refused(why) => Some(why.clone()),
        _ => None,
    });
    let mut refusals: Vec<String> = refusals.collect();
    refusals.sort_unstable();
    refusals.dedup();
    refusals.truncate(SHOWN);
    SerializabilitySummary {
        answered: count(|outcome| matches!(outcome, OpOutcome::Answered { .. })),
        changes: history.ops.iter().filter(|op| matches!(op.place(), Some(SerialPosition::Took(_)))).count(),
        unknown: count(|outcome| *outcome == OpOutcome::Unknown),
        unknown_done: verdict.unknown_done,
        refused: count(|outcome| matches!(outcome, OpOutcome::Refused(_))),
        first_refusals: refusals,
        holes: verdict.holes,
        revisions_read_afterwards: history.snapshots.len(),
        violations: verdict.violations.len(),
        properties: verdict.properties().into_iter().collect(),
        first_violations: verdict.violations.iter().take(SHOWN).map(ToString::to_string).collect(),
    }
}

fn print(summary: &SerializabilitySummary) {
    let SerializabilitySummary { answered, changes, unknown, unknown_done, refused, holes, .. } = summary;
    println!("{answered} requests answered, {changes} of them changed something");
    println!("{unknown} of unknown outcome, {unknown_done} of them took effect; {refused} refused; {holes} holes");
    summary.first_refusals.iter().for_each(|why| println!("refused: {why}"));
    summary.first_violations.iter().for_each(|text| println!("VIOLATION: {text}"));
    match summary.violations - summary.first_violations.len() {
        0 if summary.violations == 0 => println!("strictly serializable"),
        0 => {}
        more => println!("and {more} more"),
    }
}
