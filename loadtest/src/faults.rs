//! Breaks a cluster while recording histories of it, and judges them: does it keep its guarantees when things go wrong?
//!
//! 1. A phase runs one type of load with its checkers: many clients that send all kinds of requests for a few keys, with a watch on all
//!    keys (`linear`, `all_keys_watch`); watches of all types that are opened and closed all the time (`watch_churn`); or steady writers
//!    (`writer`, `check`). Another phase measures how long regions take no put (`availability`).
//! 2. Meanwhile `injector` injects one fault (`member_faults`) after the other, each type equally often, in an order that `schedule` draws.
//!    There are never two at a time, and the next one only comes when the cluster has recovered from the last (`recovery`).
//! 3. After the last fault everything is repaired, and the load must continue. A cluster that does not respond fails.
//! 4. The histories are checked. Every broken guarantee is a violation, and the report lists what could not be tried. If the log of a
//!    server that was started here reports a broken invariant, that is a violation too (`logs`).

use std::str::FromStr;
use std::time::Duration;

use anyhow::{Context, ensure};
use braid_judges::durability;
use braid_judges::serializability::{self as judge, OpOutcome, WorkloadKeys};
use braid_judges::watches::all_keys;

use crate::client::EndpointAddress;
use crate::cluster::System;
use crate::{serializability, writer};

pub mod admin;
pub mod all_keys_watch;
pub mod availability;
mod fault;
pub mod injector;
pub mod leaders;
pub mod logs;
pub mod member_faults;
pub mod recovery;
pub mod schedule;
pub mod targets;
pub mod tracker;
mod verdict;
pub mod watch_churn;

use availability::AvailabilityProbes;
pub use fault::FaultType;
use injector::FaultInjector;
use recovery::NoRecovery;
use targets::FaultTargets;
use tracker::FaultTracker;
pub use verdict::FaultsVerdict;
use watch_churn::WatchChurn;

/// What to check.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub enum FaultCheck {
    /// Everything is strictly serializable, and a watch on all keys shows exactly what happened. The cluster must be empty.
    Serializability,
    /// Every watch receives exactly what it asked for, although watches are opened and closed all the time.
    Watches,
    /// No acknowledged write is lost, done twice or out of order.
    Durability,
    /// Every region takes puts again after each fault. Measures how long it took none.
    Availability,
}

impl FromStr for FaultCheck {
    type Err = String;

    fn from_str(text: &str) -> Result<Self, String> {
        match text {
            "serializability" => Ok(Self::Serializability),
            "watches" => Ok(Self::Watches),
            "durability" => Ok(Self::Durability),
            "availability" => Ok(Self::Availability),
            _ => Err(format!("{text:?} is not one of serializability, watches, durability, availability")),
        }
    }
}

/// What to do.
#[derive(Debug, Clone)]
pub struct FaultPlan {
    /// Endpoints for the clients.
    pub endpoints: Vec<EndpointAddress>,
    /// The checks, one after the other.
    pub checks: Vec<FaultCheck>,
    /// The faults to inject meanwhile.
    pub faults: Vec<FaultType>,
    /// Duration of each check.
    pub duration: Duration,
    /// Time between two faults.
    pub every: Duration,
    /// Clients of each check.
    pub clients: u32,
    /// Clients that open and close watches in the check `watches`.
    pub watchers: u32,
    /// Prefixes of the keys, for all checks.
    pub prefixes: Vec<String>,
    /// Seed of the faults and requests.
    pub seed: u64,
}

/// How long the load may be stuck after everything was repaired.
const HEAL: Duration = Duration::from_secs(90);
/// Answers that prove that the load continues.
const PROGRESS: u64 = 100;

/// Runs the whole plan. Fails if nothing can be judged; violations are part of the verdict. `tell` receives a text for each step.
pub async fn run(
    plan: &FaultPlan,
    targets: &mut FaultTargets,
    mut tell: impl FnMut(&str),
) -> anyhow::Result<FaultsVerdict> {
    ensure!(!plan.checks.is_empty(), "there is nothing to check");
    ensure!(!plan.faults.is_empty(), "there is no fault to inject");
    ensure!(plan.duration > plan.every, "--seconds must be more than --every, or nothing happens");
    let mut verdict = FaultsVerdict::default();
    let fault_tracker = FaultTracker::new(plan.endpoints.len().max(targets.count()));
    let mut injector = FaultInjector::new(plan, targets.count(), fault_tracker)?;
    let mut judged = Ok(());
    for check in &plan.checks {
        judged = match check {
            FaultCheck::Serializability => serializability(plan, &mut injector, targets, &mut verdict, &mut tell).await,
            FaultCheck::Watches => watches(plan, &mut injector, targets, &mut verdict, &mut tell).await,
            FaultCheck::Availability => availability(plan, &mut injector, targets, &mut verdict, &mut tell).await,
            FaultCheck::Durability => durability(plan, &mut injector, targets, &mut verdict, &mut tell).await,
        };
        if judged.is_err() {
            break;
        }
    }
    verdict.count(injector.into_injected());
    let broken = logs::broken_invariants(targets)?;
    match judged {
        Err(error) if error.is::<NoRecovery>() => verdict.violations.push(format!("recovery: {error:#}")),
        // A debug build exits if an invariant is broken. Nothing can be judged then, and the broken invariant is the verdict.
        Err(error) if !broken.is_empty() => verdict.violations.push(format!("the end: {error:#}")),
        judged => judged?,
    }
    verdict.violated(&broken);
    Ok(verdict)
}

