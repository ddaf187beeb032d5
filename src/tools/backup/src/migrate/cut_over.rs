//! `braid migrate cut-over`: moves clients from the old side to the new one.
//!
//! Whatever takes long is done in advance, while clients use the old side: users are read, and all keys are compared. The rest
//! depends only on the last changes and on the leases:
//!
//! 1. The old side starts to reject writes.
//! 2. The new side receives everything up to that revision.
//! 3. The keys that have changed since the comparison, and the numbers of keys, are compared.
//! 4. The old side's leases and users are saved in the state directory, and the old side is locked. Unless that provably keeps all clients
//!    from renewing leases, the operator stops it ([`old_members`]).
//! 5. The new side receives the leases, each with its full TTL, and the users. That ends its import.
//! 6. The new side accepts writes.
//!
//! The new side is fenced from before step 1 to step 6, so a step 5 whose outcome is unknown lets no client write.
//!
//! If a step fails or takes too long, everything is undone, and clients stay on the old side. If the command is killed, run it again: every
//! step is idempotent. From step 5 on, the new side cannot follow the old one any more.

use std::time::Duration;

use anyhow::{Context as _, Result, anyhow, bail, ensure};
use braid_command::client::NoResponseError;
use braid_command::stop::StopSignal;
use braid_control::pb::{RestoreEnd, RestorePart};
use tokio::time::{Instant, timeout};

use super::changed_keys::ActiveSide;
use super::clusters::{self, NEW, OLD, Sides};
use super::compare::SideComparison;
use super::follow::{self, FollowUntil};
use super::import::Import;
use super::state_dir::{MigrationDir, MigrationStage, MoveState};
use super::undo::AcceptedLosses;
use super::{claim, fence, leases, lockout, old_members, servers, take_over, undo, users};
use crate::ProgramHooks;
use crate::backup::say;

/// The file with the leases, the users and the revision with which the new side opens.
pub const ENDING: &str = "ending";
/// How long keys are compared at one revision. Replication pauses meanwhile.
const SCAN_TIME: Duration = Duration::from_secs(2);
/// A round of the comparison that is this short leaves few changes for the one behind the fence.
const SHORT_ROUND: Duration = Duration::from_millis(200);
/// A lag of this many revisions takes only a moment to copy.
const NEAR: i64 = 1_000;

