//! Injects the faults that the schedule selects, one after the other. Each is repaired before the next one.

use std::time::Duration;

use anyhow::{Context, bail, ensure};
use bytes::Bytes;
use tokio::signal::unix::{Signal, SignalKind, signal};
use tokio::time::{Instant, sleep, sleep_until};

use super::admin::Admin;
use super::availability::Probes;
use super::blows::stall::Stall;
use super::blows::{cut, empty_folder, full_disk, kill, pause, restart};
use super::recovery::NoRecovery;
use super::schedule::{Blow, Schedule};
use super::targets::Targets;
use super::weather::Weather;
use super::{Fault, Plan, recovery};

/// The result of one fault.
#[derive(Debug, Clone, PartialEq, Eq)]
pub struct Dealt {
    /// Its type.
    pub fault: Fault,
    /// Why it was not injected; none if it was.
    pub refused: Option<String>,
    /// The longest that a client waited meanwhile for an answer from healthy members; none if probes ran instead.
    pub waited: Option<Duration>,
    /// The longest that a region took no put through a healthy member; none without probes or without such a member.
    pub without_put: Option<Duration>,
}

/// Injects faults.
#[derive(Debug)]
pub struct Dealer {
    /// While there are probes, they measure each fault.
    pub probes: Option<Probes>,
    schedule: Schedule,
    admin: Admin,
    weather: Weather,
    /// Receives every Ctrl-C, also during a fault and between two checks.
    interrupts: Signal,
    dealt: Vec<Dealt>,
}

impl Dealer {
    /// For a cluster with this many members that can be broken. `weather` is told of every fault.
    pub fn new(plan: &Plan, members: usize, weather: Weather) -> anyhow::Result<Self> {
        ensure!(!plan.prefixes.is_empty(), "there must be at least one prefix");
        // All checks use these prefixes. Regions are also split at keys after them.
        let keys = plan.prefixes.iter().flat_map(|prefix| {
            ["", "02", "durable/", "durable/0000000200"].map(|end| Bytes::from(format!("{prefix}{end}")))
        });
        let admin = Admin::new(&plan.endpoints, keys.collect(), plan.seed);
        let schedule = Schedule::new(plan.faults.clone(), members, plan.seed);
        let interrupts = signal(SignalKind::interrupt())?;
        Ok(Self { probes: None, schedule, admin, weather, interrupts, dealt: Vec::new() })
    }

    /// The object that is told of every fault.
    pub fn weather(&self) -> &Weather {
        &self.weather
    }

    /// All faults so far.
    pub fn into_dealt(self) -> Vec<Dealt> {
        self.dealt
    }

    /// Injects faults until the time is over or the user interrupts. All members run when this returns.
    pub async fn run(&mut self, plan: &Plan, targets: &mut Targets, tell: &mut impl FnMut(&str)) -> anyhow::Result<()> {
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
            self.dealt.push(dealt);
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
        fault: Fault,
        down: Duration,
        targets: &mut Targets,
        tell: &mut impl FnMut(&str),
    ) -> anyhow::Result<Dealt> {
        let blow = self.aim(fault, targets).await;
        let broken = blow.as_ref().map(Blow::members).unwrap_or_default();
        self.weather.waits().begin();
        self.probes.iter().for_each(Probes::reset);
        let outcome = match blow {
            Ok(blow) => self.deal(fault, blow, down, targets).await?,
            Err(why) => {
                sleep(down).await;
                Err(format!("{why:#}"))
            }
        };
        let (waited, without_put) = match &self.probes {
            None => (Some(self.weather.waits().longest()), None),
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
        Ok(Dealt { fault, refused: outcome.err(), waited, without_put })
    }

    /// Chooses what a fault hits. The error says why it cannot be injected.
    async fn aim(&mut self, fault: Fault, targets: &mut Targets) -> anyhow::Result<Blow> {
        if let Some(lacks) = targets.lacks(fault) {
            bail!(lacks);
        }
        if !fault.is_stall() {
            return self.schedule.aim(fault).context("there is no member to break");
        }
        let round = self.dealt.iter().filter(|dealt| dealt.fault == fault).count();
        Stall::aim(targets.own()?, fault, round).await.map(Blow::Stall)
    }

    /// Injects one fault that lasts for `down`, and waits until it is repaired. The inner error says why it could not be injected; the
    /// outer one may be that the cluster does not recover.
    async fn deal(
        &mut self,
        fault: Fault,
        blow: Blow,
        down: Duration,
        targets: &mut Targets,
    ) -> anyhow::Result<Result<String, String>> {
        let members = blow.members();
        members.iter().for_each(|member| self.weather.strikes(*member));
        let how = match blow {
            Blow::Order => {
                self.weather.stirs();
                let dealt = self.admin.deal(fault).await.map_err(|error| format!("{error:#}"));
                sleep(down).await;
                return Ok(dealt);
            }
            Blow::Kill(member) => kill::deal(targets, member, down).await?,
            Blow::Pause(member) => pause::deal(targets, member, down).await?,
            Blow::Restart(member) => restart::deal(targets, member)?,
            Blow::EmptyFolder { members, times } => empty_folder::deal(targets.own()?, &members, down * times).await?,
            Blow::FullDisk { member, wholly } => full_disk::deal(targets.own()?, member, wholly, down).await?,
            Blow::Cut(way) => cut::deal(targets.own()?, way, down).await?,
            Blow::Stall(stall) => stall.deal(targets.own()?, down).await?,
        };
        let begin = Instant::now();
        for member in &members {
            targets.ready(*member).await?;
        }
        if fault == Fault::EmptyFolder {
            recovery::whole(targets.own()?).await?;
        }
        members.iter().for_each(|member| self.weather.clears(*member));
        Ok(Ok(format!("{how}, back after {:.1} s", begin.elapsed().as_secs_f64())))
    }
}
