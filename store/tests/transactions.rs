//! The commit protocol of transactions over several regions survives the death of the coordinator, of any region's leader and of the
//! sequencer, at every step. [`POINTS`] says where each of them dies. Every row of it runs on three real stores.
//!
//! What must be true after each row (`transactions/scenario.rs`, `transactions/atomicity_checker.rs`): all keys can be read and written
//! again after no more than a lock's time to live and an election; the transaction has happened everywhere at one revision, or nowhere; no
//! reader ever saw half of it, at any revision, at any time; what the coordinator was told is true; no revision is used twice; no lock and
//! no record is left.

mod atomicity_checker;
pub mod cluster;
pub mod coordinator;
pub mod faults;
mod queues;
mod reads;
mod scenario;
mod sequencer;
mod splits;

use atomicity_checker::Expect;
use scenario::{AfterCrash, Crash, Step, TxnCrashPoint};

/// The leader of region 2 is the one that dies. If a transaction begins in region 1, it leads a participant. If it begins in region 2, it
/// leads the primary.
const PARTICIPANT: &str = "anu";
const PRIMARY: &str = "nu";

/// Every crash point: what fails, how far the coordinator is by then, what it does next, and what the result must be.
#[rustfmt::skip]
const POINTS: &[TxnCrashPoint] = &[
    // The coordinator dies, or is only slow, or its messages come twice.
    TxnCrashPoint { crash: Crash::Coordinator, name: "no-crash", over: PARTICIPANT, step: Step::AllLocked, then: AfterCrash::Decides, expect: Expect::Done },
    TxnCrashPoint { crash: Crash::Coordinator, name: "primary-locked", over: PARTICIPANT, step: Step::PrimaryLocked, then: AfterCrash::Dies, expect: Expect::Over },
    TxnCrashPoint { crash: Crash::Coordinator, name: "some-locked", over: PARTICIPANT, step: Step::SomeLocked, then: AfterCrash::Dies, expect: Expect::Over },
    TxnCrashPoint { crash: Crash::Coordinator, name: "all-locked", over: PARTICIPANT, step: Step::AllLocked, then: AfterCrash::Dies, expect: Expect::Over },
    TxnCrashPoint { crash: Crash::Coordinator, name: "at-once", over: PARTICIPANT, step: Step::AllLockedAtOnce, then: AfterCrash::Decides, expect: Expect::Done },
    TxnCrashPoint { crash: Crash::Coordinator, name: "at-once-dies", over: PARTICIPANT, step: Step::AllLockedAtOnce, then: AfterCrash::Dies, expect: Expect::Over },
    TxnCrashPoint { crash: Crash::Coordinator, name: "others-locked", over: PARTICIPANT, step: Step::OthersLocked, then: AfterCrash::Dies, expect: Expect::Over },
    TxnCrashPoint { crash: Crash::Coordinator, name: "primary-too-late", over: PARTICIPANT, step: Step::OthersLocked, then: AfterCrash::LocksPrimaryTooLate, expect: Expect::Over },
    TxnCrashPoint { crash: Crash::Coordinator, name: "primary-released", over: PARTICIPANT, step: Step::PrimaryReleased, then: AfterCrash::Dies, expect: Expect::Over },
    TxnCrashPoint { crash: Crash::Coordinator, name: "participant-released", over: PARTICIPANT, step: Step::ParticipantReleased, then: AfterCrash::Dies, expect: Expect::Over },
    TxnCrashPoint { crash: Crash::Coordinator, name: "decision-sent", over: PARTICIPANT, step: Step::DecisionSent, then: AfterCrash::Dies, expect: Expect::Done },
    TxnCrashPoint { crash: Crash::Coordinator, name: "decision-sent-wipe", over: PARTICIPANT, step: Step::WipeSent, then: AfterCrash::Dies, expect: Expect::Done },
    TxnCrashPoint { crash: Crash::Coordinator, name: "slow", over: PARTICIPANT, step: Step::PrimaryLocked, then: AfterCrash::DecidesLate, expect: Expect::Done },
    TxnCrashPoint { crash: Crash::Coordinator, name: "back-too-late", over: PARTICIPANT, step: Step::AllLocked, then: AfterCrash::WakesUpTooLate, expect: Expect::Over },
    TxnCrashPoint { crash: Crash::Coordinator, name: "late-copies", over: PARTICIPANT, step: Step::AllLocked, then: AfterCrash::DecidesAndRepeats, expect: Expect::Done },
    TxnCrashPoint { crash: Crash::Coordinator, name: "late-copies-over", over: PARTICIPANT, step: Step::AllLocked, then: AfterCrash::ReleasesAndRepeats, expect: Expect::Over },
    // A leader's process dies: its memory and its connections are gone.
    TxnCrashPoint { crash: Crash::Leader, name: "p-primary-locked", over: PRIMARY, step: Step::PrimaryLocked, then: AfterCrash::Dies, expect: Expect::Over },
    TxnCrashPoint { crash: Crash::Leader, name: "p-primary-locked-on", over: PRIMARY, step: Step::PrimaryLocked, then: AfterCrash::Decides, expect: Expect::Done },
    TxnCrashPoint { crash: Crash::Leader, name: "p-all-locked", over: PRIMARY, step: Step::AllLocked, then: AfterCrash::Dies, expect: Expect::Over },
    TxnCrashPoint { crash: Crash::Leader, name: "p-all-locked-on", over: PRIMARY, step: Step::AllLocked, then: AfterCrash::Decides, expect: Expect::Done },
    TxnCrashPoint { crash: Crash::Leader, name: "p-others-locked", over: PRIMARY, step: Step::OthersLocked, then: AfterCrash::LocksPrimaryElsewhere, expect: Expect::Over },
    TxnCrashPoint { crash: Crash::Leader, name: "p-decided", over: PRIMARY, step: Step::DecidedNotDelivered, then: AfterCrash::Dies, expect: Expect::Done },
    TxnCrashPoint { crash: Crash::Leader, name: "p-wiping", over: PRIMARY, step: Step::Wiping, then: AfterCrash::Dies, expect: Expect::Done },
    TxnCrashPoint { crash: Crash::Leader, name: "s-primary-locked", over: PARTICIPANT, step: Step::PrimaryLocked, then: AfterCrash::Decides, expect: Expect::Done },
    TxnCrashPoint { crash: Crash::Leader, name: "s-some-locked", over: PARTICIPANT, step: Step::SomeLocked, then: AfterCrash::Dies, expect: Expect::Over },
    TxnCrashPoint { crash: Crash::Leader, name: "s-all-locked", over: PARTICIPANT, step: Step::AllLocked, then: AfterCrash::Dies, expect: Expect::Over },
    TxnCrashPoint { crash: Crash::Leader, name: "s-all-locked-on", over: PARTICIPANT, step: Step::AllLocked, then: AfterCrash::Decides, expect: Expect::Done },
    TxnCrashPoint { crash: Crash::Leader, name: "s-decided", over: PARTICIPANT, step: Step::DecidedNotDelivered, then: AfterCrash::Dies, expect: Expect::Done },
    // A leader is cut off from its followers but not from its callers, and does not know that it is deposed.
    TxnCrashPoint { crash: Crash::Isolation, name: "p-primary-locked", over: PRIMARY, step: Step::PrimaryLocked, then: AfterCrash::Dies, expect: Expect::Over },
    TxnCrashPoint { crash: Crash::Isolation, name: "p-all-locked-on", over: PRIMARY, step: Step::AllLocked, then: AfterCrash::Decides, expect: Expect::Done },
    TxnCrashPoint { crash: Crash::Isolation, name: "p-decided-in-vain", over: PRIMARY, step: Step::AllLocked, then: AfterCrash::DecidesInVain, expect: Expect::Over },
    TxnCrashPoint { crash: Crash::Isolation, name: "p-others-locked", over: PRIMARY, step: Step::OthersLocked, then: AfterCrash::LocksPrimaryElsewhere, expect: Expect::Over },
    TxnCrashPoint { crash: Crash::Isolation, name: "p-decided", over: PRIMARY, step: Step::DecidedNotDelivered, then: AfterCrash::Dies, expect: Expect::Done },
    TxnCrashPoint { crash: Crash::Isolation, name: "s-all-locked", over: PARTICIPANT, step: Step::AllLocked, then: AfterCrash::Dies, expect: Expect::Over },
    TxnCrashPoint { crash: Crash::Isolation, name: "s-all-locked-on", over: PARTICIPANT, step: Step::AllLocked, then: AfterCrash::Decides, expect: Expect::Done },
    TxnCrashPoint { crash: Crash::Isolation, name: "s-decided", over: PARTICIPANT, step: Step::DecidedNotDelivered, then: AfterCrash::Dies, expect: Expect::Done },
    TxnCrashPoint { crash: Crash::Isolation, name: "s-wiping", over: PARTICIPANT, step: Step::Wiping, then: AfterCrash::Dies, expect: Expect::Done },
    // Leadership is handed over, as before every planned stop.
    TxnCrashPoint { crash: Crash::Transfer, name: "p-primary-locked", over: PRIMARY, step: Step::PrimaryLocked, then: AfterCrash::Decides, expect: Expect::Done },
    TxnCrashPoint { crash: Crash::Transfer, name: "p-all-locked", over: PRIMARY, step: Step::AllLocked, then: AfterCrash::Dies, expect: Expect::Over },
    TxnCrashPoint { crash: Crash::Transfer, name: "p-all-locked-on", over: PRIMARY, step: Step::AllLocked, then: AfterCrash::Decides, expect: Expect::Done },
    TxnCrashPoint { crash: Crash::Transfer, name: "p-others-locked", over: PRIMARY, step: Step::OthersLocked, then: AfterCrash::LocksPrimaryElsewhere, expect: Expect::Over },
    TxnCrashPoint { crash: Crash::Transfer, name: "p-decided", over: PRIMARY, step: Step::DecidedNotDelivered, then: AfterCrash::Dies, expect: Expect::Done },
    TxnCrashPoint { crash: Crash::Transfer, name: "p-wiping", over: PRIMARY, step: Step::WipeDecided, then: AfterCrash::Dies, expect: Expect::Done },
    TxnCrashPoint { crash: Crash::Transfer, name: "s-some-locked", over: PARTICIPANT, step: Step::SomeLocked, then: AfterCrash::Dies, expect: Expect::Over },
    TxnCrashPoint { crash: Crash::Transfer, name: "s-all-locked-on", over: PARTICIPANT, step: Step::AllLocked, then: AfterCrash::Decides, expect: Expect::Done },
    TxnCrashPoint { crash: Crash::Transfer, name: "s-decided", over: PARTICIPANT, step: Step::DecidedNotDelivered, then: AfterCrash::Dies, expect: Expect::Done },
    // The primary's lock may be only in its leader's memory.
    TxnCrashPoint { crash: Crash::Coordinator, name: "early", over: PARTICIPANT, step: Step::AllLockedEarly, then: AfterCrash::Decides, expect: Expect::Done },
    TxnCrashPoint { crash: Crash::Coordinator, name: "early-dies", over: PARTICIPANT, step: Step::AllLockedEarly, then: AfterCrash::Dies, expect: Expect::Over },
    TxnCrashPoint { crash: Crash::Coordinator, name: "early-late-copies", over: PARTICIPANT, step: Step::AllLockedEarly, then: AfterCrash::DecidesAndRepeats, expect: Expect::Done },
    TxnCrashPoint { crash: Crash::QuietLeader, name: "p-early", over: PRIMARY, step: Step::AllLockedEarly, then: AfterCrash::Dies, expect: Expect::Over },
    TxnCrashPoint { crash: Crash::QuietLeader, name: "p-early-on", over: PRIMARY, step: Step::AllLockedEarly, then: AfterCrash::Decides, expect: Expect::AsTold },
    TxnCrashPoint { crash: Crash::QuietLeader, name: "s-early-on", over: PARTICIPANT, step: Step::AllLockedEarly, then: AfterCrash::Decides, expect: Expect::Done },
    TxnCrashPoint { crash: Crash::Isolation, name: "p-early-in-vain", over: PRIMARY, step: Step::AllLockedEarly, then: AfterCrash::DecidesInVain, expect: Expect::Over },
    TxnCrashPoint { crash: Crash::Transfer, name: "p-early-on", over: PRIMARY, step: Step::AllLockedEarly, then: AfterCrash::Decides, expect: Expect::Done },
    TxnCrashPoint { crash: Crash::Sequencer, name: "early", over: PARTICIPANT, step: Step::AllLockedEarly, then: AfterCrash::DecidesAgain, expect: Expect::AsTold },
    // The primary is not locked, and decides as the last agent.
    TxnCrashPoint { crash: Crash::Coordinator, name: "agent", over: PARTICIPANT, step: Step::LastAgentReady, then: AfterCrash::Decides, expect: Expect::Done },
    TxnCrashPoint { crash: Crash::Coordinator, name: "agent-dies", over: PARTICIPANT, step: Step::LastAgentReady, then: AfterCrash::Dies, expect: Expect::Over },
    TxnCrashPoint { crash: Crash::Coordinator, name: "agent-too-late", over: PARTICIPANT, step: Step::LastAgentReady, then: AfterCrash::WakesUpTooLate, expect: Expect::Over },
    TxnCrashPoint { crash: Crash::Coordinator, name: "agent-sent", over: PARTICIPANT, step: Step::LastAgentSent, then: AfterCrash::Dies, expect: Expect::Done },
    TxnCrashPoint { crash: Crash::ShareAnswers, name: "agent", over: PARTICIPANT, step: Step::LastAgentSent, then: AfterCrash::Dies, expect: Expect::Done },
    TxnCrashPoint { crash: Crash::Leader, name: "p-agent-on", over: PRIMARY, step: Step::LastAgentReady, then: AfterCrash::Decides, expect: Expect::Over },
    TxnCrashPoint { crash: Crash::Leader, name: "p-agent-decided", over: PRIMARY, step: Step::LastAgentDecided, then: AfterCrash::Dies, expect: Expect::Done },
    TxnCrashPoint { crash: Crash::Leader, name: "s-agent", over: PARTICIPANT, step: Step::LastAgentReady, then: AfterCrash::Dies, expect: Expect::Over },
    TxnCrashPoint { crash: Crash::Leader, name: "s-agent-on", over: PARTICIPANT, step: Step::LastAgentReady, then: AfterCrash::Decides, expect: Expect::AsTold },
    TxnCrashPoint { crash: Crash::Leader, name: "s-agent-decided", over: PARTICIPANT, step: Step::LastAgentDecided, then: AfterCrash::Dies, expect: Expect::Done },
    TxnCrashPoint { crash: Crash::Isolation, name: "p-agent-on", over: PRIMARY, step: Step::LastAgentReady, then: AfterCrash::Decides, expect: Expect::Over },
    TxnCrashPoint { crash: Crash::Isolation, name: "p-agent-decided", over: PRIMARY, step: Step::LastAgentDecided, then: AfterCrash::Dies, expect: Expect::Done },
    TxnCrashPoint { crash: Crash::Isolation, name: "s-agent", over: PARTICIPANT, step: Step::LastAgentReady, then: AfterCrash::Dies, expect: Expect::Over },
    TxnCrashPoint { crash: Crash::Isolation, name: "s-agent-on", over: PARTICIPANT, step: Step::LastAgentReady, then: AfterCrash::Decides, expect: Expect::AsTold },
    TxnCrashPoint { crash: Crash::Isolation, name: "s-agent-decided", over: PARTICIPANT, step: Step::LastAgentDecided, then: AfterCrash::Dies, expect: Expect::Done },
    TxnCrashPoint { crash: Crash::Transfer, name: "p-agent-on", over: PRIMARY, step: Step::LastAgentReady, then: AfterCrash::Decides, expect: Expect::Over },
    TxnCrashPoint { crash: Crash::Transfer, name: "p-agent-decided", over: PRIMARY, step: Step::LastAgentDecided, then: AfterCrash::Dies, expect: Expect::Done },
    TxnCrashPoint { crash: Crash::Transfer, name: "s-agent", over: PARTICIPANT, step: Step::LastAgentReady, then: AfterCrash::Dies, expect: Expect::Over },
    TxnCrashPoint { crash: Crash::Transfer, name: "s-agent-on", over: PARTICIPANT, step: Step::LastAgentReady, then: AfterCrash::Decides, expect: Expect::AsTold },
    TxnCrashPoint { crash: Crash::Transfer, name: "s-agent-decided", over: PARTICIPANT, step: Step::LastAgentDecided, then: AfterCrash::Dies, expect: Expect::Done },
    TxnCrashPoint { crash: Crash::Isolation, name: "p-agent-in-vain", over: PRIMARY, step: Step::LastAgentReady, then: AfterCrash::DecidesInVain, expect: Expect::Over },
    TxnCrashPoint { crash: Crash::Sequencer, name: "agent", over: PARTICIPANT, step: Step::LastAgentReady, then: AfterCrash::DecidesAgain, expect: Expect::AsTold },
    TxnCrashPoint { crash: Crash::Sequencer, name: "agent-dies", over: PARTICIPANT, step: Step::LastAgentReady, then: AfterCrash::DecidesAndDies, expect: Expect::Over },
    // A share is done, but the answer is lost.
    TxnCrashPoint { crash: Crash::ShareAnswers, name: "answers", over: PARTICIPANT, step: Step::DecisionSent, then: AfterCrash::Dies, expect: Expect::Done },
    TxnCrashPoint { crash: Crash::ShareAnswers, name: "answers-wipe", over: PARTICIPANT, step: Step::WipeSent, then: AfterCrash::Dies, expect: Expect::Done },
    // The sequencer is dead when the decision needs its number, for longer than a store waits for one.
    TxnCrashPoint { crash: Crash::Sequencer, name: "decides-again", over: PARTICIPANT, step: Step::AllLocked, then: AfterCrash::DecidesAgain, expect: Expect::Done },
    TxnCrashPoint { crash: Crash::Sequencer, name: "gives-up", over: PARTICIPANT, step: Step::AllLocked, then: AfterCrash::DecidesAndReleases, expect: Expect::Over },
    TxnCrashPoint { crash: Crash::Sequencer, name: "dies-too", over: PARTICIPANT, step: Step::AllLocked, then: AfterCrash::DecidesAndDies, expect: Expect::Over },
    TxnCrashPoint { crash: Crash::Sequencer, name: "never-decides", over: PARTICIPANT, step: Step::SomeLocked, then: AfterCrash::Dies, expect: Expect::Over },
    // The number is assigned, but the answer is lost.
    TxnCrashPoint { crash: Crash::NumberResponse, name: "lost", over: PARTICIPANT, step: Step::AllLocked, then: AfterCrash::Decides, expect: Expect::Done },
    // The number is assigned, but the sequencer dies before anybody hears of it. The next one takes over in time.
    TxnCrashPoint { crash: Crash::NumberAndSequencer, name: "lost-for-good", over: PARTICIPANT, step: Step::AllLocked, then: AfterCrash::Decides, expect: Expect::Done },
];
