//! `braid migrate cut-over`: moves clients from the old side to the new one.
//!
//! Whatever takes long is done in advance, while clients use the old side: users are read, and all keys are compared. The rest
//! depends only on the last changes and on the leases:
//!
//! 1. The old side starts to reject writes.
//! 2. The new side receives everything up to that revision, and shows it to reads.
//! 3. The keys that have changed since the comparison, and the numbers of keys, are compared.
//! 4. The new side receives the leases, each with its full TTL, and the users.
//! 5. The new side accepts writes.
//!
//! If a step fails or takes too long, everything is undone, and clients stay on the old side. If the command is killed, run it again: every
//! step is idempotent. Once the new side may have leases, it cannot follow the old one any more, because they may end there on their own.

use std::time::Duration;

use anyhow::{Context as _, Result, anyhow, bail, ensure};
use braid_command::client::NoResponseError;
use braid_proto::pb::{RestoreEnd, RestorePart, RestoredLease, UserChange};
use prost::Message as _;
use tokio::time::{Instant, timeout};

use super::changed_keys::ActiveSide;
use super::clusters::{self, NEW, OLD, Sides};
use super::compare::SideComparison;
use super::follow::{self, FollowUntil};
use super::import_stream::one_step;
use super::state_dir::{MigrationDir, MigrationStage, MoveState};
use super::undo::AcceptedLosses;
use super::users::UsersSnapshot;
use super::{claim, fence, lease_renewal, leases, lockout, servers, take_over, undo, users};
use crate::ProgramHooks;
use crate::backup::say;

/// Approximate bytes of leases and their keys per step.
const LEASE_BYTES: usize = 4 << 20;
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
        MigrationStage::Begun | MigrationStage::Following | MigrationStage::Moving | MigrationStage::Granting => {}
        // The new side has everything, and the old one may be gone by now.
        MigrationStage::Opening => sides.must_be_new(state_dir.state()?).await?,
        MigrationStage::Moved | MigrationStage::Returning => return reopen(sides, state_dir.state()?).await,
        MigrationStage::Undoing | MigrationStage::Reopening => {
            bail!("clients are being moved back to the old side: run braid migrate undo again")
        }
        MigrationStage::Undone => {
            bail!(
                "this migration was undone; start again with empty directories for the new cluster and for this migration"
            )
        }
    }
    let was_killed = matches!(state_dir.state()?.stage, MigrationStage::Moving | MigrationStage::Granting);
    let prepared = tokio::select! {
        prepared = prepare(sides, state_dir) => prepared,
        () = stop.requested() => Err(anyhow!("stopped before anything was changed")),
    };
    let prepared = prepared.map_err(|why| match why.is::<NoResponseError>() {
        true => why.context("cannot reach both clusters; if etcd is permanently lost, use --old-side-is-gone"),
        false => why,
    });
    let (users, mut comparison) = match was_killed {
        true => prepared.context(
            "a cut-over was interrupted, and the old side may still reject writes: run braid migrate undo, or \
             cut-over again",
        )?,
        false => prepared?,
    };

    let begun = Instant::now();
    let moved = tokio::select! {
        moved = timeout(at_most, switch_sides(sides, state_dir, &users, &mut comparison)) => {
            moved.unwrap_or_else(|_| Err(anyhow!("it took longer than --at-most {at_most:?}")))
        }
        () = stop.requested() => Err(anyhow!("it was stopped")),
    };
    let Err(why) = moved else {
        say(format_args!(
            "clients can use the new cluster, from revision {} on; writes were rejected for {:.1} s. The old side \
             still rejects writes; unless it has users, braid migrate follow keeps it in sync from now on. braid \
             migrate undo reverts the cut-over",
            state_dir.state()?.opened,
            begun.elapsed().as_secs_f64()
        ));
        return Ok(());
    };
    let undone = async {
        // Until now, it was not needed if an earlier command had been killed while it opened the new side.
        sides.must_be_old(state_dir.state()?).await?;
        undo::back(sides, state_dir, AcceptedLosses::default()).await
    };
    match undone.await {
        Ok(()) if state_dir.state()?.stage == MigrationStage::Undone => Err(why.context(
            "clients were not moved, and the old side accepts writes as before. The new cluster has leases or users \
             already: start again with empty directories for it and for this migration",
        )),
        Ok(()) => Err(why.context("clients were not moved, and the old side accepts writes as before")),
        Err(error) if state_dir.state().is_ok_and(|state| state.stage == MigrationStage::Moved) => Err(why.context(format!(
            "clients can use the new cluster anyway, and the old side rejects writes, because the cut-over could not \
             be reverted ({error:#})"
        ))),
        Err(error) => Err(why.context(format!(
            "clients were not moved, and the old side may still reject writes ({error:#}): run braid migrate undo, or \
             cut-over again"
        ))),
    }
}

