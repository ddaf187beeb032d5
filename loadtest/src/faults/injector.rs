//! Injects the faults that the schedule selects, one after the other. Each is repaired before the next one.

use std::time::Duration;

use anyhow::{Context, bail, ensure};
use bytes::Bytes;
use tokio::signal::unix::{Signal, SignalKind, signal};
use tokio::time::{Instant, sleep, sleep_until};

use super::admin::AdminFaults;
use super::availability::AvailabilityProbes;
use super::member_faults::stall::StallFault;
use super::member_faults::{empty_data_dir, full_disk, kill, partition, pause, restart};
use super::recovery::NoRecovery;
use super::schedule::{FaultSchedule, ScheduledFault};
use super::targets::FaultTargets;
use super::tracker::FaultTracker;
use super::{FaultPlan, FaultType, recovery};

/// The result of one fault.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct InjectedFault {
    /// Its type.
    pub fault: FaultType,
    /// Why it was not injected; none if it was.
    pub refused: Option<String>,
    /// The longest that a client waited meanwhile for an answer from healthy members; none if probes ran instead.
    pub waited: Option<Duration>,
    /// The longest that a region took no put through a healthy member; none without probes or without such a member.
    pub without_put: Option<Duration>,
}

/// Injects faults.
#[derive(Debug)]
pub struct FaultInjector {
    /// While there are probes, they measure each fault.
    pub probes: Option<AvailabilityProbes>,
    schedule: FaultSchedule,
    admin: AdminFaults,
    fault_tracker: FaultTracker,
    /// Receives every Ctrl-C, also during a fault and between two checks.
    interrupts: Signal,
    injected: Vec<InjectedFault>,
}

impl FaultInjector {
    /// For a cluster with this many members that can be broken. `fault_tracker` is told of every fault.
    pub fn new(plan: &FaultPlan, members: usize, fault_tracker: FaultTracker) -> anyhow::Result<Self> {
        ensure!(!plan.prefixes.is_empty(), "there must be at least one prefix");
        // All checks use these prefixes. Regions are also split at keys after them.
        let keys = plan.prefixes.iter().flat_map(|prefix| {
            ["", "02", "durable/", "durable/0000000200"].map(|end| Bytes::from(format!("{prefix}{end}")))
        });
        let admin = AdminFaults::new(&plan.endpoints, keys.collect(), plan.seed);
        let schedule = FaultSchedule::new(plan.faults.clone(), members, plan.seed);
        let interrupts = signal(SignalKind::interrupt())?;
        Ok(Self { probes: None, schedule, admin, fault_tracker, interrupts, injected: Vec::new() })
    }

    /// The object that is told of every fault.
    pub fn fault_tracker(&self) -> &FaultTracker {
        &self.fault_tracker
    }

    /// All faults so far.
    pub fn into_injected(self) -> Vec<InjectedFault> {
        self.injected
    }

    /// Injects faults until the time is over or the user interrupts. All members run when this returns.
    pub async fn run(
        &mut self,
        plan: &FaultPlan,
        targets: &mut FaultTargets,
        tell: &mut impl FnMut(&str),
    ) -> anyhow::Result<()> {
        let end = Instant::now() + plan.duration;
        // Leave enough time to repair the last fault before the end.
        while Instant::now() + plan.every < end {
            tokio::select! {
                () = sleep(plan.every / 2) => {}
                _ = self.interrupts.recv() => {
                    tell("interrupted: what was recorded so far is judged");
                    return Ok(());
                }
            }
            let Some(fault) = self.schedule.draw() else { break };
            let dealt = self.measure(fault, plan.every / 2, targets, tell).await.with_context(|| fault.to_string())?;
            self.injected.push(dealt);
        }
        tokio::select! {
            () = sleep_until(end) => {}
            _ = self.interrupts.recv() => {}
        }
        Ok(())
    }

