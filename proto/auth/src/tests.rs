//! Random changes to the book are compared with a simple model; and the cost of a large book is measured.

use std::collections::{BTreeMap, BTreeSet};

use braid_control::pb::user_change::Change;
use braid_control::pb::{TokenKey, UserChange, UserChanges};
use braid_proto::error::{self, EtcdStatus};
use braid_proto::etcd::authpb::{Permission, UserAddOptions, permission::Type};
use braid_proto::etcd::etcdserverpb::*;
use braid_proto::key::{KeyRange, user_key};
use braid_scripts::rng::TestRng;
use bytes::Bytes;

use super::*;

/// Few names and keys, so that changes affect each other.
const NAMES: [&str; 5] = ["", "root", "ann", "bob", "cid"];
const KEYS: [&str; 6] = ["", "\0", "a", "b", "b\0", "d"];

fn some_change(random: &mut TestRng) -> Change {
    let (name, role) = (random.choose(&NAMES).to_owned(), random.choose(&NAMES).to_owned());
    let (key, range_end) = (random.choose(&KEYS).into(), random.choose(&KEYS).into());
    let perm_type = [Type::Read, Type::Write, Type::Readwrite][random.below(3) as usize].into();
    match random.below(24) {
        0 => Change::Enable(AuthEnableRequest {}),
        1 => Change::Disable(AuthDisableRequest {}),
        2..=5 => {
            let options = Some(UserAddOptions { no_password: random.below(4) == 0 });
            Change::AddUser(AuthUserAddRequest {
                name,
                hashed_password: "cGFzcw==".into(),
                options,
                ..Default::default()
            })
        }
        6 => Change::DeleteUser(AuthUserDeleteRequest { name }),
        7 => Change::ChangePassword(AuthUserChangePasswordRequest { name, ..Default::default() }),
        8..=12 => Change::GrantRole(AuthUserGrantRoleRequest { user: name, role }),
        13 => Change::RevokeRole(AuthUserRevokeRoleRequest { name, role }),
        14..=16 => Change::AddRole(AuthRoleAddRequest { name: role }),
        17 => Change::DeleteRole(AuthRoleDeleteRequest { role }),
        18..=22 => {
            let perm = (random.below(20) > 0).then_some(Permission { perm_type, key, range_end });
            Change::GrantPermission(AuthRoleGrantPermissionRequest { name: role, perm })
        }
        _ => Change::RevokePermission(AuthRoleRevokePermissionRequest { role, key, range_end }),
    }
}

fn replacement(changes: impl IntoIterator<Item = Change>) -> Change {
    Change::Replace(UserChanges {
        changes: changes.into_iter().map(|change| UserChange { change: Some(change) }).collect(),
    })
}

/// Usually one change, and sometimes a replacement of everything, of which a few are invalid.
fn some_change_or_replacement(random: &mut TestRng) -> Change {
    if random.below(20) > 0 {
        return some_change(random);
    }
    let (mut model, is_checked) = (Model::default(), random.below(5) > 0);
    replacement((0..100).map(|_| some_change(random)).filter(|change| model.apply(change).is_ok() || !is_checked))
}

/// A simple model: roles with their permissions, users with their roles.
#[derive(Default)]
struct Model {
    enabled: bool,
    users: BTreeMap<String, BTreeSet<String>>,
    roles: BTreeMap<String, BTreeMap<(String, String), i32>>,
}

