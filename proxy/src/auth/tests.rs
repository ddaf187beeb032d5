//! Tests a proxy that receives its users directly from the test.

use std::sync::Barrier;

use braid_control::pb::user_change::Change;
use braid_control::pb::{FollowUsersResponse, TokenKey};
use braid_proto::etcd::authpb::{Permission, permission::Type};
use braid_proto::etcd::etcdserverpb::watch_request::RequestUnion;
use braid_proto::etcd::etcdserverpb::{
    AuthDisableRequest, AuthEnableRequest, AuthRoleAddRequest, AuthRoleGrantPermissionRequest, AuthUserAddRequest,
    AuthUserGrantRoleRequest, WatchCreateRequest, WatchRequest,
};

use super::watch_authorizer::WatchAuthorizer;
use super::*;
use crate::watch::session::{SessionLimits, WatchSession};

/// Root, and Ann, who may read keys that start with "a".
fn book() -> AuthStore {
    let mut auth_store = AuthStore::default();
    let user = |name: &str| Change::AddUser(AuthUserAddRequest { name: name.into(), ..Default::default() });
    let grant =
        |user: &str, role: &str| Change::GrantRole(AuthUserGrantRoleRequest { user: user.into(), role: role.into() });
    let perm = Some(Permission { perm_type: Type::Read.into(), key: "a".into(), range_end: "b".into() });
    for change in [
        Change::TokenKey(TokenKey { id: 0, secret: "s".into(), since_ms: 1 }),
        Change::AddRole(AuthRoleAddRequest { name: "as".into() }),
        Change::GrantPermission(AuthRoleGrantPermissionRequest { name: "as".into(), perm }),
        user("root"),
        grant("root", "root"),
        user("ann"),
        grant("ann", "as"),
        Change::Enable(AuthEnableRequest {}),
    ] {
        auth_store.apply(change).expect("done");
    }
    auth_store
}

fn whole(auth_store: &AuthStore) -> FollowUsersResponse {
    FollowUsersResponse { version: auth_store.version(), rows: auth_store.rows(), whole: true, ..Default::default() }
}

async fn caller(auth: &Arc<Auth>, token: Option<&str>, rights: RightsAge) -> Result<Caller, Status> {
    let credentials = UserCredentials { token: token.map(Into::into), common_name: None };
    auth.caller(&credentials, rights, Timeouts::within(Duration::from_secs(2))).await
}

#[tokio::test(start_paused = true)]
async fn permissions_apply_once_placement_has_answered_and_do_not_expire() {
    let (auth, auth_store) = (Auth::new(&AuthConfig::default()), book());
    assert!(caller(&auth, None, RightsAge::Known).await.is_err(), "it may be on or off");
    auth.on_response(None, whole(&auth_store));
    let token = auth.issue("ann", auth_store.revision()).expect("signed");
    tokio::time::advance(Duration::from_secs(60)).await;
    assert!(caller(&auth, Some(&token), RightsAge::Checked).await.is_ok(), "the sequencer checks them");
}

#[tokio::test(start_paused = true)]
async fn a_login_without_a_leader_is_for_administrators_and_for_the_state_of_the_cluster() {
    let (auth, auth_store) = (Auth::new(&AuthConfig::default()), book());
    assert_eq!(auth.wait_until_loaded().await.expect_err("it knows nobody").message(), USERS_UNKNOWN);
    auth.on_response(None, whole(&auth_store));
    auth.wait_until_loaded().await.expect("it knows the users");
    let refused = auth.issue_limited("ann", auth_store.revision()).expect_err("she is no administrator");
    assert_eq!(refused.message(), error::NO_LEADER.message);
    let token = auth.issue_limited("root", auth_store.revision()).expect("signed");
    assert_eq!(caller(&auth, Some(&token), RightsAge::Any).await.expect("known").name(), Some("root"));
    auth.on_response(None, whole(&auth_store));
    for rights in [RightsAge::Known, RightsAge::Checked] {
        let refused = caller(&auth, Some(&token), rights).await.err().expect("it is limited, also with a leader");
        assert_eq!(refused.message(), error::INVALID_AUTH_TOKEN.message);
    }
    let viewer = WatchAuthorizer::new(auth, UserCredentials { token: Some(token.into()), common_name: None });
    assert!(viewer.may_begin(&braid_proto::key::all_leases()).is_err_and(|why| why.contains("invalid auth token")));
}

