//! Leases over several regions survive the death of every process involved, at every step of attaching, revoking and expiring. [`POINTS`]
//! says at which message something happens, and what. Every row of it runs on three real stores.
//!
//! What must be true after each row (`leases/scenario.rs`): the lease ends, and its keys are deleted at one revision; no reader ever saw
//! only some of them, at any revision, at any time; no key has a lease that is gone; a lease that is kept alive all the time has its keys;
//! no lock is left.

mod scenario;

use scenario::{DelayedLeaseMsg, Ending, LeaseCrashPoint, LeaseScenarioFault};

/// The record of every lease is in region 1, which store 1 leads; its keys are in regions 1, 2 and 3, each led by the store of
/// its number.
#[rustfmt::skip]
const POINTS: &[LeaseCrashPoint] = &[
    // No process dies: a message is only delayed until others have continued, and comes twice.
    LeaseCrashPoint { blow: LeaseScenarioFault::Nothing, at: DelayedLeaseMsg::Close, answer: false, ending: Ending::Revoked },
    LeaseCrashPoint { blow: LeaseScenarioFault::Nothing, at: DelayedLeaseMsg::Lock, answer: false, ending: Ending::Expires },
    LeaseCrashPoint { blow: LeaseScenarioFault::Nothing, at: DelayedLeaseMsg::Decide, answer: false, ending: Ending::Revoked },
    LeaseCrashPoint { blow: LeaseScenarioFault::Nothing, at: DelayedLeaseMsg::Commit, answer: false, ending: Ending::Revoked },
    // The store that leads the record's region dies, and with it the task that carries out the revocation.
    LeaseCrashPoint { blow: LeaseScenarioFault::KillsRecord, at: DelayedLeaseMsg::Close, answer: false, ending: Ending::Revoked },
    LeaseCrashPoint { blow: LeaseScenarioFault::KillsRecord, at: DelayedLeaseMsg::Close, answer: true, ending: Ending::Expires },
    LeaseCrashPoint { blow: LeaseScenarioFault::KillsRecord, at: DelayedLeaseMsg::Lock, answer: true, ending: Ending::Revoked },
    LeaseCrashPoint { blow: LeaseScenarioFault::KillsRecord, at: DelayedLeaseMsg::Decide, answer: false, ending: Ending::Expires },
    LeaseCrashPoint { blow: LeaseScenarioFault::KillsRecord, at: DelayedLeaseMsg::Decide, answer: true, ending: Ending::Revoked },
    LeaseCrashPoint { blow: LeaseScenarioFault::KillsRecord, at: DelayedLeaseMsg::Commit, answer: false, ending: Ending::Revoked },
    // The store that leads another region with keys dies.
    LeaseCrashPoint { blow: LeaseScenarioFault::KillsAttached, at: DelayedLeaseMsg::Close, answer: false, ending: Ending::Revoked },
    LeaseCrashPoint { blow: LeaseScenarioFault::KillsAttached, at: DelayedLeaseMsg::Lock, answer: false, ending: Ending::Revoked },
    LeaseCrashPoint { blow: LeaseScenarioFault::KillsAttached, at: DelayedLeaseMsg::Lock, answer: true, ending: Ending::Expires },
    LeaseCrashPoint { blow: LeaseScenarioFault::KillsAttached, at: DelayedLeaseMsg::Decide, answer: false, ending: Ending::Revoked },
    LeaseCrashPoint { blow: LeaseScenarioFault::KillsAttached, at: DelayedLeaseMsg::Commit, answer: true, ending: Ending::Revoked },
    // The record's leader is cut off from its followers and does not know that it is deposed; it comes back.
    LeaseCrashPoint { blow: LeaseScenarioFault::IsolatesRecord, at: DelayedLeaseMsg::Close, answer: false, ending: Ending::Expires },
    LeaseCrashPoint { blow: LeaseScenarioFault::IsolatesRecord, at: DelayedLeaseMsg::Lock, answer: true, ending: Ending::Revoked },
    LeaseCrashPoint { blow: LeaseScenarioFault::IsolatesRecord, at: DelayedLeaseMsg::Decide, answer: false, ending: Ending::Revoked },
    // Other stores suddenly lead the regions.
    LeaseCrashPoint { blow: LeaseScenarioFault::MovesRecord, at: DelayedLeaseMsg::Close, answer: true, ending: Ending::Revoked },
    LeaseCrashPoint { blow: LeaseScenarioFault::MovesRecord, at: DelayedLeaseMsg::Decide, answer: false, ending: Ending::Revoked },
    LeaseCrashPoint { blow: LeaseScenarioFault::MovesAttached, at: DelayedLeaseMsg::Close, answer: true, ending: Ending::Expires },
    LeaseCrashPoint { blow: LeaseScenarioFault::MovesAttached, at: DelayedLeaseMsg::Lock, answer: false, ending: Ending::Revoked },
    // The sequencer dies, and the next one starts at a higher revision.
    LeaseCrashPoint { blow: LeaseScenarioFault::Sequencer, at: DelayedLeaseMsg::Close, answer: true, ending: Ending::Revoked },
    LeaseCrashPoint { blow: LeaseScenarioFault::Sequencer, at: DelayedLeaseMsg::Decide, answer: false, ending: Ending::Expires },
    // A region with keys is split between them.
    LeaseCrashPoint { blow: LeaseScenarioFault::Splits, at: DelayedLeaseMsg::Close, answer: false, ending: Ending::Revoked },
    LeaseCrashPoint { blow: LeaseScenarioFault::Splits, at: DelayedLeaseMsg::Close, answer: true, ending: Ending::Revoked },
    // A region has its first put with the lease, and asks whether the lease exists. The question or its answer is held back.
    LeaseCrashPoint { blow: LeaseScenarioFault::Nothing, at: DelayedLeaseMsg::Register, answer: false, ending: Ending::Revoked },
    LeaseCrashPoint { blow: LeaseScenarioFault::Nothing, at: DelayedLeaseMsg::Register, answer: true, ending: Ending::Revoked },
    LeaseCrashPoint { blow: LeaseScenarioFault::KillsRecord, at: DelayedLeaseMsg::Register, answer: true, ending: Ending::Revoked },
    LeaseCrashPoint { blow: LeaseScenarioFault::KillsAttached, at: DelayedLeaseMsg::Register, answer: false, ending: Ending::Revoked },
    LeaseCrashPoint { blow: LeaseScenarioFault::IsolatesRecord, at: DelayedLeaseMsg::Register, answer: false, ending: Ending::Revoked },
    LeaseCrashPoint { blow: LeaseScenarioFault::MovesAttached, at: DelayedLeaseMsg::Register, answer: true, ending: Ending::Revoked },
    LeaseCrashPoint { blow: LeaseScenarioFault::MovesRecord, at: DelayedLeaseMsg::Register, answer: false, ending: Ending::Revoked },
    LeaseCrashPoint { blow: LeaseScenarioFault::Splits, at: DelayedLeaseMsg::Register, answer: true, ending: Ending::Revoked },
    LeaseCrashPoint { blow: LeaseScenarioFault::Splits, at: DelayedLeaseMsg::Register, answer: false, ending: Ending::Revoked },
];

macro_rules! blows {
    ($($name:ident: $blow:ident,)*) => {$(
        #[tokio::test(start_paused = true)]
        async fn $name() {
            scenario::run(LeaseScenarioFault::$blow).await;
        }
    )*};
}

blows! {
    leases_survive_delayed_and_duplicate_messages: Nothing,
    the_leader_of_the_record_dies: KillsRecord,
    the_leader_of_keys_dies: KillsAttached,
    leases_survive_partition_of_record_leader: IsolatesRecord,
    the_record_is_led_by_another_store: MovesRecord,
    keys_are_led_by_another_store: MovesAttached,
    the_sequencer_dies: Sequencer,
    a_region_is_split: Splits,
}