impl Model {
    /// Applies the change, or returns etcd's error.
    fn apply(&mut self, change: &Change) -> Result<(), EtcdStatus> {
        let ours =
            |enabled: bool, name: &str| if enabled && name == ROOT { Err(error::INVALID_AUTH_MGMT) } else { Ok(()) };
        match change {
            Change::Enable(_) if !self.enabled => {
                let roles = self.users.get(ROOT).ok_or(error::ROOT_USER_NOT_EXIST)?;
                self.enabled = roles.contains(ROOT);
                if self.enabled { Ok(()) } else { Err(error::ROOT_ROLE_NOT_EXIST) }
            }
            Change::Enable(_) | Change::TokenKey(_) | Change::VoidTokens(_) => Ok(()),
            Change::Replace(users) => {
                let mut new = Self::default();
                users.changes.iter().flat_map(|change| &change.change).try_for_each(|change| new.apply(change))?;
                *self = new;
                Ok(())
            }
            Change::Disable(_) => {
                self.enabled = false;
                Ok(())
            }
            Change::AddUser(add) if add.name.is_empty() => Err(error::USER_EMPTY),
            Change::AddUser(add) if self.users.contains_key(&add.name) => Err(error::USER_EXISTS),
            Change::AddUser(add) => {
                self.users.insert(add.name.clone(), BTreeSet::new());
                Ok(())
            }
            Change::DeleteUser(delete) => {
                ours(self.enabled, &delete.name)?;
                self.users.remove(&delete.name).map(|_| ()).ok_or(error::USER_NOT_FOUND)
            }
            Change::ChangePassword(change) => self.users.get(&change.name).map(|_| ()).ok_or(error::USER_NOT_FOUND),
            Change::GrantRole(grant) => {
                let roles = self.users.get_mut(&grant.user).ok_or(error::USER_NOT_FOUND)?;
                if grant.role != ROOT && !self.roles.contains_key(&grant.role) {
                    return Err(error::ROLE_NOT_FOUND);
                }
                roles.insert(grant.role.clone());
                Ok(())
            }
            Change::RevokeRole(revoke) => {
                if revoke.role == ROOT {
                    ours(self.enabled, &revoke.name)?;
                }
                let roles = self.users.get_mut(&revoke.name).ok_or(error::USER_NOT_FOUND)?;
                if roles.remove(&revoke.role) { Ok(()) } else { Err(error::ROLE_NOT_GRANTED) }
            }
            Change::AddRole(add) if add.name.is_empty() => Err(error::ROLE_EMPTY),
            Change::AddRole(add) if self.roles.contains_key(&add.name) => Err(error::ROLE_EXISTS),
            Change::AddRole(add) => {
                self.roles.insert(add.name.clone(), BTreeMap::new());
                Ok(())
            }
            Change::DeleteRole(delete) => {
                ours(self.enabled, &delete.role)?;
                self.roles.remove(&delete.role).ok_or(error::ROLE_NOT_FOUND)?;
                self.users.values_mut().for_each(|roles| _ = roles.remove(&delete.role));
                Ok(())
            }
            Change::GrantPermission(grant) => {
                let perm = grant.perm.as_ref().ok_or(error::PERMISSION_NOT_GIVEN)?;
                let range = (text(&perm.key), text(&perm.range_end));
                if range.0.is_empty() || !(range.1.is_empty() || range.1 == "\0" || range.0 < range.1) {
                    return Err(error::INVALID_AUTH_MGMT);
                }
                let role = self.roles.get_mut(&grant.name).ok_or(error::ROLE_NOT_FOUND)?;
                role.insert(range, perm.perm_type);
                Ok(())
            }
            Change::RevokePermission(revoke) => {
                let role = self.roles.get_mut(&revoke.role).ok_or(error::ROLE_NOT_FOUND)?;
                let range = (text(&revoke.key), text(&revoke.range_end));
                role.remove(&range).map(|_| ()).ok_or(error::PERMISSION_NOT_GRANTED)
            }
        }
    }

    /// Whether `user` has this access to a single key.
    fn may(&self, user: &str, access: Access, key: &str) -> bool {
        let Some(roles) = self.users.get(user) else { return false };
        let fits = |kind: &i32| *kind == 2 || *kind == i32::from(access == Access::Write);
        let permits = |((from, to), kind): (&(String, String), &i32)| {
            let there = if to.is_empty() { key == from } else { key >= &from[..] && (to == "\0" || key < &to[..]) };
            there && fits(kind)
        };
        roles.contains(ROOT) || roles.iter().filter_map(|role| self.roles.get(role)).flatten().any(permits)
    }
}

fn text(bytes: &[u8]) -> String {
    String::from_utf8(bytes.to_vec()).expect("it was chosen here")
}

/// Keys that are sufficient to distinguish all ranges.
fn landmarks() -> BTreeSet<String> {
    KEYS.iter().filter(|key| !key.is_empty()).flat_map(|key| [(*key).to_owned(), format!("{key}\0")]).collect()
}

