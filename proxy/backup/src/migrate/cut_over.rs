//! `braid migrate cut-over`: moves clients from the old side to the new one.
//!
//! Whatever takes long is done in advance, while clients use the old side: users are read, and both sides are compared. The rest takes
//! seconds:
//!
//! 1. The old side starts to refuse writes.
//! 2. The new side receives everything up to that revision, and shows it to reads.
//! 3. Both sides are compared.
//! 4. The new side receives the leases, each with its full TTL, and the users.
//! 5. The new side accepts writes.
//!
//! If a step fails or takes too long, everything is undone, and clients stay on the old side. If the command is killed, run it again: every
//! step is idempotent. Once the new side may have leases, it cannot follow the old one any more, because they may end there on their own.

use std::time::Duration;

use anyhow::{Context as _, Result, anyhow, bail, ensure};
use braid_command::client::Unanswered;
use braid_proto::pb::{RestoreEnd, RestorePart, RestoredLease, UserChange};
use braid_proto::text::counted;
use tokio::time::{Instant, timeout};

use super::compare::Same;
use super::filling::one_step;
use super::follow::{self, Goal};
use super::notes::{MoveState, Notes, Stage};
use super::sides::{self, NEW, OLD, Sides};
use super::undo::GivenUp;
use super::users::Users;
use super::{alive, claim, compare, fence, leases, servers, take_over, undo, users};
use crate::Program;
use crate::backup::say;

/// Leases per step.
const LEASES: usize = 10_000;
/// A lag of this many revisions takes only a moment to copy.
const NEAR: i64 = 1_000;

pub async fn run(
    program: &dyn Program,
    sides: &Sides,
    notes: &mut Notes,
    at_most: Duration,
    old_side_is_gone: bool,
) -> Result<()> {
    // Once the new side has everything, the old one is not needed in any case.
    if old_side_is_gone && !matches!(notes.state()?.stage, Stage::Opening | Stage::Moved | Stage::Returning) {
        return take_over::run(sides, notes).await;
    }
    let stop = program.stop_on_signals().context("cannot install signal handlers")?;
    match notes.state()?.stage {
        Stage::Begun | Stage::Following | Stage::Moving | Stage::Granting => {}
        // The new side has everything, and the old one may be gone by now.
        Stage::Opening => sides.must_be_new(notes.state()?).await?,
        Stage::Moved | Stage::Returning => return reopen(sides, notes.state()?).await,
        Stage::Undoing | Stage::Reopening => {
            bail!("clients are being moved back to the old side: run braid migrate undo again")
        }
        Stage::Undone => {
            bail!(
                "this migration was undone; start again with empty directories for the new cluster and for this migration"
            )
        }
    }
    let was_killed = matches!(notes.state()?.stage, Stage::Moving | Stage::Granting);
    let prepared = tokio::select! {
        prepared = prepare(sides, notes) => prepared,
        () = stop.wanted() => Err(anyhow!("stopped before anything was changed")),
    };
    let prepared = prepared.map_err(|why| match why.is::<Unanswered>() {
        true => why.context("cannot reach both clusters; if etcd is permanently lost, use --old-side-is-gone"),
        false => why,
    });
    let (users, before) = match was_killed {
        true => prepared.context(
            "a cut-over was interrupted, and the old side may still reject writes: run braid migrate undo, or \
             cut-over again",
        )?,
        false => prepared?,
    };

    let begun = Instant::now();
    let moved = tokio::select! {
        moved = timeout(at_most, go(sides, notes, &users, &before)) => {
            moved.unwrap_or_else(|_| Err(anyhow!("it took longer than --at-most {at_most:?}")))
        }
        () = stop.wanted() => Err(anyhow!("it was stopped")),
    };
    let Err(why) = moved else {
        say(format_args!(
            "clients can use the new cluster, from revision {} on; writes were rejected for {:.1} s. The old side \
             still rejects writes; unless it has users, braid migrate follow keeps it in sync from now on. braid \
             migrate undo reverts the cut-over",
            notes.state()?.opened,
            begun.elapsed().as_secs_f64()
        ));
        return Ok(());
    };
    let undone = async {
        // Until now, it was not needed if an earlier command had been killed while it opened the new side.
        sides.must_be_old(notes.state()?).await?;
        undo::back(sides, notes, GivenUp::default()).await
    };
    match undone.await {
        Ok(()) if notes.state()?.stage == Stage::Undone => Err(why.context(
            "clients were not moved, and the old side accepts writes as before. The new cluster has leases or users \
             already: start again with empty directories for it and for this migration",
        )),
        Ok(()) => Err(why.context("clients were not moved, and the old side accepts writes as before")),
        Err(error) if notes.state().is_ok_and(|state| state.stage == Stage::Moved) => Err(why.context(format!(
            "clients can use the new cluster anyway, and the old side rejects writes, because the cut-over could not \
             be reverted ({error:#})"
        ))),
        Err(error) => Err(why.context(format!(
            "clients were not moved, and the old side may still reject writes ({error:#}): run braid migrate undo, or \
             cut-over again"
        ))),
    }
}

