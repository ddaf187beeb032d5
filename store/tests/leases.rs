//! Leases over several regions survive the death of every process involved, at every step of attaching, revoking and expiring. [`POINTS`]
//! says at which message something happens, and what. Every row of it runs on three real stores.
//!
//! What must be true after each row (`leases/scenario.rs`): the lease ends, and its keys are deleted at one revision; no reader ever saw
//! only some of them, at any revision, at any time; no key has a lease that is gone; a lease that is kept alive all the time has its keys;
//! no lock is left.

mod scenario;

use scenario::{Blow, Ending, Message, Point};

/// The record of every lease is in region 1, which store 1 leads; its keys are in regions 1, 2 and 3, each led by the store of
/// its number.
#[rustfmt::skip]
const POINTS: &[Point] = &[
    // No process dies: a message is only delayed until others have continued, and comes twice.
    Point { blow: Blow::Nothing, at: Message::Close, answer: false, ending: Ending::Revoked },
    Point { blow: Blow::Nothing, at: Message::Lock, answer: false, ending: Ending::Expires },
    Point { blow: Blow::Nothing, at: Message::Decide, answer: false, ending: Ending::Revoked },
    Point { blow: Blow::Nothing, at: Message::Commit, answer: false, ending: Ending::Revoked },
    // The store that leads the record's region dies, and with it the task that carries out the revocation.
    Point { blow: Blow::KillsRecord, at: Message::Close, answer: false, ending: Ending::Revoked },
    Point { blow: Blow::KillsRecord, at: Message::Close, answer: true, ending: Ending::Expires },
    Point { blow: Blow::KillsRecord, at: Message::Lock, answer: true, ending: Ending::Revoked },
    Point { blow: Blow::KillsRecord, at: Message::Decide, answer: false, ending: Ending::Expires },
    Point { blow: Blow::KillsRecord, at: Message::Decide, answer: true, ending: Ending::Revoked },
    Point { blow: Blow::KillsRecord, at: Message::Commit, answer: false, ending: Ending::Revoked },
    // The store that leads another region with keys dies.
    Point { blow: Blow::KillsAttached, at: Message::Close, answer: false, ending: Ending::Revoked },
    Point { blow: Blow::KillsAttached, at: Message::Lock, answer: false, ending: Ending::Revoked },
    Point { blow: Blow::KillsAttached, at: Message::Lock, answer: true, ending: Ending::Expires },
    Point { blow: Blow::KillsAttached, at: Message::Decide, answer: false, ending: Ending::Revoked },
    Point { blow: Blow::KillsAttached, at: Message::Commit, answer: true, ending: Ending::Revoked },
    // The record's leader is cut off from its followers and does not know that it is deposed; it comes back.
    Point { blow: Blow::IsolatesRecord, at: Message::Close, answer: false, ending: Ending::Expires },
    Point { blow: Blow::IsolatesRecord, at: Message::Lock, answer: true, ending: Ending::Revoked },
    Point { blow: Blow::IsolatesRecord, at: Message::Decide, answer: false, ending: Ending::Revoked },
    // Other stores suddenly lead the regions.
    Point { blow: Blow::MovesRecord, at: Message::Close, answer: true, ending: Ending::Revoked },
    Point { blow: Blow::MovesRecord, at: Message::Decide, answer: false, ending: Ending::Revoked },
    Point { blow: Blow::MovesAttached, at: Message::Close, answer: true, ending: Ending::Expires },
    Point { blow: Blow::MovesAttached, at: Message::Lock, answer: false, ending: Ending::Revoked },
    // The sequencer dies, and the next one starts at a higher revision.
    Point { blow: Blow::Sequencer, at: Message::Close, answer: true, ending: Ending::Revoked },
    Point { blow: Blow::Sequencer, at: Message::Decide, answer: false, ending: Ending::Expires },
    // A region with keys is split between them.
    Point { blow: Blow::Splits, at: Message::Close, answer: false, ending: Ending::Revoked },
    Point { blow: Blow::Splits, at: Message::Close, answer: true, ending: Ending::Revoked },
    // A region has its first put with the lease, and asks whether the lease exists. The question or its answer is held back.
    Point { blow: Blow::Nothing, at: Message::Register, answer: false, ending: Ending::Revoked },
    Point { blow: Blow::Nothing, at: Message::Register, answer: true, ending: Ending::Revoked },
    Point { blow: Blow::KillsRecord, at: Message::Register, answer: true, ending: Ending::Revoked },
    Point { blow: Blow::KillsAttached, at: Message::Register, answer: false, ending: Ending::Revoked },
    Point { blow: Blow::IsolatesRecord, at: Message::Register, answer: false, ending: Ending::Revoked },
    Point { blow: Blow::MovesAttached, at: Message::Register, answer: true, ending: Ending::Revoked },
    Point { blow: Blow::MovesRecord, at: Message::Register, answer: false, ending: Ending::Revoked },
    Point { blow: Blow::Splits, at: Message::Register, answer: true, ending: Ending::Revoked },
    Point { blow: Blow::Splits, at: Message::Register, answer: false, ending: Ending::Revoked },
];

macro_rules! blows {
    ($($name:ident: $blow:ident,)*) => {$(
        #[tokio::test(start_paused = true)]
        async fn $name() {
            scenario::run(Blow::$blow).await;
        }
    )*};
}

blows! {
    messages_come_late_and_twice: Nothing,
    the_leader_of_the_record_dies: KillsRecord,
    the_leader_of_keys_dies: KillsAttached,
    the_leader_of_the_record_is_deposed: IsolatesRecord,
    the_record_is_led_by_another_store: MovesRecord,
    keys_are_led_by_another_store: MovesAttached,
    the_sequencer_dies: Sequencer,
    a_region_is_split: Splits,
}
