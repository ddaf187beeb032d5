//! Transfers users and roles in pages, because their total size has no limit.
//!
//! 1. Placement keeps nothing between two pages, so each page shows the state at its own time, and states that version.
//! 2. A *pass* reads all rows, or those that have changed since some version, in the order of their names.
//! 3. If the version has changed during a pass, the reader makes another pass, over the changes since that pass began.
//! 4. After a pass at a single version, the reader has exactly the rows of that version. It decodes nothing before.

use std::collections::BTreeMap;
use std::iter::once;

use braid_control::pb::{FollowUsersResponse, ReadUsersRequest, ReadUsersResponse, UserRow, UserRowPosition};
use bytes::Bytes;

use crate::rows::AuthRowKey;
use crate::store::AuthStore;

/// The size of a page. A link of 1 Mbit/s carries one in two seconds.
pub const PAGE_BYTES: usize = 256 << 10;
/// The most rows in a page, which is also how many names are sorted for it.
const PAGE_ROWS: usize = 4_096;

impl AuthStore {
    /// The page that `request` asks for. It has about `bytes_max` of names and values, and at least a part of one row.
    pub fn page(&self, request: &ReadUsersRequest, bytes_max: usize) -> ReadUsersResponse {
        let mut page = ReadUsersResponse { version: self.version, ..ReadUsersResponse::default() };
        let from = request.from.clone().unwrap_or_default();
        let first = AuthRowKey::from_key(&from.name).unwrap_or(AuthRowKey::Settings);
        let names: Box<dyn Iterator<Item = AuthRowKey> + '_> =
            match request.since.map(|version| self.changed_since(version)) {
                Some(Some(changed)) => Box::new(changed.into_iter().filter(|name| **name >= first).cloned()),
                Some(None) => return ReadUsersResponse { is_too_old: true, ..page },
                None => Box::new(self.names_from(&first)),
            };
        let mut room = bytes_max;
        for name in names {
            let key = Bytes::from(name.key());
            if room == 0 || page.rows.len() == PAGE_ROWS {
                page.next = Some(UserRowPosition { name: key, offset: 0 });
                break;
            }
            let value = self.row(&name);
            let length = value.as_ref().map_or(0, Vec::len);
            let start = if key == from.name { length.min(from.offset as usize) } else { 0 };
            let end = length.min(start + room);
            room = room.saturating_sub(key.len() + end - start);
            let value = value.map(|value| Bytes::copy_from_slice(&value[start..end]));
            page.rows.push(UserRow { name: key.clone(), value });
            if end < length {
                page.next = Some(UserRowPosition { name: key, offset: end as u64 });
                break;
            }
        }
        page
    }

    /// The names of rows from `first` on, in order: all, or more than a page holds.
    fn names_from<'a>(&'a self, first: &'a AuthRowKey) -> impl Iterator<Item = AuthRowKey> + 'a {
        let (first_role, first_user) = match first {
            AuthRowKey::Settings => (Some(""), ""),
            AuthRowKey::Role(role) => (Some(role.as_str()), ""),
            AuthRowKey::User(user) => (None, user.as_str()),
        };
        let settings = (*first == AuthRowKey::Settings).then_some(AuthRowKey::Settings);
        let roles = first_role.into_iter().flat_map(|role| self.roles.range(role.to_owned()..));
        // Lazy, because users are not stored in order.
        let users = once(()).flat_map(move |()| {
            let mut users: Vec<&String> = self.users.keys().filter(|user| user.as_str() >= first_user).collect();
            if users.len() > PAGE_ROWS {
                users.select_nth_unstable(PAGE_ROWS);
                users.truncate(PAGE_ROWS + 1);
            }
            users.sort_unstable();
            users
        });
        let roles = roles.map(|(role, _)| AuthRowKey::Role(role.clone()));
        settings.into_iter().chain(roles).chain(users.map(|user| AuthRowKey::User(user.clone())))
    }
}

/// Collects pages until they add up to one version.
#[derive(Debug, Default)]
pub struct PageReader {
    request: ReadUsersRequest,
    /// The rows replace all that the caller has.
    is_whole: bool,
    /// The encoded values by name. `None`: the row was deleted.
    rows: BTreeMap<Bytes, Option<Vec<u8>>>,
    /// The version of the first page of this pass.
    pass_version: Option<u64>,
    /// The version of the last page.
    version: u64,
}

impl PageReader {
    /// Reads the changes `since` a version, or with `None` all rows.
    pub fn new(cluster_id: u64, since: Option<u64>) -> Self {
        Self {
            request: ReadUsersRequest { cluster_id, since, from: None },
            is_whole: since.is_none(),
            ..Self::default()
        }
    }

    /// The request for the next page.
    pub fn request(&self) -> ReadUsersRequest {
        self.request.clone()
    }