async fn availability(
    plan: &FaultPlan,
    injector: &mut FaultInjector,
    targets: &mut FaultTargets,
    verdict: &mut FaultsVerdict,
    tell: &mut impl FnMut(&str),
) -> anyhow::Result<()> {
    let prefixes = match targets {
        FaultTargets::Own(cluster) if cluster.system == System::Braid => leaders::prefixes(cluster).await?,
        _ => plan.prefixes.iter().cloned().map(Into::into).collect(),
    };
    let probes = AvailabilityProbes::start(&plan.endpoints, &prefixes);
    probes.all_served(&[]).await.context("availability")?;
    tell("availability: steady puts to every region through every endpoint");
    injector.probes = Some(probes);
    let dealt = injector.run(plan, targets, tell).await;
    injector.probes = None;
    verdict.seen.push(format!(
        "availability: a put every {:?} to each of {} prefixes through each of {} endpoints",
        availability::INTERVAL,
        prefixes.len(),
        plan.endpoints.len()
    ));
    dealt
}

async fn watches(
    plan: &FaultPlan,
    injector: &mut FaultInjector,
    targets: &mut FaultTargets,
    verdict: &mut FaultsVerdict,
    tell: &mut impl FnMut(&str),
) -> anyhow::Result<()> {
    let asked = watch_churn::ChurnPlan {
        endpoints: plan.endpoints.clone(),
        prefixes: plan.prefixes.clone(),
        writers: plan.clients,
        visitors: plan.watchers,
        seed: plan.seed,
    };
    let mut churn = WatchChurn::start(asked, injector.fault_tracker().clone()).await.context("watches")?;
    tell("watches: of all kinds, some stay open, others come and go all the time");
    injector.run(plan, targets, tell).await?;
    if let Err(error) = churn.wrote_more(PROGRESS, HEAL).await {
        verdict.violations.push(format!("progress: after everything was healed {error:#}"));
        return Ok(());
    }
    let judged = churn.stop().await?;
    verdict.violated(&judged.violations);
    verdict.seen.push(format!("watches: {}", judged.counts));
    Ok(())
}

async fn serializability(
    plan: &FaultPlan,
    injector: &mut FaultInjector,
    targets: &mut FaultTargets,
    verdict: &mut FaultsVerdict,
    tell: &mut impl FnMut(&str),
) -> anyhow::Result<()> {
    const KEYS: u64 = 5;
    let mut asked =
        serializability::SerializabilityPlan::new(plan.endpoints.clone(), WorkloadKeys::new(&plan.prefixes, KEYS)?);
    (asked.clients, asked.seed, asked.waits) = (plan.clients, plan.seed, injector.fault_tracker().waits().clone());
    // Start with one watch for each endpoint, so that each broken member interrupts one.
    let mut followers = Vec::new();
    for first in 0..plan.endpoints.len() {
        let mut endpoints = plan.endpoints.clone();
        endpoints.rotate_left(first);
        followers.push(all_keys_watch::AllKeysWatch::start(&endpoints).await?);
    }
    let mut run = serializability::SerializabilityRun::start(asked).await.context("serializability")?;
    tell("serializability: clients send all kinds of requests for a few keys, with watches on them");
    injector.run(plan, targets, tell).await?;
    if let Err(error) = run.answered_more(PROGRESS, HEAL).await {
        verdict.violations.push(format!("progress: after everything was healed {error:#}"));
        return Ok(());
    }
    let history = run.stop().await?;
    let judged = judge::check(&history)?;
    verdict.violated(&judged.violations);
    let (watches, mut events, mut streams) = (followers.len(), 0, 0);
    for follower in followers {
        let shown = follower.finish(all_keys::newest(&history)).await?;
        verdict.violated(&all_keys::check(&history, &shown));
        events += shown.seen.len();
        streams += shown.streams;
    }
    let count = |what: fn(&OpOutcome) -> bool| history.ops.iter().filter(|op| what(&op.outcome)).count();
    verdict.seen.push(format!(
        "serializability: {} requests answered, {} of unknown outcome ({} of them took effect), {} refused; {watches} \
         watches saw {events} events over {streams} streams",
        count(|outcome| matches!(outcome, OpOutcome::Answered { .. })),
        count(|outcome| *outcome == OpOutcome::Unknown),
        judged.unknown_done,
        count(|outcome| matches!(outcome, OpOutcome::Refused(_))),
    ));
    Ok(())
}

async fn durability(
    plan: &FaultPlan,
    injector: &mut FaultInjector,
    targets: &mut FaultTargets,
    verdict: &mut FaultsVerdict,
    tell: &mut impl FnMut(&str),
) -> anyhow::Result<()> {
    let mut writing = writer::WriterPlan::new(plan.endpoints.clone());
    (writing.clients, writing.waits) = (plan.clients, injector.fault_tracker().waits().clone());
    writing.layout.prefixes = plan.prefixes.iter().map(|prefix| format!("{prefix}durable/")).collect();
    writing.layout.keys = writing.layout.keys.max(plan.clients);
    let mut writer = writer::SteadyWriter::start(writing).await.context("durability")?;
    tell("durability: steady writers");
    injector.run(plan, targets, tell).await?;
    if let Err(error) = writer.acked_more(PROGRESS, HEAL).await {
        verdict.violations.push(format!("progress: after everything was healed {error:#}"));
        return Ok(());
    }
    let (history, state) = writer.stop().await?;
    verdict.violated(&durability::check(&history, &state));
    verdict.seen.push(format!(
        "durability: {} puts acknowledged, {} of unknown outcome, {} reads; {} keys at revision {} afterwards",
        history.acked().count(),
        history.unknown(),
        history.reads.len(),
        state.keys.len(),
        state.revision
    ));
    Ok(())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn checks_are_read_by_their_names() {
        assert_eq!("watches".parse(), Ok(FaultCheck::Watches));
        assert!("speed".parse::<FaultCheck>().unwrap_err().contains("durability"));
    }
}
