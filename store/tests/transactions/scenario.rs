//! Runs crash points. Those with the same kind of crash run together, because one crash hits transactions at every step.

use std::sync::Arc;
use std::time::Duration;

use braid_proto::pb::{outcome_response, refusal, region_response};
use futures::future::join_all;
use tokio::time::Instant;

use super::POINTS;
use super::atomicity_checker::{AtomicityChecker, Expect};
use super::cluster::{Cluster, ClusterHandle, POLL_INTERVAL, anchor};
use super::coordinator::{Coordinator, DecisionResult, LIMIT, Part, TIME_TO_LIVE};
use super::faults::Delivery;
use super::sequencer::SequencerLoss;

/// The store whose leadership ends, and the letter of the region it leads.
const VICTIM: u64 = 2;
const VICTIMS_REGION: char = 'n';
/// Keys of a wipe: a dozen chunks.
const WIPES: usize = 3_300;

/// What crashes.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Crash {
    /// Only the coordinator.
    Coordinator,
    /// The process of a region's leader.
    Leader,
    /// The same in a region where no other entries take a lock into the log.
    QuietLeader,
    /// The leader's connections to its followers.
    Isolation,
    /// Nothing: leadership is handed over.
    Transfer,
    /// The answers for shares that were done.
    ShareAnswers,
    /// The sequencer, before the number is requested.
    Sequencer,
    /// The answer with the number.
    NumberResponse,
    /// The sequencer, after it has assigned the number.
    NumberAndSequencer,
}

/// How far the coordinator is when it happens.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Step {
    /// It has locked the primary.
    PrimaryLocked,
    /// And some others.
    SomeLocked,
    /// And all others.
    AllLocked,
    /// The same, but the primary has responded before its lock was in the log.
    AllLockedEarly,
    /// It has locked all at the same time, and the primary last.
    AllLockedAtOnce,
    /// It has begun like that, but the primary is not locked.
    OthersLocked,
    /// It has locked all regions but its last agent.
    LastAgentReady,
    /// It has sent the last agent the transaction, and ignores the answer.
    LastAgentSent,
    /// The last agent has committed, but no other region knows of it.
    LastAgentDecided,
    /// It has released its locks, but only the primary got that message.
    PrimaryReleased,
    /// It has released its locks, but only a participant got that message.
    ParticipantReleased,
    /// It has sent the decision, and ignores the answer.
    DecisionSent,
    /// The same for a transaction that also wipes many keys in the victim's region.
    WipeSent,
    /// The decision of such a transaction is applied, and its chunks are in progress.
    WipeDecided,
    /// The decision is applied at the primary, but no other region knows of it.
    DecidedNotDelivered,
    /// The victim has done some chunks of a wipe, but not all.
    Wiping,
}

/// What it does afterwards.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum AfterCrash {
    /// Nothing, ever.
    Dies,
    /// It does what is left, and decides.
    Decides,
    /// The same, but so slowly that the time to live of its locks is long over. Meanwhile it reports that it is at work.
    DecidesLate,
    /// It is silent until it is given up, and then continues.
    WakesUpTooLate,
    /// Its lock of the primary arrives after the others were told that there is none.
    LocksPrimaryTooLate,
    /// Its lock of the primary arrives when that region has another leader.
    LocksPrimaryElsewhere,
    /// It decides, and everything that it ever sent arrives again.
    DecidesAndRepeats,
    /// It gives up, and everything that it ever sent arrives again.
    ReleasesAndRepeats,
    /// It sends its decision to a leader that was deposed and does not know that, and dies without an answer.
    DecidesInVain,
    /// Its decision is rejected, and it sends it again.
    DecidesAgain,
    /// Its decision is rejected, and it gives up.
    DecidesAndReleases,
    /// Its decision is rejected, and it dies.
    DecidesAndDies,
}

/// A crash point.
#[derive(Clone, Copy, Debug)]
pub struct TxnCrashPoint {
    /// What crashes.
    pub crash: Crash,
    /// Its name, unique among the points with the same crash.
    pub name: &'static str,
    /// The regions of the transaction by their letters.
    pub over: &'static str,
    /// How far the coordinator is.
    pub step: Step,
    /// What it does afterwards.
    pub then: AfterCrash,
    /// What the result must be.
    pub expect: Expect,
}