/// Requests arrive all the time while a proxy starts, so one is decided at the very moment at which it learns of users.
#[test]
fn nobody_passes_while_a_proxy_learns_that_authentication_is_on() {
    let auth_store = book();
    for _ in 0..300 {
        let (auth, begin) = (Auth::new(&AuthConfig::default()), Barrier::new(2));
        let passed = std::thread::scope(|threads| {
            let asking = threads.spawn(|| {
                begin.wait();
                loop {
                    if let Some(caller) = auth.caller_now(CredentialsRef::default(), RightsAge::Checked) {
                        return caller.is_ok();
                    }
                }
            });
            begin.wait();
            auth.on_response(None, whole(&auth_store));
            asking.join().expect("it is answered")
        });
        assert!(!passed, "nobody has given a name");
    }
}

#[tokio::test]
async fn what_placement_has_forgotten_no_longer_applies() {
    let (auth, old) = (Auth::new(&AuthConfig::default()), book());
    let mut new = old.clone();
    new.apply(Change::AddRole(AuthRoleAddRequest { name: "lost".into() })).expect("done");
    auth.on_response(None, whole(&new));
    auth.on_response(Some(old.version()), whole(&old));
    assert_eq!(auth.read(AuthStore::version), new.version(), "that was a late response");
    auth.on_response(Some(new.version()), whole(&old));
    assert_eq!(auth.read(AuthStore::version), old.version(), "placement has continued from an older copy");
    assert!(auth.read(|auth_store| auth_store.permissions("lost").is_err()));
}

#[tokio::test]
async fn read_is_rechecked_after_permission_change() {
    let (auth, mut auth_store) = (Auth::new(&AuthConfig::default()), book());
    auth.on_response(None, whole(&auth_store));
    let token = auth.issue("ann", auth_store.revision()).expect("signed");
    let ann = caller(&auth, Some(&token), RightsAge::Checked).await.expect("known");
    let read = |key: &'static str| move || Ok(RequiredPermissions::read(&key.into(), &"".into()));
    assert!(ann.authorize(read("b")).is_err() && ann.require_root().is_err());
    let asked = ann.authorize(read("a1")).expect("hers");
    assert!(asked.recheck().is_ok());
    let version = auth_store.version();
    let taken = AuthRoleAddRequest { name: "other".into() };
    auth_store.apply(Change::AddRole(taken)).expect("done");
    let rows = |auth_store: &AuthStore| {
        let changed = auth_store.changed_since(version).expect("lately");
        changed.into_iter().map(|name| auth_store.wire_row(name)).collect::<Vec<_>>()
    };
    let news = |auth_store: &AuthStore| FollowUsersResponse {
        version: auth_store.version(),
        rows: rows(auth_store),
        ..Default::default()
    };
    auth.on_response(Some(version), news(&auth_store));
    assert!(asked.recheck().is_ok(), "that was about somebody else");
    auth_store
        .apply(Change::DeleteRole(braid_proto::etcd::etcdserverpb::AuthRoleDeleteRequest { role: "as".into() }))
        .expect("done");
    auth.on_response(None, whole(&auth_store));
    assert_eq!(asked.recheck().expect_err("taken away").message(), error::PERMISSION_DENIED.message);
    auth_store.apply(Change::Disable(AuthDisableRequest {})).expect("done");
    auth.on_response(None, whole(&auth_store));
    assert!(auth.is_off() && caller(&auth, None, RightsAge::Checked).await.is_ok());
}

#[tokio::test(start_paused = true)]
async fn without_placement_nobody_passes_on_the_newest_permissions() {
    let auth = Auth::new(&AuthConfig::default());
    auth.on_response(None, whole(&AuthStore::default()));
    assert!(auth.is_off() && caller(&auth, None, RightsAge::Checked).await.is_ok());
    let refused = caller(&auth, None, RightsAge::Newest).await.err().expect("authentication may be on by now");
    assert_eq!(refused.message(), error::TIMEOUT.message);
}

#[tokio::test(start_paused = true)]
async fn events_wait_until_the_proxy_has_the_permissions_that_their_store_knows() {
    let (auth, auth_store) = (Auth::new(&AuthConfig::default()), book());
    auth.on_response(None, whole(&AuthStore::default()));
    let mut waiting = Box::pin(auth.wait_for_version(auth_store.version()));
    assert!(tokio::time::timeout(Duration::from_secs(3_600), &mut waiting).await.is_err());
    auth.on_response(None, whole(&auth_store));
    assert!(tokio::time::timeout(Duration::from_secs(1), waiting).await.is_ok());
}

