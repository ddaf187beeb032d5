//! The correction of `:authority`, compared with the server's HTTP/2 library. An input is a size of reads, and a client's bytes.

use tokio::io::AsyncReadExt as _;

use crate::FuzzTarget;
use crate::http2_server::{Client, START, frame, poll_once, requests};
use crate::port::authority::AuthorityRewriteStream;

pub const TARGET: FuzzTarget = FuzzTarget { seeds, check };

const PREFACE_BYTES: usize = 24;
const HEADERS: u8 = 1;

fn seeds() -> Vec<Vec<u8>> {
    let long = [&b"\x41\x7f\x01"[..], &b"a:1,".repeat(32)].concat();
    let fields: [&[u8]; 6] = [
        b"\x41\x0e127.0.0.1:2379",
        b"\x41\x15http://127.0.0.1:2379",
        b"\x40\x0a:authority\x07a:1,b:2\x00\x01n\x01v",
        // In Huffman code: www.example.com, and "a/b" under a literal name.
        b"\x41\x8c\xf1\xe3\xc2\xe5\xf2\x3a\x6b\xa0\xab\x90\xf4\xff",
        b"\x40\x88\xb8\x3b\x53\x39\xec\x32\x7d\x7f\x83\x1b\x11\xff",
        &long,
    ];
    let connection = |field: &[u8]| {
        let block = [b"\x3f\xe1\x1f\x83\x86\x04\x02/p", field].concat();
        let padded_with_priority = [&[2, 0, 0, 0, 0, 9], &block[..], &[0, 0]].concat();
        let frames = [
            frame(HEADERS, 0x4, 1, &block),
            frame(0, 0x1, 1, b"body"),
            frame(HEADERS, 0x2d, 3, &padded_with_priority),
            // From the header table, in a CONTINUATION.
            frame(HEADERS, 0x1, 5, b"\x82\x84\x86"),
            frame(9, 0x4, 5, b"\xbe"),
        ];
        [&[6], START, &frames.concat()].concat()
    };
    fields.map(connection).into()
}

fn check(input: &[u8]) -> Option<()> {
    let (size, sent) = input.split_first()?;
    must_be_served(sent.rchunks(usize::from(size % 126) + 1).next()?);
    let mended = mend(sent, 4_096);
    assert_eq!(mend(sent, usize::from(*size) + 1), mended, "the size of reads matters");
    assert_eq!(mend(&mended, 4_096), mended, "a corrected authority is still invalid");
    if mended == sent {
        return Some(());
    }
    assert_eq!(without_headers(sent), without_headers(&mended), "more than headers has changed");
    let (before, after) = (requests(sent), requests(&mended));
    for (stream, request) in &after {
        assert!(before.get(stream).is_none_or(|valid| valid == request), "{before:?} became {after:?}");
    }
    (after.len() > before.len()).then_some(())
}

/// Any bytes will do as an authority, also from the header table, and a valid request behind them is not lost.
fn must_be_served(authority: &[u8]) {
    let literal = [&[0x41, authority.len() as u8], authority].concat();
    let get = |stream, field: &[u8]| frame(HEADERS, 0x5, stream, &[b"\x82\x84\x86", field].concat());
    let sent = [START, &get(1, &literal), &get(3, b"\xbe"), &get(5, b"\x41\x03a:1")].concat();
    let served = requests(&mend(&sent, 4_096));
    assert!(served.len() == 3 && served[&5].1 == "http://a:1/", "{served:?}");
}

/// The frames, without length and payload of complete HEADERS.
fn without_headers(connection: &[u8]) -> Vec<&[u8]> {
    let (preface, mut rest) = connection.split_at(PREFACE_BYTES);
    let mut frames = vec![preface];
    while let [a, b, c, kind, ..] = *rest
        && let Some(frame) = rest.split_off(..9 + u32::from_be_bytes([0, a, b, c]) as usize)
    {
        frames.push(if kind == HEADERS { &frame[3..9] } else { frame });
    }
    frames.push(rest);
    frames
}

fn mend(sent: &[u8], read_bytes: usize) -> Vec<u8> {
    let mut mended = Vec::new();
    let mut connection =
        AuthorityRewriteStream::new(Client { pieces: sent.chunks(read_bytes), piece: &[], closes: true });
    poll_once(connection.read_to_end(&mut mended)).expect("all has arrived").expect("memory is readable");
    mended
}