fn agree(auth_store: &AuthStore, model: &Model) {
    assert_eq!(auth_store.is_enabled(), model.enabled);
    assert_eq!(auth_store.user_names(), model.users.keys().cloned().collect::<Vec<_>>());
    assert_eq!(auth_store.role_names(), model.roles.keys().cloned().collect::<Vec<_>>());
    let landmarks: Vec<(String, Bytes)> =
        landmarks().into_iter().map(|key| (key.clone(), user_key(key.as_bytes()))).collect();
    for user in NAMES {
        for access in [Access::Read, Access::Write] {
            let allowed: Vec<bool> = landmarks.iter().map(|(key, _)| model.may(user, access, key)).collect();
            for (from, to) in
                KEYS.iter().flat_map(|from| KEYS.map(|to| (*from, to))).filter(|(from, _)| !from.is_empty())
            {
                let range = KeyRange::user(from.as_bytes(), to.as_bytes());
                // A range without keys is treated like its first key.
                let inside = |key: &str, internal| range.contains(internal) || range.is_empty() && key == from;
                let expected =
                    landmarks.iter().zip(&allowed).all(|((key, internal), may)| *may || !inside(key, internal));
                assert_eq!(
                    auth_store.is_permitted(user, access, from.as_bytes(), to.as_bytes()),
                    expected,
                    "{user:?} {access:?} {from:?} {to:?}"
                );
            }
        }
    }
}

#[test]
fn random_changes_come_to_what_a_simple_model_says() {
    for seed in 0..60 {
        let (mut random, mut auth_store, mut model) = (TestRng::new(seed), AuthStore::default(), Model::default());
        let mut follower = AuthStore::default();
        for step in 0..120 {
            let change = some_change_or_replacement(&mut random);
            let (before, context) = (auth_store.clone(), format!("seed {seed}, step {step}: {change:?}"));
            let expected = model.apply(&change);
            let changed = auth_store.apply(change);
            assert_eq!(changed.as_ref().map(|_| ()), expected.as_ref().map(|_| ()), "{context}");
            let is_news = changed.is_ok_and(|rows| !rows.is_empty());
            assert_eq!(auth_store != before, is_news, "{context}");
            agree(&auth_store, &model);
            if random.below(3) == 0 {
                for name in auth_store.changed_since(follower.version()).expect("it was not long ago") {
                    follower.apply_row(name, auth_store.row(name).as_deref()).expect("a row");
                }
                assert_eq!(follower, auth_store, "{context}");
                agree(&follower, &model);
            }
        }
        let mut loaded = AuthStore::default();
        for row in auth_store.rows() {
            let name = AuthRowKey::from_key(&row.name).expect("a name");
            loaded.apply_row(&name, row.value.as_deref()).expect("a row");
        }
        assert_eq!(loaded, auth_store, "seed {seed}");
        assert_eq!(loaded.changed_since(auth_store.version()), Some(BTreeSet::new()));
        assert!(auth_store.version() == 0 || loaded.changed_since(0).is_none(), "nobody remembers");
    }
}

fn user(name: &str) -> Change {
    Change::AddUser(AuthUserAddRequest { name: name.into(), ..Default::default() })
}

fn grant(user: &str, role: &str) -> Change {
    Change::GrantRole(AuthUserGrantRoleRequest { user: user.into(), role: role.into() })
}

fn permit(role: &str, key: String) -> Change {
    let perm = Some(Permission { perm_type: Type::Readwrite.into(), key: key.into(), ..Default::default() });
    Change::GrantPermission(AuthRoleGrantPermissionRequest { name: role.into(), perm })
}

#[test]
fn a_change_among_ten_thousand_users_touches_only_whom_it_concerns() {
    let mut auth_store = AuthStore::default();
    for number in 0..10_000 {
        let name = format!("n{number}");
        for change in [user(&name), Change::AddRole(AuthRoleAddRequest { name: name.clone() }), grant(&name, &name)] {
            auth_store.apply(change).expect("done");
        }
        auth_store.apply(permit(&name, name.clone())).expect("done");
    }
    let may = |auth_store: &AuthStore, name: &str| auth_store.is_permitted(name, Access::Write, name.as_bytes(), b"");
    assert!((0..10_000).all(|number| may(&auth_store, &format!("n{number}"))));
    let rows = auth_store.apply(permit("n7", "other".into())).expect("done");
    assert_eq!(rows, [AuthRowKey::Settings, AuthRowKey::Role("n7".into())]);
    let merged = auth_store.users.values().filter(|user| user.rights.get().is_some()).count();
    assert_eq!(merged, 9_999, "the rights of the others stand");
    assert!(auth_store.is_permitted("n7", Access::Read, b"other", b""));
}

