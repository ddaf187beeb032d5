//! The waiting events of one transaction, sorted by sub-revision, whichever region sends first.
//!
//! A large transaction arrives in thousands of messages, alternately from several regions. So the events are stored in chunks, and
//! inserting one in the middle moves only a few others.

use std::ops::RangeInclusive;

use braid_proto::etcd::mvccpb::Event;

/// Maximum number of events in a chunk.
const CHUNK_MAX: usize = 256;

/// See the module documentation.
#[derive(Debug, Default)]
pub struct Waiting {
    /// In order. No chunk is empty.
    chunks: Vec<Vec<WaitingEvent>>,
}

/// An event and its sub-revision.
#[derive(Debug)]
struct WaitingEvent {
    sub: u32,
    event: Event,
}

impl WaitingEvent {
    /// Identifies the event if it is received again.
    fn name(&self) -> (u32, &[u8]) {
        (self.sub, key(&self.event))
    }
}

impl Waiting {
    /// Adds the event of `key` at the sub-revision `sub`. Returns false if it is already there.
    pub fn add(&mut self, sub: u32, key: &[u8], event: impl FnOnce() -> Event) -> bool {
        let behind = self.chunks.partition_point(|chunk| chunk[0].name() <= (sub, key));
        let index = behind.saturating_sub(1);
        let Some(chunk) = self.chunks.get_mut(index) else {
            self.chunks.push(vec![WaitingEvent { sub, event: event() }]);
            return true;
        };
        let Err(at) = chunk.binary_search_by(|waiting| waiting.name().cmp(&(sub, key))) else { return false };
        chunk.insert(at, WaitingEvent { sub, event: event() });
        if chunk.len() > CHUNK_MAX {
            // Most events arrive in order, so the chunk stays full.
            let rest = chunk.split_off(if at == CHUNK_MAX { CHUNK_MAX } else { CHUNK_MAX / 2 });
            self.chunks.insert(index + 1, rest);
        }
        true
    }

    /// The number of events.
    pub fn len(&self) -> usize {
        self.chunks.iter().map(Vec::len).sum()
    }

    pub fn events(&self) -> impl Iterator<Item = &Event> {
        self.chunks.iter().flatten().map(|waiting| &waiting.event)
    }

    /// The events with these sub-revisions.
    pub fn at(&mut self, subs: &RangeInclusive<u32>) -> impl Iterator<Item = &mut Event> {
        let (first, last) = (*subs.start(), *subs.end());
        let from = self.chunks.partition_point(|chunk| chunk.last().is_some_and(|waiting| waiting.sub < first));
        let waiting = self.chunks[from..].iter_mut().flatten().skip_while(move |waiting| waiting.sub < first);
        waiting.take_while(move |waiting| waiting.sub <= last).map(|waiting| &mut waiting.event)
    }

    /// Removes all events.
    pub fn into_events(self) -> impl Iterator<Item = Event> {
        self.chunks.into_iter().flatten().map(|waiting| waiting.event)
    }
}

pub fn key(event: &Event) -> &[u8] {
    event.kv.as_ref().map_or(&[][..], |kv| &kv.key[..])
}

#[cfg(test)]
mod tests {
    use braid_proto::etcd::mvccpb::KeyValue;

    use super::*;

    #[test]
    fn regions_that_tell_by_turns_move_few_events() {
        let mut waiting = Waiting::default();
        let mut add = |sub: u32| {
            let key = sub.to_string();
            let kv = KeyValue { key: key.clone().into(), ..KeyValue::default() };
            waiting.add(sub, key.as_bytes(), || Event { kv: Some(kv), ..Event::default() })
        };
        for sub in 0..2_000 {
            assert!(add(4_000 + sub) && add(sub) && add(3_999 - sub));
            assert!(!add(sub) && !add(4_000 + sub), "told again");
        }
        assert!(waiting.chunks.iter().all(|chunk| (1..=CHUNK_MAX).contains(&chunk.len())));
        assert_eq!(waiting.len(), 6_000);
        let some: Vec<_> = waiting.at(&(1_000..=1_999)).map(|event| key(event).to_vec()).collect();
        assert_eq!(some, (1_000..2_000).map(|sub: u32| sub.to_string().into_bytes()).collect::<Vec<_>>());
        assert!(waiting.events().map(key).eq((0..6_000).map(|sub: u32| sub.to_string().into_bytes())));
        assert_eq!(waiting.into_events().count(), 6_000);
    }
}
