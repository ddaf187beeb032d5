//! What the source has contained, at every revision. Each recovery and rollback begins another history.

use std::ops::RangeInclusive;
use std::time::Duration;

use braid_proto::etcd::mvccpb::Event;
use braid_proto::etcd::mvccpb::event::EventType;

use super::state::{Keys, Metadata, Snapshot};

/// All histories, the current one last.
#[derive(Default)]
pub struct Histories(pub Vec<History>);

pub struct History {
    /// The keys before the first write of this history.
    base: Snapshot,
    events: Vec<Event>,
    pub metadata: Vec<MetadataVersion>,
    /// If a later history lacks writes of this one: those after this revision.
    pub lost_after: Option<i64>,
}

/// Leases, users and quotas between two changes.
pub struct MetadataVersion {
    pub metadata: Metadata,
    /// When the change that led here began.
    pub begun: Duration,
    /// The source's revision after that change.
    pub revision: i64,
    /// A token that this change has revoked.
    pub revoked: Option<String>,
}

impl Histories {
    pub fn begin(&mut self, base: Snapshot, metadata: Metadata) {
        let first = MetadataVersion { metadata, begun: Duration::ZERO, revision: base.revision, revoked: None };
        self.0.push(History { base, events: Vec::new(), metadata: vec![first], lost_after: None });
    }

    pub fn current(&mut self) -> &mut History {
        self.0.last_mut().expect("the source has a history")
    }

    /// The position of the current history.
    pub fn position(&self) -> usize {
        self.0.len() - 1
    }
}

impl History {
    /// The revision up to which it is known.
    pub fn end(&self) -> i64 {
        self.events.last().map_or(self.base.revision, revision_of)
    }

    /// Adds those of `events` that are new. They must begin no later than right after its end.
    pub fn extend(&mut self, events: Vec<Event>) {
        let end = self.end();
        self.events.extend(events.into_iter().filter(|event| revision_of(event) > end));
    }

    pub fn covers(&self, revision: i64) -> bool {
        (self.base.revision..=self.end()).contains(&revision)
    }

    pub fn begins_with(&self, keys: &Keys) -> bool {
        self.base.keys == *keys
    }

    pub fn keys_at(&self, revision: i64) -> Keys {
        let mut keys = self.base.keys.clone();
        apply(&mut keys, self.events.iter().take_while(|event| revision_of(event) <= revision));
        keys
    }

    /// The versions of the metadata that a backup may have read which ends at `revision`, and was completed at that time.
    pub fn metadata_between(&self, revision: i64, completed: Duration) -> RangeInclusive<usize> {
        let first = self.metadata.iter().rposition(|version| version.revision < revision).unwrap_or(0);
        first..=self.metadata.iter().rposition(|version| version.begun <= completed).unwrap_or(0)
    }
}

pub fn revision_of(event: &Event) -> i64 {
    event.kv.as_ref().map_or(0, |kv| kv.mod_revision)
}

pub fn apply<'e>(keys: &mut Keys, events: impl IntoIterator<Item = &'e Event>) {
    for event in events {
        let kv = event.kv.clone().unwrap_or_default();
        match event.r#type() {
            EventType::Put => keys.insert(kv.key.clone(), kv),
            EventType::Delete => keys.remove(&kv.key),
        };
    }
}