/// Does whatever takes long while clients use the old side. Returns its users, and the comparison so far.
async fn prepare(sides: &Sides, state_dir: &mut MigrationDir) -> Result<(UsersSnapshot, SideComparison)> {
    let is_first = match state_dir.state()?.stage {
        MigrationStage::Opening => return Ok((UsersSnapshot::default(), SideComparison::new(ActiveSide::Old))),
        MigrationStage::Moving | MigrationStage::Granting => {
            sides.must_be(state_dir.state()?).await?;
            claim::take_old(sides, state_dir.state()?.id).await?;
            false
        }
        _ => {
            follow::begin(sides, state_dir).await?;
            true
        }
    };
    follow::until(sides, state_dir, FollowUntil::Near(NEAR)).await?;
    let users = UsersSnapshot::take(sides, state_dir).await?;
    servers::record_addresses(&sides.new, state_dir).await?;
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
    Ok((users, comparison))
}

/// Lets clients write to the new side again if an undo that was killed has closed it.
async fn reopen(sides: &Sides, state: &MoveState) -> Result<()> {
    sides.must_be_new(state).await?;
    ensure!(
        fence::is_up(&sides.new, state.id).await.context(NEW)?,
        "this migration is finished, and clients use the new side already. braid migrate follow keeps the old side in \
         sync, and braid migrate undo rolls back"
    );
    claim::open_new(sides, state).await?;
    say("clients can use the new cluster again");
    Ok(())
}

/// Compares all keys while clients keep working, and then their changes, for as long as the rounds get shorter.
async fn compare_in_advance(
    sides: &Sides,
    state_dir: &mut MigrationDir,
    comparison: &mut SideComparison,
) -> Result<()> {
    let begun = Instant::now();
    let same = compare(sides, state_dir, comparison, 0).await?;
    let (mut before, mut last) = (Duration::MAX, begun.elapsed());
    say(format_args!("{same}; comparing them took {:.1} s", last.as_secs_f64()));
    while SHORT_ROUND < last && last < before {
        let begun = Instant::now();
        compare(sides, state_dir, comparison, 0).await?;
        (before, last) = (last, begun.elapsed());
    }
    Ok(())
}

/// Replicates and compares in turn, until both sides are known to be equal at a revision that is no older than this call. The new side is
/// compacted at `compacted` first.
async fn compare(
    sides: &Sides,
    state_dir: &mut MigrationDir,
    comparison: &mut SideComparison,
    compacted: i64,
) -> Result<String> {
    loop {
        let revision = follow::catch_up(sides, state_dir).await?;
        let newest = make_visible(sides, revision, compacted).await?;
        let same = comparison.round(sides, (revision, newest), SCAN_TIME).await?;
        state_dir.set_compared(comparison.checkpoint())?;
        if let Some(same) = same {
            return Ok(same);
        }
    }
}

/// Makes the data of the new side visible to reads. Returns its newest revision.
pub async fn make_visible(sides: &Sides, revision: i64, compacted: i64) -> Result<i64> {
    let end = RestoreEnd { revision, compacted };
    step(sides, RestorePart { end: Some(end), ..RestorePart::default() }).await
}

