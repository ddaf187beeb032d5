//! Events of several revisions that are sent together, encoded once for all receivers.
//!
//! A thousand clients that watch the same range receive the same bytes: they share an [`EventBatch`], whose events are encoded as fields of
//! a `WatchResponse`. A view that leaves something out is derived when its first client needs it. A part of a batch, one revision or
//! several, is a reference to the same bytes.

use std::ops::Range;
use std::sync::OnceLock;

use braid_common::budget::MemoryBudget;
use braid_proto::etcd::mvccpb::Event;
use braid_proto::etcd::mvccpb::event::EventType;
use bytes::{Buf, Bytes};
use prost::{Message as _, encoding};

/// Field number of `WatchResponse.events`.
const EVENTS: u32 = 11;

/// Which events a watch receives, and whether they include previous values.
#[derive(Clone, Copy, Debug, Default, PartialEq, Eq)]
pub struct EventFilter {
    /// Filter NOPUT.
    pub no_put: bool,
    /// Filter NODELETE.
    pub no_delete: bool,
    /// Whether events include the previous value.
    pub prev_kv: bool,
}

impl EventFilter {
    fn shows(self, event: &Event) -> bool {
        let deletion = event.r#type == EventType::Delete as i32;
        !(if deletion { self.no_delete } else { self.no_put })
    }

    fn index(self) -> usize {
        usize::from(self.no_put) | usize::from(self.no_delete) << 1 | usize::from(self.prev_kv) << 2
    }
}

/// All events in a range at one revision.
#[cfg(test)]
#[derive(Clone, Debug, PartialEq)]
pub struct RevisionEvents {
    pub revision: i64,
    /// At least one, in order of sub-revision.
    pub events: Vec<Event>,
}

#[derive(Debug, Default)]
pub struct EventBatch {
    /// In order. The events of one revision are a *moment*.
    revisions: Vec<i64>,
    all: FilteredBatch,
    /// Whether `all` includes previous values.
    prev_kv: bool,
    views: [OnceLock<FilteredBatch>; 8],
}

/// A batch, encoded for one view.
#[derive(Clone, Debug, Default)]
struct FilteredBatch {
    bytes: Bytes,
    /// The end of each moment, as a position in the bytes and as a number of events.
    ends: Vec<(usize, usize)>,
}

impl EventBatch {
    /// A batch of `encoded` events. `ends` has the end of each of the `revisions`, in bytes and in events.
    pub fn from_encoded(revisions: Vec<i64>, encoded: Vec<u8>, ends: Vec<(usize, usize)>, prev_kv: bool) -> Self {
        Self {
            revisions,
            all: FilteredBatch { bytes: encoded.into_boxed_slice().into(), ends },
            prev_kv,
            views: Default::default(),
        }
    }

    /// Drops the prepared views, and with them their charges.
    pub fn without_views(self) -> Self {
        Self { views: Default::default(), ..self }
    }

    /// The number of revisions.
    pub fn len(&self) -> usize {
        self.revisions.len()
    }

    pub fn is_empty(&self) -> bool {
        self.revisions.is_empty()
    }

    pub fn revision(&self, index: usize) -> i64 {
        self.revisions[index]
    }

    /// The last revision; 0 if there is none.
    pub fn last(&self) -> i64 {
        self.revisions.last().copied().unwrap_or(0)
    }

    /// The index of the first moment at or above `revision`.
    pub fn position(&self, revision: i64) -> usize {
        self.revisions.partition_point(|other| *other < revision)
    }

    pub fn encoded(&self, view: EventFilter, moments: Range<usize>) -> EncodedWatchEvents {
        let shown = self.shown(view);
        let ((from, before), (to, all)) = (shown.start(moments.start), shown.start(moments.end));
        EncodedWatchEvents { bytes: shown.bytes.slice(from..to), events: all - before }
    }

    /// The number of moments from `from` on that fit into `bytes_max` in `view`; at least one.
    pub fn fitting(&self, view: EventFilter, from: usize, bytes_max: usize) -> usize {
        let shown = self.shown(view);
        let limit = shown.start(from).0.saturating_add(bytes_max);
        shown.ends[from..].partition_point(|(end, _)| *end <= limit).max(1)
    }

