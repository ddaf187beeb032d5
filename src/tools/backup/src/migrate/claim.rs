//! A move claims both sides at its start, so that no other move uses them. And it opens one side only after asking the other, because its
//! notes may be an outdated copy.
//!
//! The claim on the old side is a lease with a fixed id. Only one move can grant it, it takes no revision, and it disturbs no client. Its
//! TTL, more than a century, says which move has it. The claim on the new side is the checkpoint of the move's [`Import`].

use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use braid_command::client::NoResponseError;
use braid_control::alarm::LEFT;
use tokio::time::timeout;

use super::clusters::{self, NEW, OLD, Sides};
use super::import::{self, Import};
use super::state_dir::{MigrationStage, MoveState};
use super::{fence, leases, old_members, users};
use crate::backup::say;

/// The id of the lease: "braid" in ASCII.
pub const LEASE: i64 = 0x0062_7261_6964;
/// Its TTL is between this many seconds and twice as many. etcd accepts nine billion.
const TTL_MIN: u64 = 4_000_000_000;
/// How long a side that may be gone is waited for. Clients can use neither side meanwhile.
const RESPONSE_TIMEOUT: Duration = Duration::from_secs(5);

/// Fails unless the move `id` could claim both sides.
pub async fn must_be_free(sides: &Sides, id: u64, import: &Import) -> Result<()> {
    has_old(sides, id).await?;
    fence::must_be_alone(&sides.new, id).await.context(NEW)?;
    import.must_be_possible(&sides.new).await.context(NEW)
}

/// Claims the old side. Idempotent.
pub async fn take_old(sides: &Sides, id: u64) -> Result<()> {
    // An etcd that is full grants no lease, and has the best reason to be moved. Fences still let only one move cut over.
    if !has_old(sides, id).await? && !fence::has_any_alarm(&sides.old).await.context(OLD)? {
        leases::grant(&sides.old, LEASE, ttl(id)).await.context(OLD)?;
        has_old(sides, id).await?;
    }
    Ok(())
}

/// Claims and closes the new side, which must be empty. Idempotent.
pub async fn take_new(sides: &Sides, state: &MoveState) -> Result<()> {
    let import = Import::of(state)?;
    must_be_free(sides, state.id, &import).await?;
    import.begin(&sides.new).await.context(NEW)
}

/// Leaves the old side to other moves. Idempotent.
pub async fn release_old(sides: &Sides, id: u64) -> Result<()> {
    if leases::ttl(&sides.old, LEASE).await.context(OLD)? == Some(ttl(id)) {
        leases::revoke(&sides.old, LEASE).await.context(OLD)?;
    }
    Ok(())
}

/// Takes back the claim of a move that has copied nothing.
pub async fn withdraw(sides: &Sides, state: &MoveState) -> Result<()> {
    timeout(RESPONSE_TIMEOUT, release_old(sides, state.id)).await?
}

/// Lets clients write to the new side, unless the old one says that it is open. Idempotent.
pub async fn open_new(sides: &Sides, state: &MoveState) -> Result<()> {
    if fence::is_up(&sides.new, state.id).await.context(NEW)? {
        old_must_not_be_open(sides, state).await?;
    }
    ensure!(
        !fence::is_up(&sides.new, LEFT.member_id).await.context(NEW)?,
        "an undo has moved clients back from {NEW}, which stays closed. The state directory is an outdated copy"
    );
    fence::lower(&sides.new, state.id).await.context(NEW)
}

/// Fails if the old side, which may be stopped or lost, says that it is open.
pub async fn old_must_not_be_open(sides: &Sides, state: &MoveState) -> Result<()> {
    if state.needs_stop && old_members::have_stopped(state).await {
        return Ok(());
    }
    unless_unresponsive(OLD, old_must_be_closed(sides, state)).await
}

/// Fails unless this move keeps clients from writing to the old side.
pub async fn old_must_be_closed(sides: &Sides, state: &MoveState) -> Result<()> {
    // If it was lost, another cluster may have its addresses by now.
    let is_closed = clusters::now(&sides.old).await.context(OLD)?.cluster != state.from
        || fence::is_up(&sides.old, state.id).await.context(OLD)?
        || state.stage == MigrationStage::Returning && users::exist(&sides.old).await.context(OLD)?;
    ensure!(is_closed, is_open(OLD));
    Ok(())
}

/// Fails if the new side says that it is open.
pub async fn new_must_be_closed(sides: &Sides, state: &MoveState) -> Result<()> {
    let asked = async {
        // If its directories were emptied, it is another cluster.
        let is_closed = fence::cluster(&sides.new).await? != state.to
            || fence::is_up(&sides.new, state.id).await?
            || import::is_unfinished(&sides.new).await?;
        ensure!(is_closed, is_open(NEW));
        Ok(())
    };
    unless_unresponsive(NEW, asked).await
}

/// Makes a new side that no client was told to use reject reads, which it serves once it has its leases and users.
pub async fn abandon_new(sides: &Sides, state: &MoveState) -> Result<()> {
    let raised = async {
        if fence::cluster(&sides.new).await.context(NEW)? == state.to {
            fence::activate(&sides.new, LEFT.member_id).await.context(NEW)?;
        }
        Ok(())
    };
    unless_unresponsive(NEW, raised).await
}

/// Whether the move `id` has claimed the old side. Fails if another one has, or has fenced it.
async fn has_old(sides: &Sides, id: u64) -> Result<bool> {
    fence::must_be_alone(&sides.old, id).await.context(OLD)?;
    let found = leases::ttl(&sides.old, LEASE).await.context(OLD)?;
    ensure!(
        found.is_none_or(|found| found == ttl(id)),
        "{OLD} belongs to another migration. Unless that one has cut over, abort it with braid migrate undo and its \
         state directory; if the directory is lost, use etcdctl lease revoke {LEASE:x}"
    );
    Ok(found.is_some())
}

fn ttl(id: u64) -> i64 {
    (TTL_MIN + id % TTL_MIN) as i64
}

pub fn is_open(side: &str) -> String {
    format!(
        "{side} is not closed by this migration, so clients may be using it; the other side is left unchanged. The \
         state directory is an outdated copy, or the migration's alarm was disarmed"
    )
}

/// The result of a check at a side that may be lost. Without an answer, the notes count.
async fn unless_unresponsive(side: &str, check: impl Future<Output = Result<()>>) -> Result<()> {
    match timeout(RESPONSE_TIMEOUT, check).await {
        Ok(Ok(())) => {}
        Ok(Err(why)) if !why.is::<NoResponseError>() => return Err(why),
        _ => say(format_args!("{side} does not respond; according to the state directory, it rejects writes")),
    }
    Ok(())
}