impl TxnCrashPoint {
    fn parts(&self) -> Vec<Part> {
        let wipes = |letter| match self.step {
            Step::WipeSent | Step::WipeDecided | Step::Wiping if letter == VICTIMS_REGION => WIPES,
            _ => 0,
        };
        self.over.chars().map(|letter| Part { letter, wipes: wipes(letter) }).collect()
    }
}

/// Runs every point of these crashes, one kind after the other.
async fn run(crashes: &[Crash]) {
    let mut cluster = Cluster::start().await;
    let mut stale = 0;
    for crash in crashes {
        let begun = Instant::now();
        let points: Vec<TxnCrashPoint> = POINTS.iter().filter(|point| point.crash == *crash).copied().collect();
        assert!(!points.is_empty(), "{crash:?} has no crash point");
        stale += run_one(&mut cluster, *crash, &points).await;
        println!("{crash:?}: {} points in {:?}", points.len(), begun.elapsed());
    }
    assert!(stale > 0, "no replica has ever answered");
    println!("{stale} snapshots came from replicas");
}

async fn run_one(cluster: &mut Cluster, crash: Crash, points: &[TxnCrashPoint]) -> usize {
    cluster.arrange().await;
    let world = Arc::clone(&cluster.world);
    world.faults.set_delivery(match crash {
        // No share arrives anywhere before the crash has happened.
        Crash::Leader | Crash::Isolation | Crash::Transfer => Delivery::Fails,
        Crash::ShareAnswers => Delivery::AnswersOnce,
        _ => Delivery::Works,
    });
    let (wiping, others): (Vec<TxnCrashPoint>, Vec<TxnCrashPoint>) =
        points.iter().partition(|point| point.step == Step::Wiping);
    let mut runs =
        join_all(others.into_iter().zip(1..).map(|(point, number)| CrashRun::begin(&world, point, number))).await;
    for (point, number) in wiping.into_iter().zip(100..) {
        runs.push(CrashRun::begin(&world, point, number).await);
    }
    strike(cluster, crash, &mut runs).await;
    let stale = join_all(runs.into_iter().map(CrashRun::end)).await;
    cluster.heal().await;
    cluster.forgets_all_locks(LIMIT).await;
    stale.into_iter().sum()
}

/// Makes the crash happen, and restores what the points need afterwards.
async fn strike(cluster: &mut Cluster, crash: Crash, runs: &mut [CrashRun]) {
    let world = Arc::clone(&cluster.world);
    let faults = &world.faults;
    match crash {
        Crash::Coordinator | Crash::ShareAnswers => {}
        Crash::Leader | Crash::QuietLeader => {
            cluster.kill(VICTIM).await;
            faults.set_delivery(Delivery::Works);
        }
        Crash::Isolation => {
            faults.isolate(VICTIM);
            faults.set_delivery(Delivery::Works);
            runs.iter()
                .filter(|run| run.point.then == AfterCrash::DecidesInVain)
                .for_each(|run| run.coordinator.send_decision());
            // The isolated leader steps down once it notices that it has lost its quorum.
            let anchor = anchor(VICTIMS_REGION);
            while world.leader(&anchor).await.1 == VICTIM {
                tokio::time::sleep(POLL_INTERVAL).await;
            }
        }
        Crash::Transfer => {
            cluster.lead(VICTIMS_REGION, VICTIM % 3 + 1).await;
            faults.set_delivery(Delivery::Works);
        }
        Crash::Sequencer => {
            world.sequencer.stop();
            let decisions = runs.iter().filter(|run| run.point.then != AfterCrash::Dies);
            join_all(decisions.map(|run| async {
                // This is a certain failure: nobody has a number, and this request will never get one.
                let refused = run.coordinator.try_decide().await;
                let certain = matches!(&refused, Err(region_response::Result::Refusal(refused))
                    if matches!(refused.reason, Some(refusal::Reason::TimedOut(_))));
                assert!(certain, "{}: {refused:?}", run.point.name);
            }))
            .await;
            world.sequencer.restart();
        }
        Crash::NumberResponse => world.sequencer.lose(SequencerLoss::Answer),
        Crash::NumberAndSequencer => world.sequencer.lose(SequencerLoss::Sequencer),
    }
    let next = match crash {
        Crash::NumberResponse | Crash::NumberAndSequencer => runs,
        _ => return,
    };
    let (lost, newest) = (world.sequencer.lost(), world.sequencer.newest());
    for run in next {
        let decision = run.coordinator.decide();
        let restart = async {
            if crash == Crash::NumberAndSequencer {
                world.sequencer.stopped().await;
                world.sequencer.restart();
            }
        };
        let (decided, ()) = tokio::join!(decision, restart);
        match (crash, decided) {
            (Crash::NumberResponse, DecisionResult::Revision(revision)) => {
                assert_eq!(revision, newest + 1, "the number it was given")
            }
            (_, DecisionResult::Revision(revision)) => {
                assert!(revision > newest + 1, "{revision} is not the number that was lost")
            }
            other => panic!("{}: {other:?}", run.point.name),
        }
        run.decided = decided;
    }
    assert_eq!(world.sequencer.lost(), lost + 1);
}

