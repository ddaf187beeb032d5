//! The permissions of one role. A role is stored and sent as one row, so a change edits that row instead of encoding it again.

use std::sync::{Arc, OnceLock};

use braid_control::pb::StoredRole;
use braid_proto::etcd::authpb::Permission;
use bytes::Bytes;
use prost::{DecodeError, Message as _};

use crate::range_permissions::AccessRanges;

#[derive(Clone, Debug, Default)]
pub(crate) struct RoleEntry {
    /// Its permissions are sorted by key; those of the same key are in order of arrival.
    stored: StoredRole,
    /// The encoding of `stored`, computed on first use, and kept up to date from then on.
    row: OnceLock<Vec<u8>>,
    /// Computed on first use, and shared by the role's users. Reset by each change.
    ranges: OnceLock<Arc<AccessRanges>>,
}

impl PartialEq for RoleEntry {
    fn eq(&self, other: &Self) -> bool {
        self.stored == other.stored
    }
}

impl RoleEntry {
    /// The permissions share one copy of `row`.
    pub fn decode(row: &[u8]) -> Result<Self, DecodeError> {
        Ok(Self { stored: StoredRole::decode(Bytes::copy_from_slice(row))?, ..Self::default() })
    }

    pub fn permissions(&self) -> &[Permission] {
        &self.stored.permissions
    }

    pub fn row(&self) -> &[u8] {
        self.row.get_or_init(|| self.stored.encode_to_vec())
    }

    pub fn ranges(&self) -> Arc<AccessRanges> {
        Arc::clone(self.ranges.get_or_init(|| Arc::new(AccessRanges::of(self.permissions().iter()))))
    }

    /// Adds a permission, or replaces the one for the same keys.
    pub fn grant(&mut self, new: Permission) {
        match self.find(&new.key, &new.range_end) {
            Ok(at) => self.splice(at, 1, Some(new)),
            Err(at) => self.splice(at, 0, Some(new)),
        }
    }

    /// Returns false if there is no permission for these keys.
    pub fn revoke(&mut self, key: &[u8], range_end: &[u8]) -> bool {
        let Ok(at) = self.find(key, range_end) else { return false };
        self.splice(at, 1, None);
        true
    }

    /// Whether there is a permission for exactly these keys.
    pub fn has(&self, key: &[u8], range_end: &[u8]) -> bool {
        self.find(key, range_end).is_ok()
    }

    /// The position of the permission for these keys, or else the one at which it belongs.
    fn find(&self, key: &[u8], range_end: &[u8]) -> Result<usize, usize> {
        let all = self.permissions();
        let end = all.partition_point(|known| known.key[..] <= *key);
        let mut of_key = (0..end).rev().take_while(|at| all[*at].key[..] == *key);
        of_key.find(|at| all[*at].range_end[..] == *range_end).ok_or(end)
    }

    /// Replaces `count` permissions from the position `at` on.
    fn splice(&mut self, at: usize, count: usize, new: Option<Permission>) {
        let new = StoredRole { permissions: new.into_iter().collect() };
        if let Some(row) = self.row.get_mut() {
            let old = &self.stored.permissions[at..];
            let (start, length) = (row.len() - row_bytes(old), row_bytes(&old[..count]));
            row.splice(start..start + length, new.encode_to_vec());
        }
        self.stored.permissions.splice(at..at + count, new.permissions);
        self.ranges = OnceLock::new();
    }
}

/// How much of a row these permissions take: each has a tag of one byte, and its length before it.
fn row_bytes(permissions: &[Permission]) -> usize {
    let lengths = permissions.iter().map(Permission::encoded_len);
    lengths.map(|length| 1 + prost::length_delimiter_len(length) + length).sum()
}

#[cfg(test)]
mod tests {
    use braid_scripts::rng::TestRng;

    use super::*;

    #[test]
    fn an_edited_row_equals_a_newly_encoded_one() {
        for seed in 1..=20 {
            let (mut random, mut role) = (TestRng::new(seed), RoleEntry::default());
            assert!(role.row().is_empty());
            for _ in 0..200 {
                // Some need two bytes for their length.
                let key = Bytes::from(vec![b'k'; 1 + 40 * random.roll(6)]);
                let range_end = Bytes::from(vec![b'z'; random.roll(3)]);
                let is_it = |known: &&Permission| (&known.key, &known.range_end) == (&key, &range_end);
                let (existed, grants) = (role.permissions().iter().any(|known| is_it(&known)), random.roll(3) > 0);
                if grants {
                    let perm_type = random.roll(3) as i32;
                    role.grant(Permission { perm_type, key: key.clone(), range_end: range_end.clone() });
                } else {
                    assert_eq!(role.revoke(&key, &range_end), existed);
                }
                assert_eq!(role.permissions().iter().filter(is_it).count(), usize::from(grants));
                assert!(role.permissions().is_sorted_by_key(|known| known.key.clone()));
                assert_eq!(role.row.get(), Some(&role.stored.encode_to_vec()), "seed {seed}");
            }
            assert_eq!(RoleEntry::decode(role.row()).expect("a row"), role);
        }
    }
}
