//! The waiting events of one transaction, sorted by sub-revision, whichever region sends first.
//!
//! A large transaction arrives in thousands of messages, alternately from several regions. So the events are stored in chunks, and
//! inserting one in the middle moves only a few others.
//!
//! They are encoded as clients receive them. Decoded, a delete of a short key takes ten times the memory, and keeps the buffer of its whole
//! message alive.

use std::cmp::Ordering;

use braid_proto::etcd::mvccpb::Event;

use crate::watch::batch::{decode, encode, field_len};

/// Maximum number of events in a chunk, and the size from which it gets no more.
const CHUNK_MAX: usize = 256;
const CHUNK_BYTES: usize = 64 << 10;
/// Memory for a revision in addition to its events.
pub const REVISION_BYTES: usize = 128;

#[derive(Debug, Default)]
pub struct PendingTxnEvents {
    /// In order. No chunk is empty.
    chunks: Vec<EventChunk>,
    events: usize,
    bytes: usize,
}

#[derive(Debug, Default)]
struct EventChunk {
    /// The sub-revision of each event.
    subs: Vec<u32>,
    encoded: Vec<u8>,
}

impl EventChunk {
    fn offset(&self, at: usize) -> usize {
        if at == self.subs.len() {
            return self.encoded.len();
        }
        (0..at).fold(0, |offset, _| offset + field_len(&self.encoded[offset..]))
    }

    /// Compares the event at `at` with another, by sub-revision and key. These identify an event that is received again.
    fn compare(&self, at: usize, sub: u32, event: &Event) -> Ordering {
        self.subs[at].cmp(&sub).then_with(|| key(&decode(&mut &self.encoded[self.offset(at)..])).cmp(key(event)))
    }

    fn split_off(&mut self, at: usize) -> Self {
        let rest = Self { encoded: self.encoded.split_off(self.offset(at)), subs: self.subs.split_off(at) };
        self.encoded.shrink_to_fit();
        self.subs.shrink_to_fit();
        rest
    }
}

impl PendingTxnEvents {
    /// Adds `event` at the sub-revision `sub`, with its previous value if `prev_kv`. Returns by how much [`Self::bytes`] has grown, or
    /// `None` if the event is already there.
    pub fn add(&mut self, sub: u32, event: &Event, prev_kv: bool) -> Option<usize> {
        let index = self.chunks.partition_point(|chunk| chunk.compare(0, sub, event).is_le()).saturating_sub(1);
        let before = self.bytes;
        if self.chunks.is_empty() {
            (self.chunks, self.bytes) = (vec![EventChunk::default()], REVISION_BYTES);
        }
        let chunk = &mut self.chunks[index];
        let (mut at, count) = (chunk.subs.partition_point(|other| *other < sub), chunk.subs.len());
        while at < count {
            match chunk.compare(at, sub, event) {
                Ordering::Less => at += 1,
                Ordering::Equal => return None,
                Ordering::Greater => break,
            }
        }
        let (offset, end) = (chunk.offset(at), chunk.encoded.len());
        encode(event, prev_kv, &mut chunk.encoded);
        self.bytes += chunk.encoded.len() - end;
        self.events += 1;
        chunk.encoded[offset..].rotate_left(end - offset);
        chunk.subs.insert(at, sub);
        if count >= CHUNK_MAX || end >= CHUNK_BYTES {
            // Most events arrive in order, so the chunk stays full.
            let rest = chunk.split_off(if at == count { count } else { count.div_ceil(2) });
            self.chunks.insert(index + 1, rest);
        }
        Some(self.bytes - before)
    }

    /// The number of events.
    pub fn len(&self) -> usize {
        self.events
    }

    /// The encoded size of the events, plus [`REVISION_BYTES`].
    pub fn bytes(&self) -> usize {
        self.bytes
    }

    pub fn events(&self) -> impl Iterator<Item = Event> {
        self.chunks.iter().flat_map(|chunk| {
            let mut rest = &chunk.encoded[..];
            chunk.subs.iter().map(move |_| decode(&mut rest))
        })
    }

    /// Moves the encoded events to the end of `encoded`.
    pub fn append_to(mut self, encoded: &mut Vec<u8>) {
        if let ([only], true) = (&mut self.chunks[..], encoded.is_empty()) {
            return std::mem::swap(encoded, &mut only.encoded);
        }
        encoded.reserve(self.bytes - REVISION_BYTES);
        self.chunks.into_iter().for_each(|chunk| encoded.extend(chunk.encoded));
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
        let mut waiting = PendingTxnEvents::default();
        let mut add = |sub: u32| {
            let kv = KeyValue { key: sub.to_string().into(), ..KeyValue::default() };
            waiting.add(sub / 2, &Event { kv: Some(kv), ..Event::default() }, false).is_some()
        };
        for sub in 0..2_000 {
            assert!(add(4_000 + sub) && add(sub) && add(3_999 - sub));
            assert!(!add(sub) && !add(4_000 + sub), "told again");
        }
        assert!(waiting.chunks.iter().all(|chunk| (1..=CHUNK_MAX).contains(&chunk.subs.len())));
        assert_eq!(waiting.len(), 6_000);
        assert!(
            waiting
                .events()
                .map(|event| key(&event).to_vec())
                .eq((0..6_000).map(|sub: u32| sub.to_string().into_bytes()))
        );
        let (bytes, mut encoded) = (waiting.bytes(), Vec::new());
        waiting.append_to(&mut encoded);
        assert_eq!(bytes, REVISION_BYTES + encoded.len());
    }
}
