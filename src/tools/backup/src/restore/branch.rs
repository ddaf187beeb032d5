//! `braid restore --branch`: serves a moment of the past as a temporary cluster, in this process and in a temporary directory.
//!
//! A branch has no TLS, so users can only log in with passwords. A branch of some keys is filled from their export, which has no users.

use std::collections::BTreeSet;
use std::net::IpAddr;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Result, ensure};
use braid_command::security::EndpointDialler;
use braid_control::pb::UserChange;
use braid_control::pb::user_change::Change;
use braid_proto::url::{EndpointArg, Url};
use braid_snapshot::reader::EtcdSnapshot;
use braid_world::world;
use tonic::transport::Endpoint;

use super::prefix::export;
use super::source::BackupSource;
use crate::ProgramHooks;
use crate::args::restore::RestoreArgs;
use crate::backup::{say, warn};

/// Time between two checks whether it is listening.
const POLL_INTERVAL: Duration = Duration::from_millis(50);

/// Serves it until a signal or a failure.
pub async fn run(
    program: &dyn ProgramHooks,
    mut args: RestoreArgs,
    mut source: Arc<BackupSource>,
    url: Url,
) -> Result<()> {
    if args.keys().is_some() {
        allow_without_login(&url, "a branch of some keys has no users")?;
    }
    let dir = tempfile::tempdir()?;
    // No client has seen revisions of this cluster before, so it can keep those of the backup.
    args.bump_revision = Some(0);
    args.keep_leases = true;
    args.connection.endpoints = vec![EndpointArg::Url(url.clone())];
    let filled = async {
        if args.keys().is_some() {
            let path = dir.path().join("keys.db");
            export::run(&args, source, &path).await?;
            source = Arc::new(BackupSource::EtcdSnapshot(
                world::off_thread(move || EtcdSnapshot::open(&path, false)).await??,
            ));
        }
        // It listens before it is ready, and answers once it is.
        let (urls, dial) = EndpointDialler::of(&args.connection.endpoints, &args.connection.security)?;
        while dial.to(&urls[0]).connect(Endpoint::from_shared(urls[0].to_string())?).await.is_err() {
            tokio::time::sleep(POLL_INTERVAL).await;
        }
        super::fill(&args, source, None).await?;
        say(format_args!("served at {url} until Ctrl-C, then deleted"));
        std::future::pending::<Result<()>>().await
    };
    tokio::select! {
        ended = program.serve_cluster(&url, dir.path().join("data")) => ended,
        failed = filled => failed,
    }
}

/// Leaves authentication off if no user with the role root has a password, because nobody could read all keys.
///
/// # Errors
/// Other machines could then read the branch at `url` without a login.
pub fn keep_readable(users: &mut Vec<UserChange>, url: &Url) -> Result<()> {
    let (mut roots, mut with_password, mut has_auth) = (BTreeSet::new(), BTreeSet::new(), false);
    for change in users.iter().filter_map(|change| change.change.as_ref()) {
        match change {
            Change::GrantRole(grant) if grant.role == "root" => _ = roots.insert(&grant.user),
            Change::AddUser(add) if !add.hashed_password.is_empty() => _ = with_password.insert(&add.name),
            Change::Enable(_) => has_auth = true,
            _ => {}
        }
    }
    if !has_auth || !roots.is_disjoint(&with_password) {
        return Ok(());
    }
    users.retain(|change| !matches!(change.change, Some(Change::Enable(_))));
    allow_without_login(url, "a branch accepts no certificates, and no user with the role root has a password")
}

/// Fails unless only this machine can reach `url`.
fn allow_without_login(url: &Url, why: &str) -> Result<()> {
    let address = url.host().trim_matches(['[', ']']).parse::<IpAddr>();
    ensure!(
        url.host() == "localhost" || address.is_ok_and(|address| address.is_loopback()),
        "{why}, so it would serve all keys at {url} without a login: specify a loopback address or a socket in --branch"
    );
    warn(format_args!("{why}, so authentication stays off: every user of this machine can read the branch"));
    Ok(())
}

#[cfg(test)]
mod tests {
    use braid_proto::etcd::etcdserverpb::{AuthEnableRequest, AuthUserAddRequest, AuthUserGrantRoleRequest};

    use super::*;

    /// Whether the branch has authentication if root has only a certificate, and the user with a password has `role`.
    fn has_auth(role: &str, url: &str) -> Result<bool> {
        let user = |(name, hash, role): (&str, &str, &str)| {
            let add = AuthUserAddRequest { name: name.into(), hashed_password: hash.into(), ..Default::default() };
            [Change::AddUser(add), Change::GrantRole(AuthUserGrantRoleRequest { user: name.into(), role: role.into() })]
        };
        let changes = [("root", "", "root"), ("ann", "AAAA", role)].into_iter().flat_map(user);
        let changes = changes.chain([Change::Enable(AuthEnableRequest {})]);
        let mut users: Vec<_> = changes.map(|change| UserChange { change: Some(change) }).collect();
        keep_readable(&mut users, &Url::or_socket(url)?)?;
        Ok(users.iter().any(|change| matches!(change.change, Some(Change::Enable(_)))))
    }

    #[test]
    fn branch_needs_no_login_only_on_this_machine_and_if_root_cannot_log_in() {
        for local in ["http://127.0.0.1:1", "http://localhost:1", "http://[::1]:1", "unix:///run/branch"] {
            assert_eq!(["app", "root"].map(|role| has_auth(role, local).ok()), [Some(false), Some(true)], "{local}");
        }
        for public in ["http://0.0.0.0:1", "http://[::]:1", "http://192.0.2.1:1", "http://host.example:1"] {
            assert_eq!(["app", "root"].map(|role| has_auth(role, public).ok()), [None, Some(true)], "{public}");
        }
    }
}
