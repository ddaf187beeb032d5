//! The ranges that a user may read and write, merged, so that one binary search tells whether they cover a range.

use braid_proto::etcd::authpb::Permission;
use braid_proto::etcd::authpb::permission::Type;
use braid_proto::key::{KeyRange, TAG_USER};

use crate::required_permissions::Access;

/// The combined rights of all roles of a user.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct RangePermissions {
    read: MergedRanges,
    write: MergedRanges,
}

/// Sorted ranges that do not touch each other.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
struct MergedRanges(Vec<KeyRange>);

impl RangePermissions {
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

    /// The ranges that may be read or written.
    pub fn ranges(&self, access: Access) -> &[KeyRange] {
        if access == Access::Read { &self.read.0 } else { &self.write.0 }
    }

    /// Whether all keys of etcd's `(key, range_end)` may be read or written.
    pub fn cover(&self, access: Access, key: &[u8], range_end: &[u8]) -> bool {
        match access {
            Access::Read => self.read.cover(key, range_end),
            Access::Write => self.write.cover(key, range_end),
        }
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

    /// Compares without building internal keys, because every request comes through here.
    fn cover(&self, key: &[u8], range_end: &[u8]) -> bool {
        let before = self.0.partition_point(|mine| &mine.start[1..] <= key);
        let Some(mine) = before.checked_sub(1).map(|at| &self.0[at]) else { return false };
        match (mine.end.strip_prefix(&[TAG_USER]), range_end) {
            // Up to the very last key.
            (None, _) => true,
            (Some(_), [0]) => false,
            // A single key; or a range without keys, which is treated like its first key. Such a request reveals nothing either way.
            (Some(end), _) if range_end <= key => key < end,
            (Some(end), _) => range_end <= end,
        }
    }
}
