//! Gives a cluster that is being filled the users of its source, with one entry of the log (docs/decisions/tls-and-credential.md).
//!
//! Before a key is loaded, the cluster gets the source's administrators, and enables authentication. It is then guarded like any other with
//! authentication: its peer ports require the credential, and administrators log in. The other users arrive just before the cluster opens.
//!
//! The changes are decided and committed under the lock that the end of the loading takes too. So a late request cannot change a password,
//! or disable authentication, in a cluster that has opened.

use std::time::Duration;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use braid_auth::{AuthStore, ROOT};
use braid_control::pb::user_change::Change;
use braid_control::pb::{RestoreCheckpoint, SourceRoot, UserChange, UserChanges};
use braid_proto::cluster_version::Gate;
use braid_proto::election_timing::plus_round_trips;
use braid_proto::etcd::etcdserverpb::{
    AuthDisableRequest, AuthEnableRequest, AuthUserAddRequest, AuthUserChangePasswordRequest, AuthUserDeleteRequest,
    AuthUserGrantRoleRequest,
};
use braid_proto::id::Term;

use super::{AuthChangeError, await_propagation, commit, proxies_know, random_key};
use crate::context::PlacementContext;
use crate::state::{PlacementState, backup_state};
use crate::users::auth_versions::Followers;
use crate::users::peer_credential;

/// Two heartbeats, with which stores hear that their peer ports require the credential.
const STORES_HEAR: Duration = Duration::from_secs(2);

/// Copies the administrators in `root` if the caller, whose secret has the hash `secret_digest`, is the command that fills the cluster.
pub async fn copy_administrators(
    context: &PlacementContext,
    followers: &Followers,
    term: Term,
    secret_digest: &[u8],
    root: SourceRoot,
) -> Result<(), AuthChangeError> {
    let _turn = context.lock_changes().await.map_err(AuthChangeError::NotDone)?;
    let decide = |state: &PlacementState| match backup_state::unfinished(state) {
        Some(checkpoint) if accepts(checkpoint, secret_digest, &root) => {
            match state.cluster_version().allows(Gate::Since0_8) {
                true => vec![administrators(root)],
                false => root_changes(state.users(), root.user.as_ref()),
            }
        }
        _ => Vec::new(),
    };
    for change in context.replica.read(decide) {
        commit_locked(context, followers, term, change).await?;
    }
    Ok(())
}

/// Replaces all users and roles, unless the cluster has opened.
pub async fn install(
    context: &PlacementContext,
    followers: &Followers,
    term: Term,
    users: UserChanges,
) -> Result<(), AuthChangeError> {
    let _turn = context.lock_changes().await.map_err(AuthChangeError::NotDone)?;
    let (is_closed, is_due) = context.replica.read(|state| {
        let is_due = backup_state::unfinished(state).is_some_and(is_loaded);
        (state.closed_by().restore, is_due && state.cluster_version().allows(Gate::Since0_8))
    });
    match (is_closed, is_due) {
        (false, _) => Ok(()),
        (true, true) => commit_locked(context, followers, term, Change::Replace(users)).await,
        (true, false) => Err(AuthChangeError::NotDone("placement has gone back to an earlier state".to_owned())),
    }
}

/// Commits `change` unless it changes nothing, and waits until it applies everywhere. The caller holds the lock for changes.
async fn commit_locked(
    context: &PlacementContext,
    followers: &Followers,
    term: Term,
    change: Change,
) -> Result<(), AuthChangeError> {
    let mut users = context.replica.read(|state| state.users().clone());
    let was_enabled = users.is_enabled();
    if users.apply(change.clone()).map_err(AuthChangeError::Judged)?.is_empty() {
        return Ok(());
    }
    let enables = users.is_enabled() && !was_enabled;
    if enables {
        proxies_know(context, followers, term).await?;
        commit(context, term, Change::TokenKey(random_key())).await?;
        peer_credential::await_proxies(context, term).await.map_err(AuthChangeError::NotYet)?;
    }
    let version = commit(context, term, change).await?;
    if enables || was_enabled {
        await_propagation(followers, term, version).await;
    }
    // Every load waits for the lock, so no key arrives meanwhile.
    if enables && context.replica.read(|state| state.present_stores().count() > 1) {
        tokio::time::sleep(plus_round_trips(STORES_HEAR)).await;
    }
    Ok(())
}

fn is_loaded(checkpoint: &RestoreCheckpoint) -> bool {
    checkpoint.progress.as_ref().is_some_and(|progress| progress.is_loaded)
}

/// A restore without a secret gets no root, because its command could not continue without a login.
fn accepts(checkpoint: &RestoreCheckpoint, secret_digest: &[u8], root: &SourceRoot) -> bool {
    let is_outdated = checkpoint.metadata.as_ref().is_some_and(|stored| root.time < stored.time);
    !secret_digest.is_empty() && checkpoint.secret_digest == secret_digest && !is_loaded(checkpoint) && !is_outdated
}

