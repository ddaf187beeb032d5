//! `braid migrate undo`: moves clients back to the old side.
//!
//! An old side that `braid migrate follow` keeps in sync gets the last writes first ([`mod@reverse_sync`]). Otherwise it has the data from
//! when it was fenced. What clients have written to the new side beyond that is lost, so that has to be confirmed. If the new side is gone
//! for good, nothing is asked of it.
//!
//! The new side is closed in two steps. First it rejects writes, which can be reverted if clients have to stay. Then every server stops to
//! serve reads and to renew leases, and only after that is the old side unlocked. An old side that the cut-over had to stop is started
//! only then, too.
//!
//! After a loss, the old side's leases end, because it may have the key of a lock that another client has taken since.

use std::time::Duration;

use anyhow::{Context as _, Result, bail, ensure};
use braid_command::client::{CommandClient, NoResponseError};
use braid_control::alarm::LEFT;
use tokio::time::{sleep, timeout};

use super::clusters::{self, NEW, OLD, Sides};
use super::events::{ChangeBatch, SideWatch};
use super::follow::retry_unanswered;
use super::interruption::Interruption;
use super::state_dir::{ClosedRevisions, MigrationDir, MigrationStage, MoveState};
use super::{claim, fence, lease_renewal, leases, lockout, replay, reverse_sync, revision_bump, servers, users};
use crate::ProgramHooks;
use crate::backup::say;

/// Time after which the new side is asked again for its progress.
const ASK_AGAIN: Duration = Duration::from_secs(1);
/// How far a new side that is gone is assumed to have been ahead. etcd skips as many revisions within seconds.
const AHEAD: i64 = 10_000;
/// What to do if clients may have seen revisions that the old side assigns again.
const RESTART: &str = "restart all clients that have used the new side, or their watches may miss changes";

#[derive(Clone, Copy, Debug, Default)]
pub struct AcceptedLosses {
    /// Writes to the new side that the old one does not have.
    pub writes: bool,
    /// The new side itself: all of its servers have stopped for good.
    pub new_side: bool,
}

pub async fn run(
    program: &dyn ProgramHooks,
    sides: &Sides,
    state_dir: &mut MigrationDir,
    at_most: Duration,
    given_up: AcceptedLosses,
) -> Result<()> {
    let state = state_dir.state()?.clone();
    match state.stage {
        MigrationStage::Begun | MigrationStage::Following => sides.must_be_old(&state).await?,
        MigrationStage::Returning if !given_up.writes && !given_up.new_side => {
            let stop = program.stop_on_signals().context("cannot install signal handlers")?;
            reverse_sync::run(sides, state_dir, at_most, &stop).await?;
        }
        _ => {
            if state.needs_stop && sides.must_be_old(&state).await.is_err_and(|why| why.is::<NoResponseError>()) {
                wait_for_start(sides, state_dir, given_up).await?;
            }
            must_reach(sides, state_dir.state()?, given_up).await?;
            back(sides, state_dir, given_up).await?;
        }
    }
    let sides = &sides.reconnect(state_dir.state()?)?;
    claim::release_old(sides, state.id).await?;
    must_be_as_before(sides, &state).await?;
    say(match state_dir.state()?.stage {
        MigrationStage::Begun | MigrationStage::Following => {
            "no clients were moved. braid migrate follow continues with the same new cluster; another migration needs \
             an empty one"
        }
        _ if given_up.new_side => {
            "the old side accepts writes again; never start the new cluster again with its existing data"
        }
        _ => {
            "the old side accepts writes again, and the new one rejects them; before another migration, empty the new \
             one's data directories"
        }
    });
    say("no migration state is left on the old side, so the state directory can be deleted");
    Ok(())
}

