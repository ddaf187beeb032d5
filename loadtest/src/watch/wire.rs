//! Reads watch responses as cheaply as possible: the bytes stay where they arrived, and only the fields that a measurement needs are read.
//!
//! A load generator shares the machine with the servers that it measures. If it decoded whole messages for a million events per second,
//! that would cost more than the events cost the server. So it creates no list of events, no keys and no values. Fields may come in any
//! order, and unknown ones are skipped, as the format requires.

use braid_proto::etcd::etcdserverpb::WatchRequest;
use bytes::{Buf, Bytes};
use prost::Message;
use tonic::Status;
use tonic::codec::{Codec, DecodeBuf, Decoder, EncodeBuf, Encoder};

/// One response on a watch stream, not decoded.
#[derive(Debug, Clone)]
pub struct WatchMessage(Bytes);

/// The content of a response, except for its events.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct WatchResponseHead {
    pub watch_id: i64,
    /// The revision in its header.
    pub revision: i64,
    /// The watch was created.
    pub created: bool,
    /// The watch has ended.
    pub canceled: bool,
    /// The number of its events.
    pub events: usize,
}

/// One event.
#[derive(Debug, Clone, Copy, Default, PartialEq, Eq)]
pub struct RawWatchEvent<'a> {
    /// Revision at which it happened.
    pub revision: i64,
    /// The value that was put; empty for a delete.
    pub value: &'a [u8],
    pub key: &'a [u8],
    /// The key's version after a put; 0 for a delete.
    pub version: i64,
    /// The mod_revision of `prev_kv`, if the event has one.
    pub previous: Option<i64>,
}

/// The bytes are not a watch response.
#[derive(Debug, Clone, Copy, PartialEq, Eq)]
pub struct MalformedResponse;

impl From<MalformedResponse> for Status {
    fn from(_: MalformedResponse) -> Self {
        Self::internal("the server sent bytes that are no watch response")
    }
}

impl WatchMessage {
    /// A response with these bytes.
    pub fn new(bytes: Bytes) -> Self {
        Self(bytes)
    }

    /// All of its bytes, for code that decodes the whole message.
    pub fn bytes(&self) -> &Bytes {
        &self.0
    }

    /// Everything but the events.
    pub fn head(&self) -> Result<WatchResponseHead, MalformedResponse> {
        let mut head = WatchResponseHead::default();
        for field in ProtoFields(&self.0) {
            match field? {
                (1, ProtoValue::Bytes(header)) => head.revision = varint_of(header, 3)?,
                (2, ProtoValue::Varint(id)) => head.watch_id = id as i64,
                (3, ProtoValue::Varint(created)) => head.created = created != 0,
                (4, ProtoValue::Varint(canceled)) => head.canceled = canceled != 0,
                (11, ProtoValue::Bytes(_)) => head.events += 1,
                _ => {}
            }
        }
        Ok(head)
    }

    /// The events, in order.
    pub fn events(&self) -> impl Iterator<Item = Result<RawWatchEvent<'_>, MalformedResponse>> {
        ProtoFields(&self.0).filter_map(|field| match field {
            Ok((11, ProtoValue::Bytes(event))) => Some(RawWatchEvent::read(event)),
            Ok(_) => None,
            Err(malformed) => Some(Err(malformed)),
        })
    }
}

impl<'a> RawWatchEvent<'a> {
    fn read(bytes: &'a [u8]) -> Result<Self, MalformedResponse> {
        let mut event = Self::default();
        for field in ProtoFields(bytes) {
            match field? {
                (2, ProtoValue::Bytes(kv)) => event.read_kv(kv)?,
                (3, ProtoValue::Bytes(previous)) => event.previous = Some(varint_of(previous, 3)?),
                _ => {}
            }
        }
        Ok(event)
    }

    fn read_kv(&mut self, kv: &'a [u8]) -> Result<(), MalformedResponse> {
        for field in ProtoFields(kv) {
            match field? {
                (1, ProtoValue::Bytes(key)) => self.key = key,
                (3, ProtoValue::Varint(revision)) => self.revision = revision as i64,
                (4, ProtoValue::Varint(version)) => self.version = version as i64,
                (5, ProtoValue::Bytes(value)) => self.value = value,
                _ => {}
            }
        }
        Ok(())
    }
}

/// The number in field `wanted` of a message; 0 if the field is missing.
fn varint_of(message: &[u8], wanted: u32) -> Result<i64, MalformedResponse> {
    let mut found = 0;
    for field in ProtoFields(message) {
        if let (number, ProtoValue::Varint(value)) = field?
            && number == wanted
        {
            found = value as i64;
        }
    }
    Ok(found)
}

/// The content of a field.
#[derive(Debug, PartialEq, Eq)]
enum ProtoValue<'a> {
    Varint(u64),
    Bytes(&'a [u8]),
    /// Four or eight bytes; no message here uses them.
    Fixed,
}

/// The fields of a message, by number. Ends after the first malformed field.
struct ProtoFields<'a>(&'a [u8]);

