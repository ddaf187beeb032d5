//! The messages of the Watch RPC.
//!
//! Events are already encoded ([`super::batch`]). A [`WatchWireResponse`] consists of a few numbers and references to these bytes.

use std::convert::Infallible;

use braid_proto::etcd::etcdserverpb::{ResponseHeader, WatchRequest, WatchResponse};
use bytes::Bytes;
use prost::Message;
use tonic::Status;
use tonic::codec::{BufferSettings, Codec, DecodeBuf, Decoder, EncodeBuf, Encoder};

/// Initial size of a stream's buffer for requests. Small, because many streams are idle for hours.
const BUFFER_BYTES: usize = 256;
/// Maximum size of a response without its events.
pub const FRAME_BYTES: usize = 80;

/// A response without the constant parts of its header.
#[derive(Clone, Debug, Default, PartialEq, Eq)]
pub struct WatchWireResponse {
    /// The watch; -1 for none or all.
    pub watch_id: i64,
    /// The header's revision.
    pub revision: i64,
    pub created: bool,
    /// The watch has ended.
    pub canceled: bool,
    /// If not 0, the watch has ended because history starts at this revision.
    pub compact_revision: i64,
    /// Why the watch was rejected or ended; empty after a compaction or a client's cancel request.
    pub cancel_reason: &'static str,
    /// More events of the same revision follow.
    pub fragment: bool,
    /// Encoded events.
    pub events: Bytes,
    /// More encoded events.
    pub more: Vec<Bytes>,
}

impl WatchWireResponse {
    pub fn events_len(&self) -> usize {
        self.events.len() + self.more.iter().map(Bytes::len).sum::<usize>()
    }

    /// The response without its events, as a protobuf message.
    pub fn head(&self, header: Option<ResponseHeader>) -> WatchResponse {
        WatchResponse {
            header,
            watch_id: self.watch_id,
            created: self.created,
            canceled: self.canceled,
            compact_revision: self.compact_revision,
            cancel_reason: self.cancel_reason.to_owned(),
            fragment: self.fragment,
            events: Vec::new(),
        }
    }

    /// Encoded size with the largest possible header.
    pub fn len_max(&self) -> usize {
        let header = ResponseHeader {
            cluster_id: u64::MAX,
            member_id: u64::MAX,
            revision: self.revision,
            raft_term: u64::from(u32::MAX),
        };
        self.head(Some(header)).encoded_len() + self.events_len()
    }
}

/// A response with its header.
#[derive(Debug)]
pub struct WatchFrame {
    pub header: Option<ResponseHeader>,
    /// The response without the constant parts of its header.
    pub response: WatchWireResponse,
    /// Size of this response and those that follow immediately; 0 if unknown.
    pub together: usize,
}

/// Decodes requests. The service writes its responses itself.
#[derive(Clone, Copy, Debug, Default)]
pub struct WatchCodec;

impl Codec for WatchCodec {
    type Encode = Infallible;
    type Decode = WatchRequest;
    type Encoder = Self;
    type Decoder = Self;

    fn encoder(&mut self) -> Self {
        Self
    }

    fn decoder(&mut self) -> Self {
        Self
    }
}

impl Encoder for WatchCodec {
    type Item = Infallible;
    type Error = Status;

    fn encode(&mut self, never: Infallible, _: &mut EncodeBuf<'_>) -> Result<(), Status> {
        match never {}
    }

    fn buffer_settings(&self) -> BufferSettings {
        BufferSettings::new(0, 0)
    }
}

impl Decoder for WatchCodec {
    type Item = WatchRequest;
    type Error = Status;

    fn decode(&mut self, from: &mut DecodeBuf<'_>) -> Result<Option<WatchRequest>, Status> {
        let request = WatchRequest::decode(from);
        request.map(Some).map_err(|error| Status::internal(format!("braid: cannot decode a watch request: {error}")))
    }

    fn buffer_settings(&self) -> BufferSettings {
        BufferSettings::new(BUFFER_BYTES, 0)
    }
}
