use super::*;

/// The block `grpc-status: CODE`.
fn trailers(code: &str) -> Vec<u8> {
    let mut block = vec![0, 11];
    block.extend_from_slice(b"grpc-status");
    block.push(code.len() as u8);
    block.extend_from_slice(code.as_bytes());
    block
}

/// A frame with the server's settings.
fn settings(settings: &[(u16, u32)]) -> Vec<u8> {
    let each = settings.iter().map(|(name, value)| [&name.to_be_bytes()[..], &value.to_be_bytes()].concat());
    frame(SETTINGS, 0, 0, &each.collect::<Vec<_>>().concat())
}

fn frame(kind: u8, flags: u8, stream: u32, payload: &[u8]) -> Vec<u8> {
    let mut out = Vec::new();
    put_frame(&mut out, kind, flags, stream, payload);
    out
}

/// A connection with a request of ten bytes by caller 7 on stream 1, after the server's settings.
fn connected(of_server: &[(u16, u32)]) -> Http2Connection {
    let mut connection = Http2Connection::new("/a/b", "host:1");
    connection.call(7, request(|out| out.extend_from_slice(b"early")));
    assert!(sent(&mut connection, PREFACE.len()).iter().all(|frame| frame.0 != HEADERS), "a stream before settings");
    receive(&mut connection, &settings(of_server));
    connection
}

fn receive(connection: &mut Http2Connection, bytes: &[u8]) -> Vec<EndedCall> {
    let mut ended = Vec::new();
    assert_eq!(connection.receive(bytes, &mut ended).unwrap(), bytes.len());
    ended
}

/// Type, flags, stream and payload size of each frame that the connection has sent since the last call, without the first `skipped` bytes.
fn sent(connection: &mut Http2Connection, skipped: usize) -> Vec<(u8, u8, u32, usize)> {
    let out = std::mem::take(&mut connection.out);
    let (mut rest, mut frames) = (&out[skipped..], Vec::new());
    while let Some((frame, after)) = Http2Frame::read(rest).unwrap() {
        frames.push((frame.kind, frame.flags, frame.stream, frame.payload.len()));
        rest = after;
    }
    assert!(rest.is_empty(), "a part of a frame");
    frames
}

#[test]
fn calls_end_with_their_responses() {
    let mut connection = connected(&[]);
    connection.call(8, request(|out| out.extend_from_slice(b"next")));
    let first = connection.first.len();
    let want = [
        (SETTINGS, ACK, 0, 0),
        (HEADERS, END_HEADERS, 1, first),
        (DATA, END_STREAM, 1, 10),
        (HEADERS, END_HEADERS, 3, hpack::NEXT.len()),
        (DATA, END_STREAM, 3, 9),
    ];
    assert_eq!(sent(&mut connection, 0), want);
    let response = request(|out| out.extend_from_slice(b"yes"));
    let frames = [
        frame(HEADERS, END_HEADERS, 3, &[0x88]),
        frame(DATA, 0, 3, &response[..4]),
        frame(DATA, 0, 3, &response[4..]),
        frame(HEADERS, END_HEADERS | END_STREAM, 3, &trailers("0")),
        frame(HEADERS, END_HEADERS | END_STREAM, 1, &trailers("14")),
    ];
    let ended = receive(&mut connection, &frames.concat());
    assert_eq!(ended.len(), 2);
    assert_eq!((ended[0].caller, ended[0].message().unwrap()), (8, &b"yes"[..]));
    assert_eq!((ended[1].caller, ended[1].message().unwrap_err().code()), (7, Code::Unavailable));
}

#[test]
fn a_success_without_a_whole_message_is_an_error() {
    let end = frame(HEADERS, END_HEADERS | END_STREAM, 1, &trailers("0"));
    for data in [&b""[..], &b"\0\0\0\0\x02a"[..], &b"\x01\0\0\0\x01a"[..]] {
        let ended = receive(&mut connected(&[]), &[frame(DATA, 0, 1, data), end.clone()].concat());
        assert_eq!(ended[0].message().unwrap_err().code(), Code::Internal, "{data:?}");
    }
}