/// Closes the new side, and only then has the operator start the old one, which renews leases as soon as it runs.
async fn wait_for_start(sides: &Sides, state_dir: &mut MigrationDir, given_up: AcceptedLosses) -> Result<()> {
    let state = state_dir.state()?.clone();
    if given_up.new_side {
        servers::must_be_gone(sides, &state).await?;
    } else if matches!(state.stage, MigrationStage::Opening | MigrationStage::Moved | MigrationStage::Leaving) {
        sides.must_be_new(&state).await.context("if the new cluster is permanently lost, use --new-side-is-gone")?;
        if state.stage != MigrationStage::Leaving {
            if let Err(why) = close(sides, &state, given_up.writes).await {
                return Err(stay(sides, state_dir, why).await);
            }
            note_closed(sides, state_dir, state.revision, given_up).await?;
        }
        leave(sides, &state, given_up.writes).await?;
    } else {
        claim::new_must_be_closed(sides, &state).await?;
    }
    say("the new side is closed: start the members of etcd now");
    retry_unanswered(async || sides.must_be_old(&state).await).await
}

/// Fails unless the sides that are needed answer, and those that are given up are gone.
async fn must_reach(sides: &Sides, state: &MoveState, given_up: AcceptedLosses) -> Result<()> {
    match state.stage {
        _ if given_up.new_side => {
            sides.must_be_old(state).await?;
            servers::must_be_gone(sides, state).await
        }
        MigrationStage::Opening | MigrationStage::Moved | MigrationStage::Returning | MigrationStage::Leaving => {
            let hint = "cannot reach both clusters; if the new one is permanently lost, use --new-side-is-gone";
            sides.must_be(state).await.context(hint).map(drop)
        }
        // The new side is closed, or was never open. It may be out of reach.
        _ => sides.must_be_old(state).await,
    }
}

/// Fails if the old side still has the lock or the fence of this move. It is asked without the password in the notes, as after their loss.
async fn must_be_as_before(sides: &Sides, before: &MoveState) -> Result<()> {
    let keep = "keep the state directory, and run braid migrate undo again";
    let is_locked = before.is_locked && users::exist(&sides.old).await.context(OLD).context(keep)?;
    let is_fenced = fence::is_up(&sides.old, before.id).await.context(OLD).context(keep)?;
    ensure!(!is_locked && !is_fenced, "{OLD} is still closed by this migration: {keep}");
    Ok(())
}

/// Opens the old side without bringing it anything more.
pub async fn back(sides: &Sides, state_dir: &mut MigrationDir, given_up: AcceptedLosses) -> Result<()> {
    match state_dir.state()?.stage {
        MigrationStage::Opening | MigrationStage::Moved | MigrationStage::Returning => {
            renew_leases(sides, state_dir).await?;
            if !given_up.new_side {
                let closed = lease_renewal::during(sides, close(sides, state_dir.state()?, given_up.writes)).await;
                if let Err(why) = closed {
                    return Err(stay(sides, state_dir, why).await);
                }
            }
            let old = clusters::now(&sides.old).await.context(OLD)?.revision;
            note_closed(sides, state_dir, old, given_up).await?;
        }
        _ if given_up.new_side => {}
        _ => claim::new_must_be_closed(sides, state_dir.state()?).await?,
    }
    let stage = state_dir.state()?.stage;
    if matches!(stage, MigrationStage::Granting | MigrationStage::Leaving) {
        let state = state_dir.state()?;
        match stage {
            _ if given_up.new_side => {}
            MigrationStage::Granting => claim::abandon_new(sides, state).await?,
            _ => lease_renewal::during(sides, leave(sides, state, given_up.writes)).await?,
        }
        state_dir.is_at(MigrationStage::Undoing)?;
    }
    reopen(sides, state_dir).await
}

/// Makes every server of the new side reject reads and renewals of leases. Otherwise its clients would keep their locks.
async fn leave(sides: &Sides, state: &MoveState, may_skip_servers: bool) -> Result<()> {
    fence::activate(&sides.new, LEFT.member_id).await.context(NEW)?;
    match servers::must_reject(sides, state, LEFT.member_id).await {
        Err(why) if may_skip_servers => say(format_args!("{why:#}. It may still serve old data")),
        confirmed => confirmed.context("both sides are closed: run braid migrate undo again")?,
    }
    Ok(())
}