pub async fn run(
    program: &dyn ProgramHooks,
    sides: &Sides,
    state_dir: &mut MigrationDir,
    at_most: Duration,
    old_side_is_gone: bool,
) -> Result<()> {
    // Once the new side has everything, the old one is not needed in any case.
    if old_side_is_gone
        && !matches!(
            state_dir.state()?.stage,
            MigrationStage::Opening | MigrationStage::Moved | MigrationStage::Returning
        )
    {
        return take_over::run(sides, state_dir).await;
    }
    let stop = program.stop_on_signals().context("cannot install signal handlers")?;
    match state_dir.state()?.stage {
        MigrationStage::Begun | MigrationStage::Following => {}
        MigrationStage::Moving | MigrationStage::Closing | MigrationStage::Granting => {}
        // The new side has everything, and the old one may be gone by now.
        MigrationStage::Opening => {
            sides.must_be_new(state_dir.state()?).await?;
            must_stay_stopped(sides, state_dir.state()?, old_side_is_gone, &stop).await?;
        }
        MigrationStage::Moved | MigrationStage::Returning => {
            return reopen(sides, state_dir.state()?, old_side_is_gone, &stop).await;
        }
        MigrationStage::Leaving | MigrationStage::Undoing => {
            bail!("clients are being moved back to the old side: run braid migrate undo again")
        }
        MigrationStage::Undone => {
            bail!(
                "this migration was undone; start again with empty directories for the new cluster and for this migration"
            )
        }
    }
    let was_killed =
        matches!(state_dir.state()?.stage, MigrationStage::Moving | MigrationStage::Closing | MigrationStage::Granting);
    let prepared = tokio::select! {
        prepared = prepare(sides, state_dir) => prepared,
        () = stop.requested() => Err(anyhow!("stopped before anything was changed")),
    };
    let prepared = prepared.map_err(|why| match why.is::<NoResponseError>() {
        true => why.context("cannot reach both clusters; if etcd is permanently lost, use --old-side-is-gone"),
        false => why,
    });
    let mut comparison = match was_killed {
        true => prepared.context(
            "a cut-over was interrupted, and the old side may still reject writes: run braid migrate undo, or \
             cut-over again",
        )?,
        false => prepared?,
    };

    let begun = Instant::now();
    let moving = async {
        let switched = timeout(at_most, switch_sides(sides, state_dir, &mut comparison)).await;
        switched.unwrap_or_else(|_| Err(anyhow!("it took longer than --at-most {at_most:?}")))?;
        // Without a time limit, because a stopped etcd cannot be reopened instead.
        if state_dir.state()?.needs_stop { open(sides, state_dir).await } else { Ok(()) }
    };
    let moved = tokio::select! {
        moved = moving => moved,
        () = stop.requested() => Err(anyhow!("it was stopped")),
    };
    let Err(why) = moved else {
        say(format_args!(
            "clients can use the new cluster, from revision {} on; writes were rejected for {:.1} s. {}. braid \
             migrate undo reverts the cut-over",
            state_dir.state()?.opened,
            begun.elapsed().as_secs_f64(),
            if state_dir.state()?.needs_stop { "Keep etcd stopped" } else { "The old side is locked" }
        ));
        return Ok(());
    };
    let undone = async {
        let sides = &sides.reconnect(state_dir.state()?)?;
        // Until now, it was not needed if an earlier command had been killed while it opened the new side.
        sides.must_be_old(state_dir.state()?).await?;
        undo::back(sides, state_dir, AcceptedLosses::default()).await
    };
    match undone.await {
        Ok(()) if state_dir.state()?.stage == MigrationStage::Undone => Err(why.context(
            "clients were not moved, and the old side accepts writes as before. The new cluster may have leases or users \
             already: start again with empty directories for it and for this migration",
        )),
        Ok(()) => Err(why.context("clients were not moved, and the old side accepts writes as before")),
        Err(error) if state_dir.state().is_ok_and(|state| state.stage == MigrationStage::Moved) => Err(why.context(format!(
            "clients can use the new cluster anyway, and the old side rejects writes, because the cut-over could not \
             be reverted ({error:#})"
        ))),
        Err(error) if state_dir.state().is_ok_and(|state| state.needs_stop) => Err(why.context(format!(
            "clients were not moved, and the old side could not be reopened ({error:#}): run braid migrate undo, or \
             cut-over again. If all members have stopped but cannot be reached, add --old-side-is-gone, which loses \
             nothing now"
        ))),
        Err(error) => Err(why.context(format!(
            "clients were not moved, and the old side may still reject writes ({error:#}): run braid migrate undo, or \
             cut-over again"
        ))),
    }
}

/// Does whatever takes long while clients use the old side. Returns the comparison so far.
async fn prepare(sides: &Sides, state_dir: &mut MigrationDir) -> Result<SideComparison> {
    let state = state_dir.state()?.clone();
    let is_first = match state.stage {
        MigrationStage::Opening => return Ok(SideComparison::new(ActiveSide::Old)),
        MigrationStage::Closing | MigrationStage::Granting if state.needs_stop => {
            sides.must_be_new(&state).await?;
            claim::old_must_not_be_open(sides, &state).await?;
            return Ok(SideComparison::new(ActiveSide::Old));
        }
        MigrationStage::Closing | MigrationStage::Granting => {
            sides.must_be(&state).await?;
            claim::take_old(sides, state.id).await?;
            claim::old_must_be_closed(sides, &state).await?;
            ensure!(
                state.is_locked || state.stage == MigrationStage::Closing,
                "a cut-over with --old-side-is-gone was interrupted: repeat it, or undo it"
            );
            old_members::record_addresses(sides, state_dir).await?;
            return Ok(SideComparison::new(ActiveSide::Old));
        }
        MigrationStage::Moving => {
            sides.must_be(&state).await?;
            claim::take_old(sides, state.id).await?;
            false
        }
        _ => {
            follow::begin(sides, state_dir).await?;
            true
        }
    };
    fence_new(sides, state_dir.state()?).await?;
    follow::until(sides, state_dir, FollowUntil::Near(NEAR)).await?;
    follow::save_users(sides, state_dir).await?;
    servers::record_addresses(&sides.new, state_dir).await?;
    old_members::record_addresses(sides, state_dir).await?;
    let mut comparison = match state_dir.state()?.compared.clone() {
        Some(checkpoint) => {
            say("resuming the comparison");
            SideComparison::resume(ActiveSide::Old, checkpoint)
        }
        None => SideComparison::new(ActiveSide::Old),
    };
    if is_first {
        compare_in_advance(sides, state_dir, &mut comparison).await?;
    }
    Ok(comparison)
}