impl<'a> ProtoFields<'a> {
    fn field(&mut self) -> Option<(u32, ProtoValue<'a>)> {
        let tag = self.varint()?;
        let value = match tag & 7 {
            0 => ProtoValue::Varint(self.varint()?),
            1 => self.take(8).map(|_| ProtoValue::Fixed)?,
            2 => {
                let length = self.varint()?;
                ProtoValue::Bytes(self.take(usize::try_from(length).ok()?)?)
            }
            5 => self.take(4).map(|_| ProtoValue::Fixed)?,
            _ => return None,
        };
        Some((u32::try_from(tag >> 3).ok()?, value))
    }

    fn take(&mut self, count: usize) -> Option<&'a [u8]> {
        let (taken, rest) = self.0.split_at_checked(count)?;
        self.0 = rest;
        Some(taken)
    }

    fn varint(&mut self) -> Option<u64> {
        let mut value = 0;
        for (place, &byte) in self.0.iter().take(10).enumerate() {
            value |= u64::from(byte & 0x7f) << (7 * place);
            if byte < 0x80 {
                self.0 = &self.0[place + 1..];
                return Some(value);
            }
        }
        None
    }
}

impl<'a> Iterator for ProtoFields<'a> {
    type Item = Result<(u32, ProtoValue<'a>), MalformedResponse>;

    fn next(&mut self) -> Option<Self::Item> {
        if self.0.is_empty() {
            return None;
        }
        let field = self.field();
        if field.is_none() {
            self.0 = &[];
        }
        Some(field.ok_or(MalformedResponse))
    }
}

/// A codec that encodes requests normally and leaves responses undecoded.
#[derive(Debug, Clone, Copy, Default)]
pub struct RawWatchCodec;

impl Codec for RawWatchCodec {
    type Encode = WatchRequest;
    type Decode = WatchMessage;
    type Encoder = Self;
    type Decoder = Self;

    fn encoder(&mut self) -> Self {
        *self
    }

    fn decoder(&mut self) -> Self {
        *self
    }
}

impl Encoder for RawWatchCodec {
    type Item = WatchRequest;
    type Error = Status;

    fn encode(&mut self, request: WatchRequest, out: &mut EncodeBuf<'_>) -> Result<(), Status> {
        request.encode(out).map_err(|error| Status::internal(error.to_string()))
    }
}

impl Decoder for RawWatchCodec {
    type Item = WatchMessage;
    type Error = Status;

    fn decode(&mut self, bytes: &mut DecodeBuf<'_>) -> Result<Option<WatchMessage>, Status> {
        let length = bytes.remaining();
        Ok(Some(WatchMessage(bytes.copy_to_bytes(length))))
    }
}

#[cfg(test)]
mod tests {
    use braid_proto::etcd::etcdserverpb::{ResponseHeader, WatchResponse};
    use braid_proto::etcd::mvccpb::{self, KeyValue};

    use super::*;

    fn response() -> WatchResponse {
        let event = |revision: i64, value: &'static str| mvccpb::Event {
            kv: Some(KeyValue {
                key: "a key".into(),
                create_revision: 3,
                mod_revision: revision,
                version: 1 << 40,
                value: value.into(),
                lease: -1,
            }),
            prev_kv: Some(KeyValue { mod_revision: 1, value: "before".into(), ..KeyValue::default() }),
            ..mvccpb::Event::default()
        };
        WatchResponse {
            header: Some(ResponseHeader { cluster_id: u64::MAX, member_id: 5, revision: 1 << 33, raft_term: 2 }),
            watch_id: 77,
            events: vec![event(300, "one"), event(1 << 33, "")],
            ..WatchResponse::default()
        }
    }

    fn message(bytes: Vec<u8>) -> WatchMessage {
        WatchMessage::new(bytes.into())
    }

    #[test]
    fn a_response_is_read_as_it_was_meant() {
        let message = message(response().encode_to_vec());
        let head = WatchResponseHead {
            watch_id: 77,
            revision: 1 << 33,
            created: false,
            canceled: false,
            events: response().events.len(),
        };
        assert_eq!(message.head(), Ok(head));
        let events: Vec<_> = message.events().collect();
        let first = RawWatchEvent { revision: 300, value: b"one", key: b"a key", version: 1 << 40, previous: Some(1) };
        let want = [first, RawWatchEvent { revision: 1 << 33, value: b"", ..first }];
        assert_eq!(events, want.map(Ok));
    }

    #[test]
    fn fields_may_come_in_any_order() {
        let events = WatchResponse { events: response().events, ..WatchResponse::default() }.encode_to_vec();
        let rest = WatchResponse { events: Vec::new(), created: true, canceled: true, ..response() }.encode_to_vec();
        let message = message([events, rest].concat());
        let head = message.head().unwrap();
        assert_eq!((head.watch_id, head.created, head.canceled), (77, true, true));
        assert_eq!(message.events().count(), 2);
    }

    #[test]
    fn every_cut_is_malformed_or_whole_and_never_a_panic() {
        let whole = response().encode_to_vec();
        for cut in 1..whole.len() {
            let cut = message(whole[..cut].to_vec());
            let clean = cut.head().is_ok() && cut.events().all(|event| event.is_ok());
            // If the cut is between two fields of the response, the rest is missing, but the bytes are still valid.
            assert_eq!(clean, WatchResponse::decode(cut.bytes().clone()).is_ok(), "{} bytes", cut.bytes().len());
        }
    }
}