/// Notes that clients go back, and which revisions they may have seen. `old` is the old side's revision.
async fn note_closed(sides: &Sides, state_dir: &mut MigrationDir, old: i64, given_up: AcceptedLosses) -> Result<()> {
    let state = state_dir.state()?.clone();
    let new = if given_up.new_side {
        say(format_args!("the newest revision of the new side is not known: {RESTART}"));
        old.max(state.opened) + AHEAD
    } else {
        clusters::now(&sides.new).await.context(NEW)?.revision
    };
    let is_lost = given_up.writes || given_up.new_side;
    if is_lost {
        say(format_args!("the old side has everything up to revision {old}; later writes are lost"));
    }
    let seen = (is_lost || new > old).then_some(ClosedRevisions { old, new, is_lost });
    state_dir.set_state(MoveState { seen, stage: MigrationStage::Leaving, ..state })
}

/// Gives the leases of the old side their full time again, because it ends those that have run out as soon as it is reopened.
async fn renew_leases(sides: &Sides, state_dir: &MigrationDir) -> Result<()> {
    let renewed = lease_renewal::renew_all(&sides.old).await;
    let is_fenced = fence::is_up(&sides.old, state_dir.state()?.id).await.context(OLD)?;
    // Without a fence, the old side has ended them already.
    if is_fenced { renewed } else { Ok(()) }
}

/// Makes every server of the new side reject writes. Unless writes may be lost, this fails if clients have changed anything there.
async fn close(sides: &Sides, state: &MoveState, may_lose_writes: bool) -> Result<()> {
    fence::raise(&sides.new, state.id).await.context(NEW)?;
    match servers::must_reject(sides, state, state.id).await {
        Err(why) if may_lose_writes => say(format_args!("{why:#}. Any writes that it still accepts are lost")),
        refused => refused?,
    }
    if may_lose_writes {
        return Ok(());
    }
    // What has been let in before may still change something.
    sleep(fence::SETTLED).await;
    must_be_unchanged(sides, state.opened, state.users).await
}

/// Reopens the new side, because clients cannot leave it. Returns `why`.
async fn stay(sides: &Sides, state_dir: &mut MigrationDir, why: anyhow::Error) -> anyhow::Error {
    let reopened = async {
        claim::open_new(sides, state_dir.state()?).await?;
        if state_dir.state()?.stage == MigrationStage::Opening {
            state_dir.is_at(MigrationStage::Moved)?;
        }
        anyhow::Ok(())
    };
    match reopened.await {
        Ok(()) if state_dir.begun().is_some_and(|state| state.needs_stop) => {
            why.context("clients stay on the new side, so etcd must not run")
        }
        Ok(()) => why,
        Err(error) => why.context(format!("{NEW} may still reject writes ({error:#}): run braid migrate cut-over")),
    }
}

/// Fails if the new side is not as it was when it was opened.
async fn must_be_unchanged(sides: &Sides, opened: i64, users: Option<u64>) -> Result<()> {
    let advice =
        "Use --lose-writes to discard these changes, or restore etcd from a snapshot of the new side to keep them";
    let newest = clusters::now(&sides.new).await.context(NEW)?.revision;
    if newest > opened && has_changes(&sides.new, opened, newest).await.context(NEW)? {
        bail!(
            "clients have written to the new side, or leases have ended there: it was opened at revision {opened}, and \
             is at {newest}. {advice}"
        );
    }
    let now = users::revision(&sides.new).await.context(NEW)?;
    ensure!(users.is_none() || users == now, "users or roles have changed on the new side. {advice}");
    Ok(())
}