    /// Encodes the events for `view`, unless they are encoded already. The encoded events are charged to `budget` until no response refers
    /// to them.
    pub fn prepare(&self, view: EventFilter, budget: &MemoryBudget) {
        self.views[view.index()].get_or_init(|| {
            let FilteredBatch { bytes, ends } = self.show(view);
            FilteredBatch { bytes: budget.count(bytes), ends }
        });
    }

    fn shown(&self, view: EventFilter) -> &FilteredBatch {
        self.views[view.index()].get_or_init(|| self.show(view))
    }

    fn show(&self, view: EventFilter) -> FilteredBatch {
        if !view.no_put && !view.no_delete && (view.prev_kv || !self.prev_kv) {
            return self.all.clone();
        }
        let (mut rest, mut bytes, mut count) = (self.all.bytes.clone(), Vec::new(), 0);
        let mut ends = Vec::with_capacity(self.len());
        for (index, (_, end)) in self.all.ends.iter().enumerate() {
            for event in (self.all.start(index).1..*end).map(|_| decode(&mut rest)).filter(|event| view.shows(event)) {
                encode(&event, view.prev_kv, &mut bytes);
                count += 1;
            }
            ends.push((bytes.len(), count));
        }
        FilteredBatch { bytes: bytes.into_boxed_slice().into(), ends }
    }
}

impl FilteredBatch {
    fn start(&self, index: usize) -> (usize, usize) {
        index.checked_sub(1).map_or((0, 0), |before| self.ends[before])
    }
}