#[test]
fn an_end_without_a_status_is_an_error() {
    let response = frame(DATA, 0, 1, &request(|out| out.extend_from_slice(b"yes")));
    let end = frame(HEADERS, END_HEADERS | END_STREAM, 1, &[]);
    let ended = receive(&mut connected(&[]), &[response, end].concat());
    assert_eq!(ended[0].message().unwrap_err().code(), Code::Internal);
}

#[test]
fn a_frame_may_arrive_in_pieces() {
    let mut connection = connected(&[]);
    let end = frame(HEADERS, END_HEADERS | END_STREAM, 1, &trailers("5"));
    let mut ended = Vec::new();
    for length in 0..end.len() {
        assert_eq!(connection.receive(&end[..length], &mut ended).unwrap(), 0);
    }
    assert!(ended.is_empty());
    assert_eq!(receive(&mut connection, &end).len(), 1);
}

#[test]
fn the_servers_limits_are_respected() {
    let mut connection = connected(&[(MAX_CONCURRENT_STREAMS, 2), (INITIAL_WINDOW_SIZE, 20_000)]);
    sent(&mut connection, 0);
    connection.call(1, request(|out| out.resize(30_000, 1)));
    connection.call(2, request(|out| out.push(1)));
    // The first request has used up the stream's window. The second one waits for a stream.
    let headers = |stream| (HEADERS, END_HEADERS, stream, hpack::NEXT.len());
    let pieces = [(DATA, 0, 3, FRAME_BYTES_MAX), (DATA, 0, 3, 20_000 - FRAME_BYTES_MAX)];
    assert_eq!(sent(&mut connection, 0), [headers(3), pieces[0], pieces[1]]);
    receive(&mut connection, &frame(WINDOW_UPDATE, 0, 3, &10_000_u32.to_be_bytes()));
    assert_eq!(sent(&mut connection, 0), [(DATA, END_STREAM, 3, 10_000)]);
    receive(&mut connection, &frame(HEADERS, END_HEADERS | END_STREAM, 1, &trailers("0")));
    assert_eq!(sent(&mut connection, 0), [headers(5), (DATA, END_STREAM, 5, 6)]);

    // 30,016 bytes of the connection's window are used.
    receive(&mut connection, &settings(&[(MAX_CONCURRENT_STREAMS, 9), (INITIAL_WINDOW_SIZE, 1 << 20)]));
    connection.call(3, request(|out| out.resize(50_000, 1)));
    let bytes: usize = sent(&mut connection, 0).iter().filter(|frame| frame.0 == DATA).map(|frame| frame.3).sum();
    assert_eq!(bytes, 65_535 - 30_016);
    receive(&mut connection, &frame(WINDOW_UPDATE, 0, 0, &100_000_u32.to_be_bytes()));
    assert_eq!(sent(&mut connection, 0), [(DATA, END_STREAM, 7, 50_000 - bytes)]);
}

#[test]
fn a_request_that_waits_for_its_own_window_delays_no_other() {
    let mut connection = connected(&[(INITIAL_WINDOW_SIZE, 20)]);
    connection.call(1, request(|out| out.resize(100, 1)));
    connection.call(2, request(|out| out.push(1)));
    let data: Vec<_> = sent(&mut connection, 0).into_iter().filter(|frame| frame.0 == DATA).collect();
    assert_eq!(data, [(DATA, END_STREAM, 1, 10), (DATA, 0, 3, 20), (DATA, END_STREAM, 5, 6)]);
}