/// Whether there are changes after `since`. The revision also grows when another server takes over.
async fn has_changes(new: &CommandClient, since: i64, newest: i64) -> Result<bool> {
    let found = new.call_with_retry(async |session| {
        let found = async {
            let mut events = SideWatch::of_new(&session, since).await?;
            loop {
                events.request_progress();
                // The question may get no answer while a region has no leader.
                let Ok(told) = timeout(ASK_AGAIN, events.next()).await else { continue };
                let ChangeBatch { txns, newest: told, is_report, .. } = told?;
                let has_changes = txns.iter().any(|txn| txn.revision > since);
                if has_changes || is_report && told >= newest {
                    return Ok::<_, Interruption>(has_changes);
                }
            }
        };
        match found.await {
            Ok(found) => Ok(found),
            Err(Interruption::Old(status) | Interruption::New(status)) => Err(status),
            // Somebody has compacted it.
            Err(Interruption::Ended(_)) => Ok(true),
        }
    });
    found.await
}

/// Lets clients use the old side. The new side is closed by now. Idempotent.
async fn reopen(sides: &Sides, state_dir: &mut MigrationDir) -> Result<()> {
    let state = state_dir.state()?.clone();
    match state.stage {
        // An earlier command may have been killed here long ago.
        MigrationStage::Undoing if state.opened > 0 => lease_renewal::lower_fence(&sides.old, state.id).await?,
        MigrationStage::Closing | MigrationStage::Undoing => {
            // The lock has kept clients from renewing their leases. But a lease may also have run out because its client has ended, and
            // that must not keep a failed cut-over from reopening the only side that clients know.
            if fence::is_up(&sides.old, state.id).await.context(OLD)?
                && let Err(why) = lease_renewal::renew_all(&sides.old).await
            {
                say(format_args!("leases that have run out now end on the old side ({why:#})"));
            }
            if state.stage == MigrationStage::Closing {
                lockout::open(&sides.old, state_dir).await?;
                // Before clients can write, because a cut-over at the later stage would open the new side without their writes.
                let unlocked = state_dir.state()?.clone();
                state_dir.set_state(MoveState { needs_stop: false, stage: MigrationStage::Moving, ..unlocked })?;
            }
            fence::lower(&sides.old, state.id).await.context(OLD)?;
        }
        // Clients renew their leases on the old side.
        _ => fence::lower(&sides.old, state.id).await.context(OLD)?,
    }
    let state = state_dir.state()?.clone();
    if matches!(state.stage, MigrationStage::Begun | MigrationStage::Following | MigrationStage::Moving) {
        // The new side has no leases yet, so it can continue to follow.
        return state_dir.set_state(MoveState { compared: None, stage: MigrationStage::Following, ..state });
    }
    if let Some(seen) = state.seen {
        if seen.is_lost {
            end_leases(sides).await.context("cannot end the old side's leases: run braid migrate undo again")?;
        }
        match lease_renewal::during(sides, revision_bump::bump_past_seen(&sides.old, seen)).await {
            // Clients have no other side to use, so it is opened even if it is full, for example.
            Err(why) if !why.is::<NoResponseError>() => say(format_args!("{why:#}: {RESTART}")),
            passed => passed?,
        }
    }
    replay::delete_void(&sides.old).await?;
    // From here on clients may write, so a repeated command must not compact.
    state_dir.set_state(MoveState { seen: None, ..state })?;
    lockout::open(&sides.old, state_dir).await?;
    claim::release_old(sides, state_dir.state()?.id).await?;
    state_dir.set_state(MoveState { needs_stop: false, stage: MigrationStage::Undone, ..state_dir.state()?.clone() })
}

/// Ends the leases that clients know, and keeps their keys for one more TTL.
async fn end_leases(sides: &Sides) -> Result<()> {
    lease_renewal::during(sides, leases::replace_all(sides)).await?;
    // The TTL has to begin after the last renewal that a holder may have got.
    lease_renewal::renew_all(&sides.old).await?;
    say("all leases have ended, because writes may be lost; their keys stay for one more TTL");
    Ok(())
}