/// Appends `event` as a field, with its previous value if `prev_kv`.
pub(super) fn encode(event: &Event, prev_kv: bool, fields: &mut Vec<u8>) {
    if !prev_kv && event.prev_kv.is_some() {
        return encode(&Event { r#type: event.r#type, kv: event.kv.clone(), prev_kv: None }, false, fields);
    }
    fields.reserve(encoding::message::encoded_len(EVENTS, event));
    encoding::message::encode(EVENTS, event, fields);
}

/// Removes the first event from `fields`.
pub(super) fn decode(fields: &mut impl Buf) -> Event {
    fields.advance(encoding::key_len(EVENTS));
    Event::decode_length_delimited(fields).expect("fields that this module has written")
}

/// Encoded events, each as a field of a `WatchResponse`.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct EncodedWatchEvents {
    /// The events, each encoded as a field of a `WatchResponse`.
    pub bytes: Bytes,
    pub events: usize,
}

impl EncodedWatchEvents {
    pub fn pop(&mut self) -> Option<Event> {
        self.events = self.events.checked_sub(1)?;
        Some(decode(&mut self.bytes))
    }

    /// Removes the first events: as many as fit into `bytes_max`, and at least one.
    pub fn split_first(&mut self, bytes_max: usize) -> EncodedWatchEvents {
        let (mut end, mut events) = (0, 0);
        while events < self.events {
            let next = end + field_len(&self.bytes[end..]);
            if events > 0 && next > bytes_max {
                break;
            }
            (end, events) = (next, events + 1);
        }
        self.events -= events;
        EncodedWatchEvents { bytes: self.bytes.split_to(end), events }
    }
}

pub(super) fn count_events(mut fields: &[u8]) -> usize {
    let mut count = 0;
    while !fields.is_empty() {
        fields = &fields[field_len(fields)..];
        count += 1;
    }
    count
}

pub(super) fn field_len(fields: &[u8]) -> usize {
    let mut rest = fields;
    let read = encoding::decode_varint(&mut rest).and_then(|_| encoding::decode_varint(&mut rest));
    let body = read.expect("fields that this module has written");
    fields.len() - rest.len() + body as usize
}

#[cfg(test)]
mod tests {
    use super::*;
    use braid_proto::etcd::etcdserverpb::WatchResponse;
    use braid_proto::etcd::mvccpb::KeyValue;

    impl EventBatch {
        /// A batch of these moments, which are in revision order.
        pub fn new(moments: Vec<RevisionEvents>) -> Self {
            let (mut revisions, mut encoded, mut ends, mut count) = (Vec::new(), Vec::new(), Vec::new(), 0);
            for RevisionEvents { revision, events } in moments {
                events.iter().for_each(|event| encode(event, true, &mut encoded));
                count += events.len();
                revisions.push(revision);
                ends.push((encoded.len(), count));
            }
            Self::from_encoded(revisions, encoded, ends, true)
        }

        /// Its moments, decoded.
        pub fn moments(&self) -> Vec<RevisionEvents> {
            let events =
                |at| decoded(&self.encoded(EventFilter { prev_kv: true, ..EventFilter::default() }, at..at + 1));
            (0..self.len()).map(|at| RevisionEvents { revision: self.revision(at), events: events(at) }).collect()
        }
    }

    fn events() -> Vec<Event> {
        let kv = |key: &'static str| Some(KeyValue { key: key.into(), mod_revision: 7, ..Default::default() });
        let put = Event { r#type: EventType::Put as i32, kv: kv("a"), prev_kv: kv("a") };
        let delete = Event { r#type: EventType::Delete as i32, kv: kv("bb"), prev_kv: None };
        vec![put, delete]
    }

    fn batch() -> EventBatch {
        EventBatch::new(vec![
            RevisionEvents { revision: 7, events: events() },
            RevisionEvents { revision: 9, events: events() },
        ])
    }

    fn decoded(encoded: &EncodedWatchEvents) -> Vec<Event> {
        let events = WatchResponse::decode(encoded.bytes.clone()).expect("a response").events;
        assert_eq!(events.len(), encoded.events);
        events
    }

    #[test]
    fn a_view_shows_what_its_filters_leave() {
        let (batch, events) = (batch(), events());
        let all = EventFilter { prev_kv: true, ..Default::default() };
        assert_eq!(decoded(&batch.encoded(all, 0..1)), events);
        assert_eq!(decoded(&batch.encoded(all, 0..2)), [events.clone(), events.clone()].concat());
        let bare = decoded(&batch.encoded(EventFilter::default(), 1..2));
        assert_eq!(bare[0].kv, events[0].kv);
        assert_eq!(bare[0].prev_kv, None);
        assert_eq!(bare[1], events[1]);
        assert_eq!(decoded(&batch.encoded(EventFilter { no_put: true, ..all }, 0..1)), events[1..]);
        assert_eq!(decoded(&batch.encoded(EventFilter { no_delete: true, ..all }, 1..2)), events[..1]);
        let nothing = EventFilter { no_put: true, no_delete: true, ..all };
        assert_eq!(batch.encoded(nothing, 0..2), EncodedWatchEvents::default());
    }

    #[test]
    fn events_are_encoded_once_for_all_who_hear_them() {
        let batch = batch();
        let first = batch.encoded(EventFilter::default(), 0..1);
        let second = batch.encoded(EventFilter::default(), 1..2);
        let both = batch.encoded(EventFilter::default(), 0..2);
        assert_eq!(first.bytes.as_ptr(), both.bytes.as_ptr());
        assert_eq!(second.bytes.as_ptr(), both.bytes[first.bytes.len()..].as_ptr());
    }

    #[test]
    fn a_run_ends_where_the_next_moment_does_not_fit() {
        let batch = batch();
        let one = batch.encoded(EventFilter::default(), 0..1).bytes.len();
        let fitting = |from, bytes| batch.fitting(EventFilter::default(), from, bytes);
        assert_eq!([fitting(0, 0), fitting(0, one), fitting(0, 2 * one - 1)], [1, 1, 1]);
        assert_eq!([fitting(0, 2 * one), fitting(0, usize::MAX), fitting(1, usize::MAX)], [2, 2, 1]);
    }

    #[test]
    fn moments_are_found_by_their_revision() {
        let batch = batch();
        assert_eq!([7, 8, 9, 10].map(|revision| batch.position(revision)), [0, 1, 1, 2]);
        assert_eq!((batch.last(), EventBatch::default().last()), (9, 0));
    }

    #[test]
    fn events_are_cut_between_each_other_only() {
        let batch = batch();
        let whole = batch.encoded(EventFilter::default(), 0..1);
        let mut rest = whole.clone();
        let first = rest.split_first(1);
        assert_eq!((first.events, rest.events), (1, 1));
        assert_eq!([&first.bytes[..], &rest.bytes[..]].concat(), whole.bytes);
        assert_eq!(decoded(&first).len(), 1);
        let mut all = whole.clone();
        assert_eq!(all.split_first(whole.bytes.len()), whole);
        assert_eq!(all, EncodedWatchEvents::default());
    }
}