#[test]
fn a_request_that_is_refused_before_its_end_is_cancelled() {
    let mut connection = connected(&[(INITIAL_WINDOW_SIZE, 10)]);
    connection.call(1, request(|out| out.resize(100, 1)));
    sent(&mut connection, 0);
    let ended = receive(&mut connection, &frame(HEADERS, END_HEADERS | END_STREAM, 3, &trailers("8")));
    assert_eq!(ended[0].message().unwrap_err().code(), Code::ResourceExhausted);
    assert_eq!(sent(&mut connection, 0), [(RST_STREAM, 0, 3, 4)]);
}

#[test]
fn pings_are_answered_and_the_servers_window_is_refilled() {
    let mut connection = connected(&[]);
    sent(&mut connection, 0);
    receive(&mut connection, &frame(PING, 0, 0, b"12345678"));
    assert_eq!(sent(&mut connection, 0), [(PING, ACK, 0, 8)]);
    connection.received = WINDOW / 2 - 3;
    receive(&mut connection, &frame(DATA, 0, 1, b"123"));
    assert_eq!(sent(&mut connection, 0), [(WINDOW_UPDATE, 0, 0, 4)]);
}

#[test]
fn frames_that_are_not_supported_end_the_connection() {
    for (bytes, want) in [
        (frame(GOAWAY, 0, 0, &[0, 0, 0, 1, 0, 0, 0, 11]), "error 11"),
        (frame(HEADERS, END_STREAM, 1, &[]), "does not support"),
        (frame(PUSH_PROMISE, END_HEADERS, 1, &[]), "does not support"),
        (settings(&[(HEADER_TABLE_SIZE, 100)]), "less than 4096"),
        (vec![1, 0, 0, 0, 0, 0, 0, 0, 0], "65536 bytes"),
    ] {
        let error = connected(&[]).receive(&bytes, &mut Vec::new()).unwrap_err().to_string();
        assert!(error.contains(want), "{error}");
    }
}

#[test]
fn a_call_tells_its_timeout_and_can_be_cancelled_until_it_ends() {
    let mut connection = connected(&[(MAX_CONCURRENT_STREAMS, 2)]);
    sent(&mut connection, 0);
    assert!(connection.has_room());
    let id = connection.start(8, request(|out| out.push(1)), Duration::from_micros(250_001));
    let (headers, _) = Http2Frame::read(&connection.out).unwrap().unwrap();
    let timeout = headers.payload.strip_prefix(&hpack::NEXT[..]).unwrap();
    assert_eq!(hpack::read(timeout).unwrap()["grpc-timeout"], "251m");
    sent(&mut connection, 0);
    assert!(!connection.has_room());
    assert!(connection.cancel(id) && !connection.cancel(id) && connection.has_room());
    assert_eq!(sent(&mut connection, 0), [(RST_STREAM, 0, id, 4)]);
    assert!(receive(&mut connection, &frame(HEADERS, END_HEADERS | END_STREAM, id, &trailers("0"))).is_empty());
}

#[test]
fn there_is_no_room_while_a_request_waits_for_its_window() {
    let mut connection = connected(&[(INITIAL_WINDOW_SIZE, 20)]);
    let id = connection.start(8, request(|out| out.resize(100, 1)), Duration::from_secs(1));
    assert!(!connection.has_room());
    assert!(connection.cancel(id) && connection.has_room());
}

#[test]
fn a_streaming_call_stays_open_until_its_first_message() {
    let mut connection = connected(&[]);
    connection.is_streaming = true;
    sent(&mut connection, 0);
    connection.call(8, request(|out| out.push(1)));
    assert_eq!(sent(&mut connection, 0)[1], (DATA, 0, 3, 6));
    let two = request(|out| out.extend_from_slice(b"yes")).repeat(2);
    assert!(receive(&mut connection, &frame(DATA, 0, 3, &two[..6])).is_empty());
    assert_eq!(receive(&mut connection, &frame(DATA, 0, 3, &two[6..]))[0].message().unwrap(), b"yes");
    assert_eq!(sent(&mut connection, 0), [(RST_STREAM, 0, 3, 4)]);
}