#[test]
fn the_monitor_role_counts_only_without_permissions() {
    let (mut auth_store, role) = (AuthStore::default(), || store::MONITOR.to_owned());
    for name in ["root", "ann", "bob"] {
        auth_store.apply(Change::AddUser(AuthUserAddRequest { name: name.into(), ..Default::default() })).unwrap();
    }
    for change in [
        Change::AddRole(AuthRoleAddRequest { name: role() }),
        Change::GrantRole(AuthUserGrantRoleRequest { user: "ann".into(), role: role() }),
        Change::GrantRole(AuthUserGrantRoleRequest { user: "root".into(), role: "root".into() }),
        Change::Enable(AuthEnableRequest {}),
    ] {
        auth_store.apply(change).unwrap();
    }
    let monitors = |auth_store: &AuthStore| ["root", "ann", "bob", "nobody"].map(|name| auth_store.is_monitor(name));
    assert_eq!(monitors(&auth_store), [true, true, false, false]);
    assert!(auth_store.require_admin("ann").is_err() && !auth_store.is_permitted("ann", Access::Read, b"a", b""));

    let perm = Some(Permission { key: "a".into(), ..Permission::default() });
    auth_store.apply(Change::GrantPermission(AuthRoleGrantPermissionRequest { name: role(), perm })).unwrap();
    assert_eq!(monitors(&auth_store), [true, false, false, false]);
    assert_eq!(auth_store.restricting_version(), auth_store.version());
}

#[test]
fn only_a_change_that_can_take_a_right_away_raises_the_restricting_version() {
    let allowed = |auth_store: &AuthStore| {
        let questions = NAMES.into_iter().flat_map(|name| landmarks().into_iter().map(move |key| (name, key)));
        let answers = questions.flat_map(|(name, key)| {
            let may =
                [Access::Read, Access::Write].map(|access| auth_store.is_permitted(name, access, key.as_bytes(), b""));
            [
                may[0],
                may[1],
                auth_store.is_token_valid(name, auth_store.revision()),
                auth_store.require_admin(name).is_ok(),
            ]
        });
        answers.map(|may| may || !auth_store.is_enabled()).collect::<Vec<_>>()
    };
    let (mut random, mut auth_store, mut harmless) = (TestRng::new(1), AuthStore::default(), 0);
    for _ in 0..5_000 {
        let (before, change) = (auth_store.clone(), some_change_or_replacement(&mut random));
        _ = auth_store.apply(change.clone());
        if auth_store.version() > before.version() && auth_store.restricting_version() == before.restricting_version() {
            harmless += u32::from(auth_store.is_enabled());
            assert!(allowed(&before).into_iter().zip(allowed(&auth_store)).all(|(was, is)| is || !was), "{change:?}");
        } else if auth_store.version() > before.version() {
            let is_replacement = matches!(change, Change::Replace(_));
            assert!(
                is_replacement || auth_store.is_enabled() || before.is_enabled(),
                "nobody needs rights: {change:?}"
            );
            assert!(!matches!(change, Change::AddUser(_) | Change::AddRole(_) | Change::GrantRole(_)), "{change:?}");
            assert_eq!(auth_store.restricting_version(), auth_store.version());
        }
    }
    assert!(harmless > 20, "only {harmless} harmless changes while authentication was enabled");
}