/// Keeps clients from writing to the new side when its import ends. Fails unless that import is unfinished.
pub async fn fence_new(sides: &Sides, state: &MoveState) -> Result<()> {
    Import::of(state)?.progress(&sides.new).await.context(NEW)?;
    fence::activate(&sides.new, state.id).await.context(NEW)
}

/// Lets clients write to the new side again if an undo that was killed has closed it.
async fn reopen(sides: &Sides, state: &MoveState, old_side_is_gone: bool, stop: &StopSignal) -> Result<()> {
    sides.must_be_new(state).await?;
    ensure!(
        fence::is_up(&sides.new, state.id).await.context(NEW)?,
        "this migration is finished, and clients use the new side already. braid migrate follow keeps the old side in \
         sync, and braid migrate undo rolls back"
    );
    must_stay_stopped(sides, state, old_side_is_gone, stop).await?;
    claim::open_new(sides, state).await?;
    say("clients can use the new cluster again");
    Ok(())
}

/// If an earlier command has had the old side stopped, waits for that again, because it may have been started since.
async fn must_stay_stopped(sides: &Sides, state: &MoveState, old_side_is_gone: bool, stop: &StopSignal) -> Result<()> {
    match (state.needs_stop, old_side_is_gone) {
        (false, _) => Ok(()),
        (true, true) => servers::old_must_be_gone(sides, state).await,
        (true, false) => tokio::select! {
            stopped = old_members::wait_until_stopped(sides, state) => stopped,
            () = stop.requested() => Err(anyhow!("stopped before anything was changed")),
        },
    }
}

/// Compares all keys while clients keep working, and then their changes, for as long as the rounds get shorter.
async fn compare_in_advance(
    sides: &Sides,
    state_dir: &mut MigrationDir,
    comparison: &mut SideComparison,
) -> Result<()> {
    let begun = Instant::now();
    let same = compare(sides, state_dir, comparison).await?;
    let (mut before, mut last) = (Duration::MAX, begun.elapsed());
    say(format_args!("{same}; comparing them took {:.1} s", last.as_secs_f64()));
    while SHORT_ROUND < last && last < before {
        let begun = Instant::now();
        compare(sides, state_dir, comparison).await?;
        (before, last) = (last, begun.elapsed());
    }
    Ok(())
}

/// Replicates and compares in turn, until both sides are known to be equal at a revision that is no older than this call.
async fn compare(sides: &Sides, state_dir: &mut MigrationDir, comparison: &mut SideComparison) -> Result<String> {
    let import = Import::of(state_dir.state()?)?;
    loop {
        let revision = follow::catch_up(sides, state_dir).await?;
        let newest = import.make_readable(&sides.new, revision).await.context(NEW)?;
        let same = comparison.round(sides, Some(&import), (revision, newest), SCAN_TIME).await?;
        state_dir.set_compared(comparison.checkpoint())?;
        if let Some(same) = same {
            return Ok(same);
        }
    }
}

