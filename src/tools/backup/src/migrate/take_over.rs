//! `braid migrate cut-over --old-side-is-gone`: opens the new side after the old one was lost for good.
//!
//! The new side has what `braid migrate follow` has brought it. Later changes are lost, and so is everything that only a cut-over copies.
//!
//! 1. The newest revision rises by [`SKIPPED`], because clients may have seen revisions that are lost. History up to there is compacted, so
//!    that their watches begin again.
//! 2. Leases that keys belong to are granted for [`TTL`]. Clients that are still there renew them.
//! 3. The new side accepts writes.
//!
//! Every step is idempotent.

use std::collections::BTreeMap;
use std::pin::pin;

use anyhow::{Context as _, Result, ensure};
use braid_command::progress;
use braid_proto::pb::RestoredLease;
use bytes::Bytes;
use futures::TryStreamExt as _;

use super::clusters::{NEW, OLD, Sides};
use super::cut_over::{grant_leases, make_visible, open};
use super::follow::SNAPSHOT;
use super::reads::{FIRST, SideReader};
use super::state_dir::{MigrationDir, MigrationStage};
use super::{lease_renewal, leases, servers};
use crate::backup::say;

/// As many revisions as `braid restore` skips.
const SKIPPED: i64 = 1_000_000_000;
/// TTL in seconds. Only the old side knew the leases' own. Most clients renew theirs several times a minute, and the keys of clients that
/// have ended should not stay for long.
const TTL: i64 = 60;

pub async fn run(sides: &Sides, state_dir: &mut MigrationDir) -> Result<()> {
    let state = state_dir.state()?.clone();
    ensure!(
        state.stage != MigrationStage::Undone,
        "this migration was undone, so {NEW} lacks what clients have written to {OLD} since: start a new cluster from \
         a backup"
    );
    ensure!(
        state.revision >= state.base,
        "{NEW} does not have all keys yet. Start again there with empty directories, and restore the snapshot of \
         {OLD}, which has everything up to revision {}: braid restore {}",
        state.base,
        state_dir.path(SNAPSHOT).display()
    );
    sides.must_be_new(&state).await?;
    servers::old_must_be_gone(sides, &state).await?;

    let revision = state.revision + SKIPPED;
    let newest = make_visible(sides, revision, revision).await?;
    let leases = lost_leases(sides, newest).await?;
    grant_leases(sides, &leases).await?;
    // A command that was killed may have granted some of them long ago.
    let granted = leases::ids(&sides.new).await.context(NEW)?;
    lease_renewal::renew(&sides.new, &granted).await.context(NEW)?;
    open(sides, state_dir).await?;
    say(format_args!(
        "clients can use the new cluster, from revision {newest} on. It has everything up to revision {} of the old \
         side. Later changes are lost, as are users and roles that were not copied. {} leases expire in {TTL} s, with \
         their keys, unless clients renew them",
        state.revision,
        leases.len()
    ));
    Ok(())
}

/// The leases that keys of the new side belong to, and that it does not have.
async fn lost_leases(sides: &Sides, revision: i64) -> Result<Vec<RestoredLease>> {
    let known = leases::ids(&sides.new).await.context(NEW)?;
    let new = SideReader { client: &sides.new, side: NEW, revision };
    let bar = progress::items("reading the leases of keys", Some(new.count().await?.unsigned_abs()));
    let (mut pages, mut lost) = (pin!(new.pages(FIRST.into())), BTreeMap::<i64, Vec<Bytes>>::new());
    while let Some(page) = pages.try_next().await? {
        bar.inc(page.kvs.len() as u64);
        for kv in page.kvs.iter().filter(|kv| kv.lease != 0 && !known.contains(&kv.lease)) {
            // A copy, because a slice would keep the whole page in memory.
            lost.entry(kv.lease).or_default().push(Bytes::copy_from_slice(&kv.key));
        }
    }
    Ok(lost.into_iter().map(|(id, keys)| RestoredLease { id, ttl: TTL, keys }).collect())
}
