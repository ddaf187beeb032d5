//! Which addresses of stores a process lacks.
//!
//! The version of the list is a hash of its ids and addresses, so a new leader arrives at the same one and sends nothing. Processes never
//! forget an address, so nothing is sent about stores that have left.

use std::collections::{BTreeMap, BTreeSet, VecDeque};
use std::hash::{BuildHasher as _, BuildHasherDefault, DefaultHasher};

use braid_proto::id::StoreId;

/// Earlier versions that are remembered. A process with an older one gets the whole list.
const VERSIONS_MAX: usize = 256;

/// The list, and its recent changes.
#[derive(Debug, Default)]
pub struct VersionedAddresses {
    current: BTreeMap<StoreId, String>,
    /// Each version with the stores that it has added or moved, the newest first.
    versions: VecDeque<(u64, Vec<StoreId>)>,
}

impl VersionedAddresses {
    /// Sets the list, which is ordered by id.
    pub fn set(&mut self, stores: &[(StoreId, &str)]) {
        let version = BuildHasherDefault::<DefaultHasher>::default().hash_one(stores).max(1);
        if version == self.version() {
            return;
        }
        let new = stores.iter().filter(|(id, address)| self.current.get(id).map(String::as_str) != Some(*address));
        let new: Vec<StoreId> = new.map(|(id, _)| *id).collect();
        self.versions.push_front((version, new));
        self.versions.truncate(VERSIONS_MAX);
        self.current = stores.iter().map(|(id, address)| (*id, (*address).to_owned())).collect();
    }

    /// The version of the list; 0 until it is set.
    pub fn version(&self) -> u64 {
        self.versions.front().map_or(0, |(version, _)| *version)
    }

    /// The stores that a process with this version has to be told about.
    pub fn since(&self, known: u64) -> BTreeSet<StoreId> {
        let Some(age) = self.versions.iter().position(|(version, _)| *version == known) else {
            return self.current.keys().copied().collect();
        };
        let changed = self.versions.iter().take(age).flat_map(|(_, ids)| ids).copied();
        changed.filter(|id| self.current.contains_key(id)).collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_new_addresses_are_named_unless_the_version_is_unknown() {
        let (mut addresses, [a, b, c]) = (VersionedAddresses::default(), [1, 2, 3].map(StoreId));
        addresses.set(&[(a, "a:1"), (b, "b:1")]);
        let first = addresses.version();
        assert!(addresses.since(first).is_empty());
        addresses.set(&[(a, "a:1"), (b, "b:2")]);
        let moved = addresses.version();
        addresses.set(&[(a, "a:1"), (b, "b:2"), (c, "c:1")]);
        assert_eq!(addresses.since(first), BTreeSet::from([b, c]));
        assert_eq!(addresses.since(0), BTreeSet::from([a, b, c]));
        addresses.set(&[(a, "a:1"), (b, "b:1")]);
        assert_eq!((addresses.version(), addresses.since(moved)), (first, BTreeSet::from([b])));
    }
}
