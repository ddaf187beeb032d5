//! The frames of HTTP/2 (RFC 9113), for what has to happen before our library sees them.

use std::ops::Range;

pub mod hpack;

/// The first bytes of a client.
pub const PREFACE: &[u8; 24] = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n";
/// Size of the head of every frame.
pub const FRAME_HEAD: usize = 9;
/// Maximum payload from clients: HTTP/2's default, which our server does not change.
pub const PAYLOAD_MAX: usize = 16_384;

/// Types of frames.
pub const DATA: u8 = 0;
pub const HEADERS: u8 = 1;
pub const RESET: u8 = 3;
pub const SETTINGS: u8 = 4;
pub const WINDOW_UPDATE: u8 = 8;

/// Flags of frames.
pub const END_STREAM: u8 = 0x1;
pub const END_HEADERS: u8 = 0x4;
pub const PADDED: u8 = 0x8;
pub const PRIORITY: u8 = 0x20;

#[derive(Clone, Copy, Debug)]
pub struct Http2FrameHeader {
    /// Of its payload.
    pub length: usize,
    pub kind: u8,
    pub flags: u8,
    pub stream: u32,
}

impl Http2FrameHeader {
    /// The head at the start of `bytes`, if it is complete.
    pub fn read(bytes: &[u8]) -> Option<Self> {
        let &[high, middle, low, kind, flags, ref stream @ ..] = bytes.first_chunk::<FRAME_HEAD>()?;
        let length = u32::from_be_bytes([0, high, middle, low]) as usize;
        Some(Self { length, kind, flags, stream: u32::from_be_bytes(*stream) & (u32::MAX >> 1) })
    }
}

pub fn put_frame(out: &mut Vec<u8>, kind: u8, flags: u8, stream: u32, payload: &[u8]) {
    out.extend_from_slice(&(payload.len() as u32).to_be_bytes()[1..]);
    out.extend_from_slice(&[kind, flags]);
    out.extend_from_slice(&stream.to_be_bytes());
    out.extend_from_slice(payload);
}

/// The position of the header block in a complete HEADERS frame.
pub fn block(frame: &[u8]) -> Option<Range<usize>> {
    let flags = frame[4];
    let (mut from, mut to) = (FRAME_HEAD, frame.len());
    if flags & PADDED != 0 {
        to = to.checked_sub(usize::from(*frame.get(from)?))?;
        from += 1;
    }
    if flags & PRIORITY != 0 {
        from += 5;
    }
    (from <= to).then_some(from..to)
}
