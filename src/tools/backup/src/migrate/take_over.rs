//! `braid migrate cut-over --old-side-is-gone`: opens the new side after the old one was lost for good.
//!
//! The new side has what `braid migrate follow` has brought it. Later changes are lost.
//!
//! 1. The last part is loaded again, because it may have reached only some regions.
//! 2. The revision rises as after a restore, because clients may have seen revisions that are lost. History up to there is compacted, so
//!    that their watches begin again.
//! 3. The new side receives the users that `follow` has saved, and the leases that its keys belong to, which no client can renew.
//! 4. The new side accepts writes.
//!
//! Every step is idempotent. A cut-over that was interrupted after it had saved everything is completed instead, without a loss.

use anyhow::{Context as _, Result, ensure};
use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use braid_control::alarm::LEFT;
use braid_control::loss::SKIPPED;
use braid_control::pb::user_change::Change;
use braid_control::pb::{RestoreEnd, RestorePart, UserChange};
use braid_proto::etcd::etcdserverpb::{AuthEnableRequest, AuthUserAddRequest, AuthUserGrantRoleRequest};
use braid_world::world;

use super::clusters::{NEW, OLD, Sides};
use super::cut_over::{self, ENDING};
use super::follow::SNAPSHOT;
use super::import::{Import, UNKNOWN_TTL};
use super::state_dir::{MigrationDir, MigrationStage, MoveState};
use super::users::{self, ROOT};
use super::{fence, part_loader, servers};
use crate::backup::{say, warn};

/// etcd's default.
const BCRYPT_COST: u32 = 10;

pub async fn run(sides: &Sides, state_dir: &mut MigrationDir) -> Result<()> {
    let state = state_dir.state()?.clone();
    ensure!(
        !matches!(state.stage, MigrationStage::Undoing | MigrationStage::Undone),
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
    match state.stage {
        // The undo has not opened the old side, so the new one lacks nothing.
        MigrationStage::Leaving => {
            fence::withdraw(&sides.new, LEFT.member_id).await.context(NEW)?;
            state_dir.set_state(MoveState { seen: None, stage: MigrationStage::Opening, ..state })?;
        }
        MigrationStage::Closing => {
            state_dir.set_state(MoveState { needs_stop: true, stage: MigrationStage::Granting, ..state })?;
        }
        MigrationStage::Granting => {}
        _ => save_ending(sides, state_dir).await?,
    }
    cut_over::open(&sides.reconnect(state_dir.state()?)?, state_dir).await?;
    let state @ MoveState { opened, revision, .. } = state_dir.state()?;
    if state.has_closed_old() {
        say("clients can use the new cluster. It has all changes of the old side");
    } else {
        say(format_args!(
            "clients can use the new cluster, from revision {opened} on. It has everything up to revision {revision} of \
             the old side, and the users and roles that braid migrate follow saved last. Later changes are lost. All \
             leases have ended, and their keys stay for {UNKNOWN_TTL} s"
        ));
    }
    Ok(())
}

async fn save_ending(sides: &Sides, state_dir: &mut MigrationDir) -> Result<()> {
    cut_over::fence_new(sides, state_dir.state()?).await?;
    let import = Import::of(state_dir.state()?)?;
    let progress = import.progress(&sides.new).await.context(NEW)?;
    let mut loaded = state_dir.state()?.revision.max(progress.revision);
    if let Some((part, revision)) = part_loader::kept(state_dir)?.filter(|(_, revision)| *revision > loaded) {
        let sent = sides.new.call_with_retry(async |session| import.load(&session, loaded, part.clone()).await);
        sent.await.context(NEW)?;
        loaded = revision;
    }
    let state = state_dir.state()?.clone();
    if progress.sent > loaded {
        warn(format_args!("{NEW} may have only some of the changes from revision {} to {}", loaded + 1, progress.sent));
    }
    let mut ending = state_dir.load(users::SAVED)?;
    let has_substitute_root = state.has_required_login && !enables_authentication(&ending.users);
    if has_substitute_root {
        ending.users = with_root_password(ending.users, &state.password);
        warn(format_args!(
            "authentication was enabled on {OLD} after its users were saved. It is enabled on the new cluster too: log \
             in as {ROOT} with the password in {}, and check all users and roles",
            state_dir.path("migration.json").display()
        ));
    } else if state.has_required_login {
        warn("users or roles may have changed after they were saved: check them on the new cluster");
    }
    let revision = loaded.max(progress.sent) + SKIPPED;
    let end = Some(RestoreEnd { revision, compacted: revision, bump: SKIPPED, keep_leases: false });
    state_dir.save(ENDING, &RestorePart { end, ..ending })?;
    state_dir.set_state(MoveState { revision: loaded, has_substitute_root, stage: MigrationStage::Granting, ..state })
}

fn enables_authentication(users: &[UserChange]) -> bool {
    users.iter().any(|change| matches!(change.change, Some(Change::Enable(_))))
}

/// Replaces the user root by one with `password`, and enables authentication.
fn with_root_password(mut users: Vec<UserChange>, password: &str) -> Vec<UserChange> {
    users.retain(|change| match &change.change {
        Some(Change::AddUser(user)) => user.name != ROOT,
        Some(Change::GrantRole(grant)) => grant.user != ROOT,
        _ => true,
    });
    let salt = ((u128::from(world::random_u64()) << 64) | u128::from(world::random_u64())).to_le_bytes();
    let hash = bcrypt::hash_with_salt(password, BCRYPT_COST, salt).expect("the cost is valid");
    let hashed_password = STANDARD.encode(hash.format_for_version(bcrypt::Version::TwoA));
    let changes = [
        Change::AddUser(AuthUserAddRequest { name: ROOT.to_owned(), hashed_password, ..Default::default() }),
        Change::GrantRole(AuthUserGrantRoleRequest { user: ROOT.to_owned(), role: ROOT.to_owned() }),
        Change::Enable(AuthEnableRequest {}),
    ];
    users.extend(changes.map(|change| UserChange { change: Some(change) }));
    users
}
