//! Requests as gRPC's C core sends them for a channel with several addresses: all of them are the `:authority`, and names of headers
//! are written out. The clients of C++, Python, Ruby and PHP rest on it.
//!
//! Only as much of HTTP/2 as it takes to see whether a request is answered: its stream begins with headers, or is reset.

use std::io::{Read as _, Write as _};
use std::net::TcpStream;
use std::time::Duration;

const PREFACE: &[u8] = b"PRI * HTTP/2.0\r\n\r\nSM\r\n\r\n";
const DATA: u8 = 0;
const HEADERS: u8 = 1;
const RESET: u8 = 3;
const SETTINGS: u8 = 4;
const END_STREAM: u8 = 1;
const END_HEADERS: u8 = 4;

fn frame(kind: u8, flags: u8, stream: u32, payload: &[u8]) -> Vec<u8> {
    let length = (payload.len() as u32).to_be_bytes();
    [&length[1..], &[kind, flags], &stream.to_be_bytes(), payload].concat()
}

/// A header whose name and value are written out; the other side remembers it.
fn header(name: &str, value: &str) -> Vec<u8> {
    let [name_length, length] = [name, value].map(|text| u8::try_from(text.len()).expect("a short text"));
    [&[0x40, name_length], name.as_bytes(), &[length], value.as_bytes()].concat()
}

fn request(stream: u32, call: &str, authority: &str, message: &[u8]) -> Vec<u8> {
    let headers = [
        header(":path", &format!("/{call}")),
        header(":authority", authority),
        header(":method", "POST"),
        header(":scheme", "http"),
        header("content-type", "application/grpc"),
        header("te", "trailers"),
    ];
    [frame(HEADERS, END_HEADERS, stream, &headers.concat()), frame(DATA, END_STREAM, stream, message)].concat()
}

/// Asks the server at `url` for all `calls`, and returns how many of them it answers.
pub fn ask(url: &str, calls: &[String], message: &[u8]) -> usize {
    let address = url.strip_prefix("http://").expect("a URL of ours");
    let mut connection = TcpStream::connect(address).expect("it listens");
    connection.set_read_timeout(Some(Duration::from_secs(10))).expect("a timeout");
    let mut said = [PREFACE, &frame(SETTINGS, 0, 0, &[])].concat();
    for (i, call) in calls.iter().enumerate() {
        said.extend(request(2 * i as u32 + 1, call, &format!("{address},{address}"), message));
    }
    connection.write_all(&said).expect("sent");
    // What is neither is of the connection itself, or more of an answer that has begun.
    let (mut answered, mut heard) = (std::collections::BTreeSet::new(), std::collections::BTreeSet::new());
    while heard.len() < calls.len() {
        let mut head = [0; 9];
        connection.read_exact(&mut head).expect("every request is answered or refused");
        let mut payload = vec![0; u32::from_be_bytes([0, head[0], head[1], head[2]]) as usize];
        connection.read_exact(&mut payload).expect("a whole frame");
        let stream = u32::from_be_bytes([head[5], head[6], head[7], head[8]]);
        match head[3] {
            HEADERS => _ = answered.insert(stream) && heard.insert(stream),
            RESET => _ = heard.insert(stream),
            _ => {}
        }
    }
    answered.len()
}