    /// Injects one fault, and reports what clients saw of it and of its repair.
    async fn measure(
        &mut self,
        fault: FaultType,
        down: Duration,
        targets: &mut FaultTargets,
        tell: &mut impl FnMut(&str),
    ) -> anyhow::Result<InjectedFault> {
        let scheduled_fault = self.choose_targets(fault, targets).await;
        let broken = scheduled_fault.as_ref().map(ScheduledFault::members).unwrap_or_default();
        self.fault_tracker.waits().begin();
        self.probes.iter().for_each(AvailabilityProbes::reset);
        let outcome = match scheduled_fault {
            Ok(scheduled_fault) => self.inject(fault, scheduled_fault, down, targets).await?,
            Err(why) => {
                sleep(down).await;
                Err(format!("{why:#}"))
            }
        };
        let (waited, without_put) = match &self.probes {
            None => (Some(self.fault_tracker.waits().longest()), None),
            Some(probes) => {
                probes.all_served(&[]).await.context(NoRecovery("puts do not continue".to_owned()))?;
                (None, probes.longest(&broken))
            }
        };
        tell(&match (&outcome, waited, without_put) {
            (Err(why), ..) => format!("{fault}: not done: {why}"),
            (Ok(what), Some(time), _) => format!("{fault}: {what}; clients waited up to {:.1} s", time.as_secs_f64()),
            (Ok(what), _, Some(time)) => format!("{fault}: {what}; up to {:.1} s without a put", time.as_secs_f64()),
            (Ok(what), None, None) => format!("{fault}: {what}; no endpoint was healthy"),
        });
        Ok(InjectedFault { fault, refused: outcome.err(), waited, without_put })
    }

    /// Chooses what a fault hits. The error says why it cannot be injected.
    async fn choose_targets(&mut self, fault: FaultType, targets: &mut FaultTargets) -> anyhow::Result<ScheduledFault> {
        if let Some(lacks) = targets.unsupported_reason(fault) {
            bail!(lacks);
        }
        if !fault.is_stall() {
            return self.schedule.choose_targets(fault).context("there is no member to break");
        }
        let round = self.injected.iter().filter(|dealt| dealt.fault == fault).count();
        StallFault::choose_targets(targets.own()?, fault, round).await.map(ScheduledFault::Stall)
    }

    /// Injects one fault that lasts for `down`, and waits until it is repaired. The inner error says why it could not be injected; the
    /// outer one may be that the cluster does not recover.
    async fn inject(
        &mut self,
        fault: FaultType,
        scheduled_fault: ScheduledFault,
        down: Duration,
        targets: &mut FaultTargets,
    ) -> anyhow::Result<Result<String, String>> {
        let members = scheduled_fault.members();
        members.iter().for_each(|member| self.fault_tracker.on_member_fault(*member));
        let how = match scheduled_fault {
            ScheduledFault::Order => {
                self.fault_tracker.on_region_change();
                let dealt = self.admin.inject(fault).await.map_err(|error| format!("{error:#}"));
                sleep(down).await;
                return Ok(dealt);
            }
            ScheduledFault::Kill(member) => kill::inject(targets, member, down).await?,
            ScheduledFault::Pause(member) => pause::inject(targets, member, down).await?,
            ScheduledFault::Restart(member) => restart::inject(targets, member)?,
            ScheduledFault::EmptyFolder { members, times } => {
                empty_data_dir::inject(targets.own()?, &members, down * times).await?
            }
            ScheduledFault::FullDisk { member, wholly } => {
                full_disk::inject(targets.own()?, member, wholly, down).await?
            }
            ScheduledFault::Cut(way) => partition::inject(targets.own()?, way, down).await?,
            ScheduledFault::Stall(stall) => stall.inject(targets.own()?, down).await?,
        };
        let begin = Instant::now();
        for member in &members {
            targets.ready(*member).await?;
        }
        if fault == FaultType::EmptyFolder {
            recovery::wait_fully_replicated(targets.own()?).await?;
        }
        members.iter().for_each(|member| self.fault_tracker.on_member_recovered(*member));
        Ok(Ok(format!("{how}, back after {:.1} s", begin.elapsed().as_secs_f64())))
    }
}