/// A crash point in progress.
struct CrashRun {
    point: TxnCrashPoint,
    coordinator: Coordinator,
    witness: AtomicityChecker,
    decided: DecisionResult,
}

impl CrashRun {
    /// Continues to the point's step.
    async fn begin(world: &Arc<ClusterHandle>, point: TxnCrashPoint, number: u64) -> Self {
        let number = number + 1_000 * (point.crash as u64 + 1);
        let mut coordinator =
            Coordinator::seed(world, &format!("{:?}-{}", point.crash, point.name), number, &point.parts()).await;
        coordinator.early = point.step == Step::AllLockedEarly;
        let witness = AtomicityChecker::watch(&coordinator);
        match point.step {
            Step::OthersLocked => coordinator.lock_others().await,
            Step::AllLockedAtOnce => coordinator.lock_at_once().await,
            Step::LastAgentReady | Step::LastAgentSent | Step::LastAgentDecided => {
                coordinator.lock_for_last_agent().await
            }
            _ => coordinator.lock().await,
        }
        if point.then != AfterCrash::Dies && point.then != AfterCrash::WakesUpTooLate {
            coordinator.keep_holding();
        }
        let mut decided = DecisionResult::Nothing;
        match point.step {
            Step::PrimaryLocked | Step::OthersLocked => {}
            Step::SomeLocked => coordinator.lock().await,
            _ => coordinator.lock_all().await,
        }
        match point.step {
            Step::PrimaryLocked | Step::SomeLocked | Step::AllLocked | Step::AllLockedEarly => {}
            Step::OthersLocked | Step::AllLockedAtOnce | Step::LastAgentReady => {}
            Step::PrimaryReleased => coordinator.release(0).await,
            Step::ParticipantReleased => coordinator.release(1).await,
            Step::DecisionSent | Step::WipeSent | Step::LastAgentSent => coordinator.send_decision(),
            Step::WipeDecided => decided = coordinator.decide().await,
            Step::DecidedNotDelivered | Step::LastAgentDecided => {
                let arrived = world.faults.arrived();
                decided = coordinator.decide().await;
                assert_eq!(world.faults.arrived(), arrived, "{}: no share has arrived", point.name);
                assert_eq!(coordinator.outcome().await, outcome_response::Outcome::Committed, "{}", point.name);
            }
            Step::Wiping => {
                world.faults.isolate_after_chunks(VICTIM, 4);
                world.faults.set_delivery(Delivery::OnlyOf(coordinator.txn));
                coordinator.send_decision();
                let isolated = tokio::time::timeout(LIMIT, world.faults.isolated(VICTIM)).await;
                assert!(isolated.is_ok(), "{}: the wipe never began", point.name);
            }
        }
        Self { point, coordinator, witness, decided }
    }