    /// Adds the response to [`Self::request`]. Returns the rows, as one response would have had them, once they are complete.
    pub fn on_page(&mut self, page: ReadUsersResponse) -> Option<FollowUsersResponse> {
        // The version falls only if placement has continued from an older copy.
        if page.is_too_old || page.version < self.version {
            *self = Self::new(self.request.cluster_id, None);
            return None;
        }
        let from = std::mem::replace(&mut self.request.from, page.next).filter(|from| from.offset > 0);
        for UserRow { name, value } in page.rows {
            let continues = from.as_ref().is_some_and(|from| from.name == name);
            match (self.rows.entry(name).or_default(), value) {
                (Some(known), Some(more)) if continues => known.extend_from_slice(&more),
                (known, value) => *known = value.map(Vec::from),
            }
        }
        self.version = page.version;
        let pass_version = *self.pass_version.get_or_insert(page.version);
        if self.request.from.is_some() {
            return None;
        }
        if pass_version != page.version {
            (self.request.since, self.pass_version) = (Some(pass_version), None);
            return None;
        }
        let rows = std::mem::take(&mut self.rows).into_iter();
        let rows = rows.map(|(name, value)| UserRow { name, value: value.map(Bytes::from) }).collect();
        Some(FollowUsersResponse { version: page.version, rows, whole: self.is_whole, ..Default::default() })
    }
}

#[cfg(test)]
mod tests {
    use braid_control::pb::user_change::Change;
    use braid_proto::etcd::authpb::Permission;
    use braid_proto::etcd::etcdserverpb::{
        AuthRoleAddRequest, AuthRoleDeleteRequest, AuthRoleGrantPermissionRequest, AuthUserAddRequest,
    };

    use super::*;

    fn add_role(name: &str) -> Change {
        Change::AddRole(AuthRoleAddRequest { name: name.into() })
    }

    fn grant(role: &str, key: &str) -> Change {
        let perm = Some(Permission { key: key.repeat(300).into(), ..Permission::default() });
        Change::GrantPermission(AuthRoleGrantPermissionRequest { name: role.into(), perm })
    }

    fn add_user(name: &str) -> Change {
        Change::AddUser(AuthUserAddRequest { name: name.into(), ..Default::default() })
    }

    fn store_of(changes: impl IntoIterator<Item = Change>) -> AuthStore {
        let mut store = AuthStore::default();
        changes.into_iter().for_each(|change| _ = store.apply(change).expect("a valid change"));
        store
    }

    /// Updates `copy` from pages of `source`. `before_page` gets the number of each page. Returns how many there were.
    fn follow(
        copy: &mut AuthStore,
        source: &mut AuthStore,
        bytes_max: usize,
        mut before_page: impl FnMut(&mut AuthStore, usize),
    ) -> usize {
        let mut reader = PageReader::new(1, Some(copy.version()).filter(|version| *version > 0));
        for number in 0..1_000 {
            before_page(source, number);
            let page = source.page(&reader.request(), bytes_max);
            let values = page.rows.iter().filter_map(|row| row.value.as_ref());
            assert!(values.map(Bytes::len).sum::<usize>() <= bytes_max);
            let Some(all) = reader.on_page(page) else { continue };
            if all.whole {
                *copy = AuthStore::default();
            }
            for row in all.rows {
                let name = AuthRowKey::from_key(&row.name).expect("the name of a row");
                copy.apply_row(&name, row.value.as_deref()).expect("a whole value");
            }
            assert_eq!((copy.rows(), all.version), (source.rows(), source.version()));
            return number + 1;
        }
        panic!("the pages do not end");
    }

    #[test]
    fn pages_add_up_to_one_version_whenever_the_rows_change() {
        let initial = || [add_role("b"), grant("b", "m"), add_role("c"), grant("c", "m"), add_user("u"), add_user("v")];
        let pages = follow(&mut AuthStore::default(), &mut store_of(initial()), 100, |_, _| {});
        assert!(pages >= 7, "each role takes several pages, but all took {pages}");
        let delete = Change::DeleteRole(AuthRoleDeleteRequest { role: "b".into() });
        for change in [grant("b", "a"), grant("c", "z"), delete, add_role("a"), add_user("t")] {
            for at in 0..pages {
                follow(&mut AuthStore::default(), &mut store_of(initial()), 100, |source, number| {
                    if number == at {
                        source.apply(change.clone()).expect("a valid change");
                    }
                });
            }
        }
    }

    #[test]
    fn changes_are_paged_too_and_forgotten_ones_are_replaced_by_all_rows() {
        let (mut copy, mut source) = (AuthStore::default(), store_of([add_role("a"), add_role("b"), grant("b", "m")]));
        follow(&mut copy, &mut source, 100, |_, _| {});
        source.apply(grant("a", "m")).expect("a valid change");
        assert_eq!(follow(&mut copy, &mut source, 100, |_, _| {}), 4, "role b is not read again");
        source.apply(Change::DeleteRole(AuthRoleDeleteRequest { role: "b".into() })).expect("a valid change");
        (0..2 * PAGE_ROWS).for_each(|number| _ = source.apply(add_user(&number.to_string())).expect("a new user"));
        assert_eq!(follow(&mut copy, &mut source, PAGE_BYTES, |_, _| {}), 1 + 3, "one refusal, and three pages");
    }
}