/// Does whatever takes long while clients use the old side. Returns its users, and what both sides have.
async fn prepare(sides: &Sides, notes: &mut Notes) -> Result<(Users, Same)> {
    let is_first = match notes.state()?.stage {
        Stage::Opening => return Ok((Users::default(), Same::default())),
        Stage::Moving | Stage::Granting => {
            sides.must_be(notes.state()?).await?;
            claim::take_old(sides, notes.state()?.id).await?;
            false
        }
        _ => {
            follow::begin(sides, notes).await?;
            true
        }
    };
    follow::until(sides, notes, Goal::Near(NEAR)).await?;
    let users = Users::take(sides, notes).await?;
    servers::note(&sides.new, notes).await?;
    let before = if is_first { rehearse(sides, notes).await? } else { Same::default() };
    // The preparation may have taken long.
    follow::until(sides, notes, Goal::Near(NEAR)).await?;
    Ok((users, before))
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

/// Compares both sides while clients keep working. A difference found now costs clients nothing, and the comparison makes the next one
/// faster.
async fn rehearse(sides: &Sides, notes: &Notes) -> Result<Same> {
    let (begun, revision) = (Instant::now(), notes.state()?.revision);
    let newest = show(sides, revision, 0).await?;
    let same = compare::are_the_same((&sides.old, revision), (&sides.new, newest), &Same::default()).await?;
    let seconds = begun.elapsed().as_secs_f64();
    say(format_args!(
        "both sides have the same {} at revision {revision}; comparing them takes {seconds:.1} s",
        counted(same.keys, "key", "keys")
    ));
    Ok(same)
}

/// Makes the data of the new side visible to reads. Returns its newest revision.
pub async fn show(sides: &Sides, revision: i64, compacted: i64) -> Result<i64> {
    let end = RestoreEnd { revision, compacted };
    step(sides, RestorePart { end: Some(end), ..RestorePart::default() }).await
}

/// Does the cut-over. The old side is fenced from the start.
async fn go(sides: &Sides, notes: &mut Notes, users: &Users, before: &Same) -> Result<()> {
    if notes.state()?.stage != Stage::Opening {
        if notes.state()?.stage != Stage::Granting {
            notes.is_at(Stage::Moving)?;
        }
        say("the old side rejects writes from now on");
        fence::raise(&sides.old, notes.state()?.id).await.context(OLD)?;
        // Behind the fence, the claim cannot change hands.
        claim::take_old(sides, notes.state()?.id).await?;
        let last = sides::now(&sides.old).await.context(OLD)?.revision;
        follow::until(sides, notes, Goal::Revision(last)).await?;

        let newest = show(sides, last, notes.state()?.compacted).await?;
        let Same { keys, .. } = compare::are_the_same((&sides.old, last), (&sides.new, newest), before).await?;
        say(format_args!("both sides have the same {} at revision {last}", counted(keys, "key", "keys")));
        ensure!(users.are_those_of(&sides.old).await?, "users or roles have changed in the meantime: run it again");
        // Those that exist on the new side already would keep their passwords and rights.
        ensure!(
            !notes.state()?.has_outdated_users(users.revision),
            "users or roles have changed since an earlier cut-over began to copy them"
        );

        // Read before the next stage, in which a failure ends the move.
        let leases = leases::of(&sides.old).await.context(OLD)?;
        notes.set_state(MoveState { old_users: users.revision, stage: Stage::Granting, ..notes.state()?.clone() })?;
        grant(sides, leases, users.changes.clone()).await?;
        users.are_heard(&sides.new).await.context(NEW)?;
        // A command that was killed may have granted some of them long ago.
        let granted = leases::ids(&sides.new).await.context(NEW)?;
        let renewed = alive::renew(&sides.new, &granted).await.context(NEW)?;
        ensure!(renewed.is_some(), "a lease has expired on the new side before clients could use it");
    }
    open(sides, notes).await
}

/// Lets clients write to the new side, which has everything.
pub async fn open(sides: &Sides, notes: &mut Notes) -> Result<()> {
    if notes.state()?.stage != Stage::Opening {
        let opened = sides::now(&sides.new).await.context(NEW)?.revision;
        let users = users::revision(&sides.new).await.context(NEW)?;
        notes.set_state(MoveState { opened, users, stage: Stage::Opening, ..notes.state()?.clone() })?;
    }
    claim::open_new(sides, notes.state()?).await?;
    notes.is_at(Stage::Moved)
}

async fn grant(sides: &Sides, leases: Vec<RestoredLease>, users: Vec<UserChange>) -> Result<()> {
    grant_leases(sides, &leases).await?;
    leases::are_the_same(&leases, &sides.new).await?;
    if !users.is_empty() {
        step(sides, RestorePart { users, ..RestorePart::default() }).await?;
    }
    Ok(())
}

/// Grants leases on the new side, unless they exist there.
pub async fn grant_leases(sides: &Sides, leases: &[RestoredLease]) -> Result<()> {
    for leases in leases.chunks(LEASES) {
        step(sides, RestorePart { leases: leases.to_vec(), ..RestorePart::default() }).await?;
    }
    Ok(())
}

/// Sends one step to the new side. Returns the newest revision that reads see.
async fn step(sides: &Sides, part: RestorePart) -> Result<i64> {
    sides.new.ask(async |session| one_step(&session, part.clone()).await).await.context(NEW)
}