#[test]
fn replacement_is_one_change_and_voids_only_the_tokens_of_other_passwords() {
    let users = |hash: &str| {
        let add = |number| {
            let hashed_password = if number == 0 { hash } else { "AAAA" }.to_owned();
            Change::AddUser(AuthUserAddRequest { name: format!("n{number}"), hashed_password, ..Default::default() })
        };
        replacement((0..10_000).map(add))
    };
    let mut auth_store = AuthStore::default();
    assert_eq!(auth_store.apply(users("AAAA")).map(|rows| rows.len()), Ok(10_001));
    assert_eq!((auth_store.apply(users("AAAA")), auth_store.version()), (Ok(Vec::new()), 1));
    let issued = auth_store.revision();
    assert_eq!(auth_store.apply(users("BBBB")), Ok(vec![AuthRowKey::Settings, AuthRowKey::User("n0".to_owned())]));
    assert_eq!(["n0", "n1"].map(|name| auth_store.is_token_valid(name, issued)), [false, true]);
    assert!(auth_store.is_token_valid("n0", auth_store.revision()));
}

#[test]
fn tokens_end_with_the_password_the_user_and_authentication() {
    let mut auth_store = AuthStore::default();
    auth_store.apply(user("ann")).expect("done");
    auth_store.apply(user("root")).expect("done");
    auth_store.apply(grant("root", "root")).expect("done");
    auth_store.apply(Change::Enable(AuthEnableRequest {})).expect("done");
    let made = auth_store.revision();
    assert!(
        auth_store.is_token_valid("ann", made)
            && !auth_store.is_token_valid("ann", 1)
            && !auth_store.is_token_valid("bob", made)
    );
    auth_store.apply(user("bob")).expect("done");
    assert!(auth_store.is_token_valid("ann", made), "somebody else is none of her business");
    assert!(!auth_store.is_token_valid("bob", made), "a token from before there was such a user");
    let change = AuthUserChangePasswordRequest { name: "ann".into(), ..Default::default() };
    auth_store.apply(Change::ChangePassword(change)).expect("done");
    assert!(
        !auth_store.is_token_valid("ann", made)
            && auth_store.is_token_valid("ann", auth_store.revision())
            && auth_store.is_token_valid("root", made)
    );
    auth_store.apply(Change::Disable(AuthDisableRequest {})).expect("done");
    assert!(!auth_store.is_token_valid("root", made));
}

#[test]
fn two_keys_of_tokens_are_valid_at_a_time() {
    let mut auth_store = AuthStore::default();
    for secret in ["a", "b", "c"] {
        auth_store.apply(Change::TokenKey(TokenKey { id: 0, secret: secret.into(), since_ms: 1 })).expect("done");
    }
    let keys: Vec<_> = auth_store.token_keys().iter().map(|key| (key.id, &key.secret[..])).collect();
    assert_eq!(keys, [(2, &b"b"[..]), (3, &b"c"[..])]);
    assert_eq!((auth_store.revision(), auth_store.version()), (1, 3), "clients do not hear of it");
}

#[test]
fn a_transaction_needs_what_either_branch_might_do() {
    let op = |request| RequestOp { request: Some(request) };
    let put = PutRequest { key: "p".into(), prev_kv: true, lease: 7, ..Default::default() };
    let delete = DeleteRangeRequest { key: "d".into(), range_end: "e".into(), prev_kv: false };
    let nested =
        TxnRequest { failure: vec![op(request_op::Request::RequestDeleteRange(delete))], ..Default::default() };
    let txn = TxnRequest {
        compare: vec![Compare { key: "c".into(), ..Default::default() }],
        success: vec![op(request_op::Request::RequestPut(put))],
        failure: vec![op(request_op::Request::RequestTxn(nested))],
    };
    let keys =
        |key: &'static str, range_end: &'static str| RequestedKeys { key: key.into(), range_end: range_end.into() };
    let ranges = [
        (Access::Read, keys("c", "")),
        (Access::Write, keys("p", "")),
        (Access::Read, keys("p", "")),
        (Access::Write, keys("d", "e")),
    ];
    assert_eq!(
        RequiredPermissions::txn(&txn),
        RequiredPermissions { ranges: ranges.into_iter().collect(), leases: vec![7] }
    );
}

#[test]
fn a_transaction_asks_about_each_lease_once() {
    let put = |lease| PutRequest { key: "p".into(), lease, ..Default::default() };
    let success = [8, 7, 0, 8].map(|lease| RequestOp { request: Some(request_op::Request::RequestPut(put(lease))) });
    let txn = TxnRequest { success: success.into(), ..Default::default() };
    assert_eq!(RequiredPermissions::txn(&txn).leases, [7, 8]);
}