/// The change after which the cluster has only these administrators, and authentication enabled. Without root, it has neither.
fn administrators(SourceRoot { user, mut administrators, .. }: SourceRoot) -> Change {
    let Some(root) = user else { return Change::Replace(UserChanges::default()) };
    let grant = AuthUserGrantRoleRequest { user: ROOT.to_owned(), role: ROOT.to_owned() };
    let changes = [Change::AddUser(root), Change::GrantRole(grant), Change::Enable(AuthEnableRequest {})];
    administrators.extend(changes.map(|change| UserChange { change: Some(change) }));
    Change::Replace(UserChanges { changes: administrators })
}

/// The changes after which `users` has `root` and authentication enabled. Without `root`, authentication is disabled.
///
/// `Gate::Since0_8`: members of 0.7.0 cannot apply [`Change::Replace`].
fn root_changes(users: &AuthStore, root: Option<&AuthUserAddRequest>) -> Vec<Change> {
    let disable = users.is_enabled().then_some(Change::Disable(AuthDisableRequest {}));
    let Some(root) = root else { return disable.into_iter().collect() };
    let (name, no_password) = (|| ROOT.to_owned(), root.options.is_some_and(|options| options.no_password));
    let kept = users.user(ROOT).filter(|found| found.no_password == no_password);
    let mut changes = Vec::new();
    match kept {
        Some(found) if no_password || STANDARD.encode(&found.password) == root.hashed_password => {}
        Some(_) => changes.push(Change::ChangePassword(AuthUserChangePasswordRequest {
            name: name(),
            hashed_password: root.hashed_password.clone(),
            ..AuthUserChangePasswordRequest::default()
        })),
        None => {
            // Only a new user can gain or lose the option `no_password`.
            changes.extend(disable);
            changes.extend(users.user(ROOT).map(|_| Change::DeleteUser(AuthUserDeleteRequest { name: name() })));
            changes.push(Change::AddUser(AuthUserAddRequest { name: name(), ..root.clone() }));
        }
    }
    if !kept.is_some_and(|found| found.is_root()) {
        changes.push(Change::GrantRole(AuthUserGrantRoleRequest { user: name(), role: name() }));
    }
    if kept.is_none() || !users.is_enabled() {
        changes.push(Change::Enable(AuthEnableRequest {}));
    }
    changes
}

#[cfg(test)]
mod tests {
    use braid_control::pb::{RestoreProgress, StandbyMetadata};
    use braid_proto::etcd::authpb::UserAddOptions;

    use super::*;

    /// `hash` is in base64. Without one, the user has the option `no_password`.
    fn root(hash: &str) -> AuthUserAddRequest {
        let options = Some(UserAddOptions { no_password: hash.is_empty() });
        AuthUserAddRequest { name: ROOT.to_owned(), hashed_password: hash.to_owned(), options, ..Default::default() }
    }

    #[test]
    fn root_follows_the_source_also_if_every_attempt_is_interrupted() {
        let mut users = AuthStore::default();
        for hash in [Some("AAAA"), Some("BBBB"), None, Some("BBBB"), Some(""), Some("CCCC")] {
            let wanted = hash.map(root);
            while let Some(first) = root_changes(&users, wanted.as_ref()).into_iter().next() {
                assert!(!users.apply(first).expect("it is valid").is_empty(), "it changes something");
            }
            let found = users.user(ROOT).filter(|_| users.is_enabled()).map(|user| STANDARD.encode(&user.password));
            assert_eq!(found.as_deref(), hash);
        }
        assert!(matches!(root_changes(&users, Some(&root("DDDD")))[..], [Change::ChangePassword(_)]), "no port opens");
    }

    #[test]
    fn administrators_follow_the_source_without_disabling_authentication() {
        let mut users = AuthStore::default();
        for (hash, name) in [("AAAA", "ops"), ("", "ops-2")] {
            let add = Change::AddUser(AuthUserAddRequest { name: name.to_owned(), ..root("") });
            let grant = Change::GrantRole(AuthUserGrantRoleRequest { user: name.to_owned(), role: ROOT.to_owned() });
            let others = [add, grant].map(|change| UserChange { change: Some(change) }).into();
            users
                .apply(administrators(SourceRoot { user: Some(root(hash)), time: 0, administrators: others }))
                .expect("valid");
            assert_eq!(users.user_names(), [name, ROOT]);
            assert!(users.is_enabled() && users.require_root(name).is_ok());
        }
        users.apply(administrators(SourceRoot::default())).expect("valid");
        assert!(!users.is_enabled() && users.user_names().is_empty());
    }

    #[test]
    fn only_a_current_request_with_the_secret_changes_root() {
        let metadata = Some(StandbyMetadata { time: 5, ..StandbyMetadata::default() });
        let checkpoint = RestoreCheckpoint { secret_digest: "right".into(), metadata, ..RestoreCheckpoint::default() };
        let at = |time| SourceRoot { time, ..SourceRoot::default() };
        assert!(accepts(&checkpoint, b"right", &at(5)));
        assert!(!accepts(&checkpoint, b"wrong", &at(5)) && !accepts(&checkpoint, b"right", &at(4)));
        assert!(!accepts(&RestoreCheckpoint::default(), b"", &at(5)));
        let progress = Some(RestoreProgress { is_loaded: true, ..RestoreProgress::default() });
        assert!(!accepts(&RestoreCheckpoint { progress, ..checkpoint }, b"right", &at(5)));
    }
}
