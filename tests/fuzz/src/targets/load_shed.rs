//! The filter that takes rejected calls out of an HTTP/2 connection, compared with the server's HTTP/2 library.
//!
//! An input is a size of reads, two masks that say at which reads the connection floods and after which it pauses, and a client's frames.

use std::collections::BTreeSet;

use http::HeaderMap;

use crate::FuzzTarget;
use crate::http2_server::{START, frame, requests};
use crate::port::http2::{
    DATA, END_HEADERS, END_STREAM, FRAME_HEAD, HEADERS, Http2FrameHeader, PAYLOAD_MAX, RESET, SETTINGS, WINDOW_UPDATE,
};
use crate::port::load_shed::filter::{STAND_IN, ShedFilter, ShedPolicy};

pub const TARGET: FuzzTarget = FuzzTarget { seeds, check };

/// Rejects the paths that begin with `/r`, and the token `bad`.
struct Policy {
    is_flooded: bool,
}

impl ShedPolicy for Policy {
    fn is_under_pressure(&self) -> bool {
        self.is_flooded
    }

    fn rejects(&self, path: &str, headers: &HeaderMap) -> bool {
        path.starts_with("/r") || headers.get_all("token").iter().any(|token| token == "bad")
    }

    fn may_rest(&self) -> bool {
        false
    }

    fn note_dropped(&self, _: usize) {}
}

fn seeds() -> Vec<Vec<u8>> {
    let call =
        |stream, flags, fields: &[u8]| frame(HEADERS, END_HEADERS | flags, stream, &[b"\x83\x86", fields].concat());
    let long_field = [&b"\x40\x01n\x7f\x81\x0f"[..], &[b'v'; 2_048]].concat();
    let connections = [
        // Rejected calls add to the header table, and a later call uses their entries.
        vec![
            call(1, 0, b"\x04\x02/r\x40\x05token\x03bad"),
            frame(DATA, 0, 1, b"body"),
            frame(DATA, END_STREAM, 1, b""),
            call(3, END_STREAM, b"\x04\x02/r\x7e\x04good"),
            call(5, END_STREAM, b"\x04\x02/p\xbf"),
            call(7, END_STREAM, b"\x04\x02/p\xbe"),
        ],
        // Paths from the table, one of them in Huffman code, and padding.
        vec![
            call(1, END_STREAM, b"\x44\x82\x62\xcf"),
            call(3, END_STREAM, b"\xbe"),
            frame(HEADERS, 0x2d, 5, b"\x01\0\0\0\0\x09\x83\x86\xbe\0"),
            call(7, END_STREAM, b"\x44\x02/p"),
        ],
        // Entries are evicted.
        (0..5).map(|at| call(2 * at + 1, END_STREAM, &[b"\x04\x02/r", &long_field[..]].concat())).collect(),
        // Other frames on rejected streams.
        vec![
            frame(SETTINGS, 0, 0, b"\0\x01\0\0\0\0"),
            call(1, 0, b"\x04\x02/r"),
            frame(WINDOW_UPDATE, 0, 1, b"\0\0\0\x05"),
            call(3, 0, b"\x04\x02/r"),
            frame(RESET, 0, 1, b"\0\0\0\x08"),
            frame(HEADERS, END_HEADERS, 5, b"\x20\x83\x86\x04\x02/p"),
        ],
    ];
    connections.into_iter().map(|frames| [&[200, 0xff, 0], &frames.concat()[..]].concat()).collect()
}

fn check(input: &[u8]) -> Option<()> {
    let (&[read_bytes, floods, pauses], frames) = input.split_first_chunk()?;
    let sent = [START, frames].concat();
    for calm in [frames, &sent[..]] {
        let (passed, responses) = filter(calm, read_bytes, 0, pauses);
        assert!(calm.starts_with(&passed) && responses.is_empty(), "bytes change without a flood");
        assert!(calm.len() - passed.len() < FRAME_HEAD + PAYLOAD_MAX, "more than a frame is held back");
    }

    let (passed, responses) = filter(&sent, read_bytes, floods, pauses);
    let (responses, rest) = split_frames(&responses);
    assert!(rest.is_empty(), "a response is incomplete");
    let mut answered = BTreeSet::new();
    for response in responses.iter().filter(|response| response.kind != WINDOW_UPDATE) {
        assert!(response.kind == HEADERS && answered.insert(response.stream), "{response:?} is no first answer");
    }

    let (before, after) = (requests(&sent), requests(&passed));
    let is_plain = is_plain(frames, before.len());
    let mut rejected = 0;
    for (stream, request) in &before {
        let served = after.get(stream);
        let is_stand_in = served.is_some_and(|served| served != request && served.1.path() == STAND_IN);
        if is_stand_in || answered.contains(stream) {
            assert!(Policy { is_flooded: true }.rejects(request.1.path(), &request.2), "{request:?} is rejected");
            assert!(!is_plain || answered.contains(stream) == served.is_none(), "{request:?} is answered twice");
            rejected += 1;
        } else {
            assert!(served == Some(request) || (served.is_none() && !is_plain), "{request:?} became {served:?}");
        }
    }
    (rejected > 0).then_some(())
}

/// What the library reads of `sent`, and what the filter sends to the client.
fn filter(sent: &[u8], read_bytes: u8, floods: u8, pauses: u8) -> (Vec<u8>, Vec<u8>) {
    let (mut filter, mut passed, mut responses) = (ShedFilter::default(), Vec::new(), Vec::new());
    for (at, read) in sent.chunks(usize::from(read_bytes) + 1).enumerate() {
        let is_set = |mask: u8| (mask >> (at % 8)) & 1 == 1;
        filter.feed(read, &Policy { is_flooded: is_set(floods) }, &mut passed);
        if is_set(pauses) {
            filter.settle(&mut passed);
            responses.extend(filter.take_responses());
        }
    }
    filter.settle(&mut passed);
    responses.extend(filter.take_responses());
    (passed, responses)
}

/// Whether `frames` are only the `accepted` calls and their bodies. Otherwise the library may end the connection, or reset a call.
fn is_plain(frames: &[u8], accepted: usize) -> bool {
    let ((heads, rest), mut open) = (split_frames(frames), BTreeSet::new());
    let is_in_order = heads.iter().all(|head| {
        let is_allowed = head.kind == HEADERS || (head.kind == DATA && open.remove(&head.stream));
        open.extend((head.flags & END_STREAM == 0).then_some(head.stream));
        is_allowed
    });
    is_in_order && rest.is_empty() && heads.iter().filter(|head| head.kind == HEADERS).count() == accepted
}

/// The heads of the complete frames in `bytes`, and the bytes after those frames.
fn split_frames(mut bytes: &[u8]) -> (Vec<Http2FrameHeader>, &[u8]) {
    let mut heads = Vec::new();
    while let Some(head) = Http2FrameHeader::read(bytes)
        && bytes.split_off(..FRAME_HEAD + head.length).is_some()
    {
        heads.push(head);
    }
    (heads, bytes)
}