/// Does the cut-over, but leaves the opening to the caller if the old side has been stopped. The old side is fenced from the start.
async fn switch_sides(sides: &Sides, state_dir: &mut MigrationDir, comparison: &mut SideComparison) -> Result<()> {
    if !matches!(state_dir.state()?.stage, MigrationStage::Closing | MigrationStage::Granting | MigrationStage::Opening)
    {
        state_dir.is_at(MigrationStage::Moving)?;
        say("the old side rejects writes from now on");
        fence::raise(&sides.old, state_dir.state()?.id).await.context(OLD)?;
        // Behind the fence, the claim cannot change hands.
        claim::take_old(sides, state_dir.state()?.id).await?;
        say(compare(sides, state_dir, comparison).await?);
        save_ending(sides, state_dir).await?;
    }
    if state_dir.state()?.stage != MigrationStage::Opening {
        close_old(&sides.reconnect(state_dir.state()?)?, state_dir).await?;
        state_dir.is_at(MigrationStage::Granting)?;
    }
    if state_dir.state()?.needs_stop { Ok(()) } else { open(&sides.reconnect(state_dir.state()?)?, state_dir).await }
}

/// Returns once the fenced old side can renew no lease. Idempotent.
async fn close_old(sides: &Sides, state_dir: &mut MigrationDir) -> Result<()> {
    let state = state_dir.state()?.clone();
    if state.is_locked && !state.needs_stop {
        lockout::close(&sides.old, &state.password).await?;
        let Some(why) = old_members::find_renewing(sides, &state).await? else {
            say("the old side renews no leases; after the cut-over, braid migrate follow keeps it in sync");
            return Ok(());
        };
        say(format_args!("{why}, so it cannot be kept in sync"));
        // Behind the fence, it grants none.
        if leases::ids(&sides.old).await.context(OLD)?.is_empty() {
            return Ok(());
        }
    }
    state_dir.set_state(MoveState { needs_stop: true, ..state })?;
    old_members::wait_until_stopped(sides, state_dir.state()?).await
}

/// Saves all that the new side still needs from the old one, so that the cut-over can be completed without it.
async fn save_ending(sides: &Sides, state_dir: &mut MigrationDir) -> Result<()> {
    let state = state_dir.state()?.clone();
    let leases = leases::of(&sides.old).await.context(OLD)?;
    let version = users::version(&sides.old).await.context(OLD)?;
    ensure!(version == state.saved_users, "users or roles have changed in the meantime: run it again");
    // The compacted revision can be the next one, which the fenced old side does not assign any more.
    let end = Some(RestoreEnd {
        revision: state.revision.max(state.compacted),
        compacted: state.compacted,
        bump: 0,
        keep_leases: true,
    });
    let ending = RestorePart { leases, end, ..state_dir.load(users::SAVED)? };
    state_dir.save(ENDING, &ending)?;
    let is_locked = lockout::leak(sides, &state).await?.is_none();
    state_dir.set_state(MoveState { is_locked, needs_stop: !is_locked, stage: MigrationStage::Closing, ..state })
}

/// Gives the new side what is saved in [`ENDING`], and lets clients write to it. Idempotent.
pub async fn open(sides: &Sides, state_dir: &mut MigrationDir) -> Result<()> {
    let state = state_dir.state()?.clone();
    if state.stage != MigrationStage::Opening {
        ensure!(fence::is_up(&sides.new, state.id).await.context(NEW)?, claim::is_open(NEW));
        // The alarm of an interrupted undo would keep the new side closed.
        fence::must_be_alone(&sides.new, state.id).await.context(NEW)?;
        // No lease expires behind the fence, and all TTLs restart when it is removed.
        Import::of(&state)?.finish(&sides.new, state.revision, state_dir.load(ENDING)?).await.context(NEW)?;
        let opened = clusters::now(&sides.new).await.context(NEW)?.revision;
        let users = users::revision(&sides.new).await.context(NEW)?;
        state_dir.set_state(MoveState { opened, users, stage: MigrationStage::Opening, ..state })?;
    }
    claim::open_new(sides, state_dir.state()?).await?;
    state_dir.is_at(MigrationStage::Moved)
}
