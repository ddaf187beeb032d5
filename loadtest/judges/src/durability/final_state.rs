//! The keys of a layout after the load and all faults.

use std::collections::BTreeMap;

use braid_proto::etcd::mvccpb::KeyValue;

use super::{KeyLayout, ObservedKey};

/// The keys of a layout at one revision.
#[derive(Debug, Clone, Default)]
pub struct FinalState {
    pub revision: i64,
    /// Keys that are there.
    pub keys: BTreeMap<u32, ObservedKey>,
    /// Keys under the layout's prefixes that do not belong to it, and answers that contradict each other.
    pub strangers: Vec<String>,
}

impl FinalState {
    /// Adds a key as it was read.
    pub fn add(&mut self, layout: &KeyLayout, kv: &KeyValue) {
        let Some(key) = layout.key_number(&kv.key) else {
            self.strangers.push(format!("{} exists, but was never written", kv.key.escape_ascii()));
            return;
        };
        if self.keys.insert(key, found(layout, key, kv)).is_some() {
            self.strangers.push(format!("key {key} came twice"));
        }
    }
}

/// What a key-value pair says about its key.
pub fn found(layout: &KeyLayout, key: u32, kv: &KeyValue) -> ObservedKey {
    let number = layout.write_number(key, &kv.value);
    ObservedKey { number, mod_revision: kv.mod_revision, version: kv.version }
}
