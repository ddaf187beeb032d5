//! `braid migrate`: moves from an etcd to a new cluster while clients keep using the etcd, and can undo that.
//!
//! ```text
//!  follow    old side ─ snapshot ─► file ─► new side ◄─ every change, at its own revision ─ watch ─ old side
//!  cut-over  all keys compared ─► old side refuses writes ─► last changes copied and compared ─► old side locked or stopped
//!            ─► leases, users ─► new side opens
//!            if the old side is lost before that: new side opens with what it has
//!  undo      new side refuses writes ─► no client has written to it? ─► new side refuses reads ─► old side opens again
//!
//!  follow    after that cut-over: old side ◄─ every revision, as one transaction ─ watch ─ new side
//!  undo      after that: new side refuses writes ─► the last revisions ─► both sides compared ─► the same two steps
//! ```
//!
//! `cut-over` only ever opens the new side, and `undo` the old one. Each fails unless it has done so, and either may be repeated.
//!
//! A move has a [`claim`] on each side, and at most one of the two serves clients. The new side is closed while its [`import`] is
//! unfinished, like a standby. A [`fence`] blocks the writes of either side, and a [`lockout`] the other requests to etcd. All of these
//! survive restarts. An etcd that would still renew leases has to be stopped ([`old_members`]). The progress is saved in the [`state_dir`].
//! It may lag behind, because the new side skips what it already has.

use anyhow::{Context as _, Result};
use braid_command::client::AuthDeniedError;

use crate::ProgramHooks;
use crate::args::migrate::{MigrateArgs, MigrateCommand};

mod base_snapshot;
mod change_log;
mod changed_keys;
mod claim;
mod clusters;
mod compaction;
mod compare;
mod cut_over;
mod events;
mod fence;
mod follow;
mod import;
mod interruption;
mod lease_renewal;
mod leases;
mod lockout;
mod old_members;
mod part_loader;
mod reads;
mod replay;
mod replication_lag;
mod reverse_sync;
mod revision_bump;
mod servers;
mod state_dir;
mod take_over;
mod undo;
mod users;

use clusters::Sides;
use state_dir::{MigrationDir, MigrationStage, MoveState};
use undo::AcceptedLosses;

pub async fn run(program: &dyn ProgramHooks, args: MigrateArgs) -> Result<()> {
    use MigrateCommand::{CutOver, Follow, Undo};
    crate::backup::make_private_files();
    let (Follow { state_dir, .. } | CutOver { state_dir, .. } | Undo { state_dir, .. }) = &args.command;
    let mut state_dir = MigrationDir::open(&state_dir.folder)?;
    let sides = Sides::open(&args.sides, state_dir.begun())?;
    let ended = match args.command {
        Follow { listen_metrics_urls, .. } => follow::run(program, &sides, &mut state_dir, &listen_metrics_urls).await,
        CutOver { at_most, old_side_is_gone, .. } => {
            cut_over::run(program, &sides, &mut state_dir, at_most, old_side_is_gone).await
        }
        Undo { at_most, lose_writes, new_side_is_gone, .. } => {
            let given_up = AcceptedLosses { writes: lose_writes, new_side: new_side_is_gone };
            undo::run(program, &sides, &mut state_dir, at_most, given_up).await
        }
    };
    // Authentication may have been enabled after the users were saved.
    if ended.as_ref().is_err_and(|why| why.is::<AuthDeniedError>())
        && let Some(state) = state_dir.begun().cloned()
    {
        state_dir.set_state(MoveState { has_required_login: true, ..state })?;
    }
    // Another move may have won the new side, and this one's claim would block the old one.
    let Some(state) = state_dir.begun().filter(|state| state.stage == MigrationStage::Begun) else { return ended };
    let withdrawn = claim::withdraw(&sides, state).await;
    match (ended, withdrawn.context("this migration may still hold its claim: run braid migrate undo")) {
        (Err(why), Err(left)) => Err(why.context(format!("{left:#}"))),
        (ended, withdrawn) => ended.and(withdrawn),
    }
}