    /// Continues from there, and checks the result. Returns what [`AtomicityChecker::judge`] does.
    async fn end(mut self) -> usize {
        let name = self.point.name;
        let coordinator = &mut self.coordinator;
        match self.point.then {
            AfterCrash::Dies | AfterCrash::DecidesInVain | AfterCrash::DecidesAndDies => coordinator.fall_silent(),
            // If the crash came with its decision, it already has the answer.
            AfterCrash::Decides if self.decided != DecisionResult::Nothing => {}
            AfterCrash::Decides | AfterCrash::DecidesAgain => {
                coordinator.lock_all().await;
                self.decided = coordinator.decide().await;
            }
            AfterCrash::DecidesLate => {
                let slow = TIME_TO_LIVE + Duration::from_secs(1);
                tokio::time::sleep(slow).await;
                coordinator.lock_all().await;
                tokio::time::sleep(slow / 2).await;
                self.decided = coordinator.decide().await;
            }
            AfterCrash::WakesUpTooLate => {
                let given_up = async {
                    while coordinator.outcome().await != outcome_response::Outcome::Over {
                        tokio::time::sleep(POLL_INTERVAL).await;
                    }
                };
                let given_up = tokio::time::timeout(LIMIT, given_up).await;
                assert!(given_up.is_ok(), "{name}: a coordinator that is not heard of is given up");
                assert!(!coordinator.hold().await, "{name}: it hears that it is over");
                self.decided = coordinator.decide().await;
            }
            AfterCrash::LocksPrimaryTooLate => {
                let freed = async {
                    while coordinator.is_locked(1).await {
                        tokio::time::sleep(POLL_INTERVAL).await;
                    }
                };
                let freed = tokio::time::timeout(LIMIT, freed).await;
                assert!(freed.is_ok(), "{name}: without a primary the others are freed");
                assert!(!coordinator.try_lock(0).await, "{name}: the others were told that there is no primary");
            }
            AfterCrash::LocksPrimaryElsewhere => {
                assert!(!coordinator.try_lock(0).await, "{name}: this leader may not know what the last one said");
                for part in 1..coordinator.parts.len() {
                    coordinator.release(part).await;
                }
            }
            AfterCrash::DecidesAndRepeats => {
                self.decided = coordinator.decide().await;
                let DecisionResult::Revision(revision) = self.decided else { panic!("{name}: {:?}", self.decided) };
                assert!(self.witness.sees_it_at(revision).await, "{name}: not there at {revision}");
                coordinator.fall_silent();
                coordinator.send_late_copies(revision).await;
            }
            AfterCrash::ReleasesAndRepeats => {
                for part in 0..coordinator.parts.len() {
                    coordinator.release(part).await;
                }
                self.decided = DecisionResult::Over;
                coordinator.fall_silent();
                coordinator.send_late_copies(coordinator.world.sequencer.newest()).await;
            }
            AfterCrash::DecidesAndReleases => {
                for part in 0..coordinator.parts.len() {
                    coordinator.release(part).await;
                }
                self.decided = DecisionResult::Over;
            }
        }
        coordinator.fall_silent();
        let stale = self.witness.judge(self.point.expect, self.decided).await;
        // The record of a transaction that is done, or over, is forgotten.
        let forgotten = async {
            while self.coordinator.outcome().await != outcome_response::Outcome::Over {
                tokio::time::sleep(POLL_INTERVAL).await;
            }
        };
        let forgotten = tokio::time::timeout(LIMIT, forgotten).await;
        assert!(forgotten.is_ok(), "{name}: its record is not forgotten");
        stale
    }
}

#[tokio::test(start_paused = true)]
async fn a_coordinator_may_die_be_slow_or_repeat_itself_at_every_step() {
    run(&[Crash::Coordinator, Crash::ShareAnswers]).await;
}

#[tokio::test(start_paused = true)]
async fn two_phase_commit_survives_leader_crash_at_every_step() {
    run(&[Crash::Leader, Crash::QuietLeader, Crash::Transfer]).await;
}

#[tokio::test(start_paused = true)]
async fn two_phase_commit_survives_leader_partition_at_every_step() {
    run(&[Crash::Isolation]).await;
}

#[tokio::test(start_paused = true)]
async fn the_sequencer_may_die_at_every_step() {
    run(&[Crash::NumberResponse, Crash::NumberAndSequencer, Crash::Sequencer]).await;
}

/// Points with the same crash have different names.
#[test]
fn every_crash_point_is_named_once() {
    for (at, point) in POINTS.iter().enumerate() {
        let same = |other: &&TxnCrashPoint| other.crash == point.crash && other.name == point.name;
        assert_eq!(POINTS[at..].iter().filter(same).count(), 1, "{point:?}");
    }
}
