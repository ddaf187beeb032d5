//! The ranges that a user may read and write, merged, so that a binary search tells whether they cover a range.
//!
//! A large role is merged once, for all of its users. A check then searches each large role of the user, and one list for all small ones.

use std::sync::Arc;

use braid_proto::etcd::authpb::Permission;
use braid_proto::etcd::authpb::permission::Type;
use braid_proto::key::{KeyRange, TAG_USER};
use smallvec::SmallVec;

use crate::required_permissions::Access;
use crate::role::RoleEntry;

/// The users of a role with more permissions than this share its ranges.
const COPIED_PERMISSIONS_MAX: usize = 16;

/// The combined rights of all roles of a user.
#[derive(Clone, Debug, Default)]
pub(crate) struct RangePermissions(SmallVec<[Arc<AccessRanges>; 1]>);

/// The rights that some permissions give.
#[derive(Debug)]
pub(crate) struct AccessRanges {
    read: MergedRanges,
    write: MergedRanges,
}

/// Sorted ranges that do not touch each other.
#[derive(Debug)]
struct MergedRanges(Vec<KeyRange>);

impl RangePermissions {
    pub fn of<'a>(roles: impl Iterator<Item = &'a RoleEntry>) -> Self {
        let (large, small): (Vec<&RoleEntry>, Vec<&RoleEntry>) =
            roles.partition(|role| role.permissions().len() > COPIED_PERMISSIONS_MAX);
        let copied = small.iter().flat_map(|role| role.permissions());
        let own = (!small.is_empty()).then(|| Arc::new(AccessRanges::of(copied)));
        Self(large.into_iter().map(RoleEntry::ranges).chain(own).collect())
    }

    /// The ranges that may be read or written: sorted, and not touching each other.
    pub fn ranges(&self, access: Access) -> Vec<KeyRange> {
        MergedRanges::of(self.0.iter().flat_map(|part| &part.with(access).0).cloned().collect()).0
    }

    /// Whether all keys of etcd's `(key, range_end)` may be read or written. A range without keys is treated like its first key: such a
    /// request reveals nothing either way. Builds no internal keys, because every request comes through here.
    pub fn cover(&self, access: Access, key: &[u8], range_end: &[u8]) -> bool {
        let mut from = key;
        while let Some(end) = self.0.iter().filter_map(|part| part.with(access).end_at(from)).max() {
            match end.strip_prefix(&[TAG_USER]) {
                // Another role may continue where this range ends.
                Some(end) if range_end == [0] || range_end > end => from = end,
                _ => return true,
            }
        }
        false
    }
}

impl AccessRanges {
    pub fn of<'a>(permissions: impl Iterator<Item = &'a Permission> + Clone) -> Self {
        let ranges = |access: Access| {
            let gives = move |permission: &&Permission| match permission.perm_type() {
                Type::Readwrite => true,
                Type::Read => access == Access::Read,
                Type::Write => access == Access::Write,
            };
            MergedRanges::of(permissions.clone().filter(gives).map(range).collect())
        };
        Self { read: ranges(Access::Read), write: ranges(Access::Write) }
    }

    fn with(&self, access: Access) -> &MergedRanges {
        if access == Access::Read { &self.read } else { &self.write }
    }
}

fn range(permission: &Permission) -> KeyRange {
    KeyRange::user(&permission.key, &permission.range_end)
}

impl MergedRanges {
    fn of(mut ranges: Vec<KeyRange>) -> Self {
        ranges.retain(|range| !range.is_empty());
        ranges.sort_unstable_by(|a, b| a.start.cmp(&b.start));
        let mut merged: Vec<KeyRange> = Vec::with_capacity(ranges.len());
        for range in ranges {
            match merged.last_mut().filter(|last| range.start <= last.end) {
                // Ranges of user keys always have an end.
                Some(last) => last.end = range.end.max(std::mem::take(&mut last.end)),
                None => merged.push(range),
            }
        }
        Self(merged)
    }

    /// The end, as an internal key, of the range that contains etcd's `key`. An end without the tag of user keys is after all of them.
    fn end_at(&self, key: &[u8]) -> Option<&[u8]> {
        let before = self.0.partition_point(|mine| &mine.start[1..] <= key);
        let end = &self.0[..before].last()?.end[..];
        end.strip_prefix(&[TAG_USER]).is_none_or(|end| key < end).then_some(end)
    }
}

#[cfg(test)]
mod tests {
    use braid_scripts::rng::TestRng;

    use super::*;

    fn role_of(ranges: impl Iterator<Item = (u8, u8)>) -> RoleEntry {
        let mut role = RoleEntry::default();
        for (key, range_end) in ranges {
            role.grant(Permission {
                perm_type: Type::Read.into(),
                key: vec![key].into(),
                range_end: vec![range_end].into(),
            });
        }
        role
    }

    #[test]
    fn users_share_the_ranges_of_a_large_role() {
        let (large, small) = (role_of((1..100).map(|key| (2 * key, 2 * key + 1))), role_of([(3, 4)].into_iter()));
        let [one, other] = [vec![&large], vec![&small, &large]].map(|roles| RangePermissions::of(roles.into_iter()));
        assert!(Arc::ptr_eq(&one.0[0], &other.0[0]));
        assert_eq!([&one, &other].map(|user| user.cover(Access::Read, &[2], &[5])), [false, true]);
    }

    #[test]
    fn a_range_is_covered_if_each_of_its_keys_is_in_one_of_the_roles() {
        for seed in 1..=30 {
            let mut random = TestRng::new(seed);
            let roles = [30, 30, 3].map(|count| {
                role_of((0..count).map(|_| {
                    let key = 1 + random.roll(60) as u8;
                    // An end of 0 stands for all keys from there on.
                    (key, if key == 60 { 0 } else { key + 1 + random.roll(2) as u8 })
                }))
            });
            let rights = RangePermissions::of(roles.iter());
            let merged = AccessRanges::of(roles.iter().flat_map(RoleEntry::permissions)).read.0;
            assert_eq!(rights.ranges(Access::Read), merged);
            for (key, range_end) in (1..64_u8).flat_map(|key| (key + 1..65).chain([0]).map(move |end| ([key], [end]))) {
                let expected = merged.iter().any(|range| range.contains_range(&KeyRange::user(&key, &range_end)));
                assert_eq!(
                    rights.cover(Access::Read, &key, &range_end),
                    expected,
                    "seed {seed}: {key:?} to {range_end:?}"
                );
                assert!(!rights.cover(Access::Write, &key, &range_end));
            }
        }
    }
}