/// Does the cut-over. The old side is fenced from the start.
async fn switch_sides(
    sides: &Sides,
    state_dir: &mut MigrationDir,
    users: &UsersSnapshot,
    comparison: &mut SideComparison,
) -> Result<()> {
    if state_dir.state()?.stage != MigrationStage::Opening {
        if state_dir.state()?.stage != MigrationStage::Granting {
            state_dir.is_at(MigrationStage::Moving)?;
        }
        say("the old side rejects writes from now on");
        fence::raise(&sides.old, state_dir.state()?.id).await.context(OLD)?;
        // Behind the fence, the claim cannot change hands.
        claim::take_old(sides, state_dir.state()?.id).await?;
        let compacted = state_dir.state()?.compacted;
        say(compare(sides, state_dir, comparison, compacted).await?);
        ensure!(users.are_those_of(&sides.old).await?, "users or roles have changed in the meantime: run it again");
        // Those that exist on the new side already would keep their passwords and rights.
        ensure!(
            !state_dir.state()?.has_outdated_users(users.revision),
            "users or roles have changed since an earlier cut-over began to copy them"
        );

        // Read before the next stage, in which a failure ends the move.
        let leases = leases::of(&sides.old).await.context(OLD)?;
        state_dir.set_state(MoveState {
            old_users: users.revision,
            stage: MigrationStage::Granting,
            ..state_dir.state()?.clone()
        })?;
        grant(sides, leases, users.changes.clone()).await?;
        users.wait_until_applied(&sides.new).await.context(NEW)?;
        // A command that was killed may have granted some of them long ago.
        let granted = leases::ids(&sides.new).await.context(NEW)?;
        let renewed = lease_renewal::renew(&sides.new, &granted).await.context(NEW)?;
        ensure!(renewed.is_some(), "a lease has expired on the new side before clients could use it");
    }
    open(sides, state_dir).await
}

/// Lets clients write to the new side, which has everything.
pub async fn open(sides: &Sides, state_dir: &mut MigrationDir) -> Result<()> {
    if state_dir.state()?.stage != MigrationStage::Opening {
        let opened = clusters::now(&sides.new).await.context(NEW)?.revision;
        let users = users::revision(&sides.new).await.context(NEW)?;
        state_dir.set_state(MoveState {
            opened,
            users,
            stage: MigrationStage::Opening,
            ..state_dir.state()?.clone()
        })?;
    }
    claim::open_new(sides, state_dir.state()?).await?;
    state_dir.is_at(MigrationStage::Moved)
}

async fn grant(sides: &Sides, leases: Vec<RestoredLease>, users: Vec<UserChange>) -> Result<()> {
    grant_leases(sides, &leases).await?;
    leases::are_the_same(&leases, &sides.new).await?;
    if users.is_empty() {
        ensure!(!lockout::has_users(&sides.new).await.context(NEW)?, "{NEW} has users, but {OLD} has none");
    } else {
        // The new side compares its users with these.
        step(sides, RestorePart { users, ..RestorePart::default() }).await?;
    }
    Ok(())
}

/// Grants leases on the new side, unless they exist there.
pub async fn grant_leases(sides: &Sides, leases: &[RestoredLease]) -> Result<()> {
    for leases in lease_steps(leases) {
        step(sides, RestorePart { leases: leases.to_vec(), ..RestorePart::default() }).await?;
    }
    Ok(())
}

/// Divides leases by their size, because a step with too many keys would be rejected.
fn lease_steps(mut leases: &[RestoredLease]) -> impl Iterator<Item = &[RestoredLease]> {
    std::iter::from_fn(move || {
        let mut bytes = 0;
        let fitting = leases.iter().take_while(|lease| {
            bytes += lease.encoded_len();
            bytes <= LEASE_BYTES
        });
        let count = fitting.count().max(1);
        leases.split_off(..count)
    })
}

/// Sends one step to the new side. Returns the newest revision that reads see.
async fn step(sides: &Sides, part: RestorePart) -> Result<i64> {
    sides.new.call_with_retry(async |session| one_step(&session, part.clone()).await).await.context(NEW)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn lease_steps_are_bounded_by_the_size_of_their_keys() {
        let leases =
            [1, 2, 2, 9, 0, 0].map(|mib| RestoredLease { id: 1, ttl: 1, keys: vec![vec![0; mib << 20].into()] });
        assert_eq!(lease_steps(&leases).map(<[_]>::len).collect::<Vec<_>>(), [2, 1, 1, 2]);
    }
}