/// A request reads the version first, and must not then pass as if authentication were still off.
#[test]
fn the_version_that_enables_authentication_authorizes_nobody_without_a_login() {
    let auth_store = book();
    for _ in 0..300 {
        let auth = Auth::new(&AuthConfig::default());
        auth.on_response(None, whole(&AuthStore::default()));
        std::thread::scope(|threads| {
            threads.spawn(|| auth.on_response(None, whole(&auth_store)));
            while auth.version() < auth_store.version() {
                std::hint::spin_loop();
            }
            assert!(!auth.is_off());
        });
    }
}

#[tokio::test]
async fn callers_are_known_by_token_or_else_by_certificate() {
    let (auth, auth_store) = (Auth::new(&AuthConfig::default()), book());
    auth.on_response(None, whole(&auth_store));
    let token = auth.issue("root", auth_store.revision()).expect("signed");
    let (mut metadata, ann) = (MetadataMap::new(), CommonName("ann".into()));
    let name =
        |metadata: &MetadataMap, common_name| auth.name(&UserCredentials::new(metadata, common_name), RightsAge::Known);
    assert_eq!(name(&metadata, None), Err(IdentifyError::Nobody));
    assert_eq!(name(&metadata, Some(&ann)).expect("a certificate").as_deref(), Some("ann"));
    metadata.insert("authorization", format!("Bearer {token}").parse().expect("plain"));
    assert_eq!(name(&metadata, Some(&ann)).expect("a token").as_deref(), Some("root"));
    metadata.insert("token", "nonsense".parse().expect("plain"));
    assert_eq!(name(&metadata, Some(&ann)), Err(IdentifyError::Invalid));
}

#[tokio::test]
async fn a_watch_ends_even_if_its_stream_looks_while_authentication_is_being_enabled() {
    let (auth, mut auth_store) = (Auth::new(&AuthConfig::default()), book());
    auth_store.apply(Change::Disable(AuthDisableRequest {})).expect("done");
    auth.on_response(None, whole(&auth_store));
    let viewer = WatchAuthorizer::new(Arc::clone(&auth), UserCredentials { token: None, common_name: None });
    let limits = SessionLimits { responses_max: 8, bytes_max: 10_000, fragment_bytes: 600 };
    let mut session = WatchSession::new(limits, Arc::new(AtomicU64::new(1))).for_viewer(Some(Arc::new(viewer)));
    let create = WatchCreateRequest { key: "a".into(), ..Default::default() };
    session.on_message(WatchRequest { request_union: Some(RequestUnion::CreateRequest(create)) }, 0);
    assert_eq!(session.take_effects().len(), 1, "it asks for a bound");
    session.on_bound(1, read_revision::ReadBound { revision: 1, compacted: 0 });
    // `on_response` changes this before the version.
    auth.gate.store(ON, Ordering::Release);
    session.recheck_permissions();
    assert_eq!(session.watches(), 0);
    let end = std::iter::from_fn(|| session.next_response()).last().expect("a response");
    assert!(end.canceled && end.cancel_reason.ends_with("user name is empty"), "{end:?}");
    assert_eq!(end.compact_revision, 2, "grpc-proxy forwards it, and a client that continues there misses nothing");
}

#[tokio::test(start_paused = true)]
async fn auth_rejects_all_while_users_are_unknown_after_recovery() {
    let (auth, auth_store) = (Auth::new(&AuthConfig::default()), book());
    auth.on_response(None, whole(&auth_store));
    let viewer = WatchAuthorizer::new(Arc::clone(&auth), UserCredentials::default());
    // A token of the next key makes its request wait, after the users were found to be known.
    let mut renewed = auth_store.clone();
    renewed.apply(Change::TokenKey(TokenKey { id: 1, secret: "t".into(), since_ms: 2 })).expect("done");
    let token = auth.tokens.issue("ann", auth_store.revision(), &renewed, ClusterVersion::CURRENT).expect("signed");
    let mut waiting = Box::pin(caller(&auth, Some(&token), RightsAge::Checked));
    assert!(futures::poll!(&mut waiting).is_pending());

    auth.forget();
    auth.heard.send_replace(());
    assert!(futures::poll!(&mut waiting).is_pending());
    assert!(viewer.may_begin(&braid_proto::key::all_leases()).is_err_and(|why| why.contains("auth store is old")));
    auth.on_response(None, whole(&renewed));
    assert_eq!(waiting.await.expect("known").name(), Some("ann"));
}

#[test]
fn a_late_response_does_not_bring_forgotten_rights_back() {
    let auth = Auth::new(&AuthConfig::default());
    auth.on_response(None, whole(&AuthStore::default()));
    auth.forget();
    auth.on_response(Some(0), FollowUsersResponse::default());
    assert!(!auth.is_off());
}
