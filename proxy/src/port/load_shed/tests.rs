//! Tests whole connections between the real libraries, and the filter with arbitrary bytes.

use std::collections::HashSet;
use std::convert::Infallible;
use std::future::poll_fn;
use std::sync::Arc;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::time::Duration;

use axum::body::{Body, to_bytes};
use braid_proto::error;
use braid_scripts::rng::TestRng;
use futures::{StreamExt as _, stream};
use http::{HeaderMap, Request, Response};
use hyper::body::Incoming;
use hyper::service::service_fn;
use hyper::{client, server};
use hyper_util::rt::{TokioExecutor, TokioIo};
use parking_lot::Mutex;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _, duplex};
use tonic::Status;

use super::*;
use crate::port::http2::{DATA, END_HEADERS, END_STREAM, HEADERS, PREFACE, RESET, SETTINGS, WINDOW_UPDATE, put_frame};

/// Rejects rows of calls, and remembers them.
#[derive(Clone)]
struct RandomShedPolicy(Arc<Mutex<(TestRng, bool, HashSet<String>)>>);

impl ShedPolicy for RandomShedPolicy {
    fn is_under_pressure(&self) -> bool {
        !self.0.lock().0.one_in(10)
    }

    fn rejects(&self, path: &str, headers: &HeaderMap) -> bool {
        let (rng, refuses, refused) = &mut *self.0.lock();
        *refuses ^= rng.one_in(if *refuses { 40 } else { 5 });
        *refuses && refused.insert(describe(path, headers))
    }

    fn may_rest(&self) -> bool {
        self.0.lock().0.one_in(200)
    }

    fn note_dropped(&self, _: usize) {}
}

/// Rejects everything, or nothing.
impl ShedPolicy for bool {
    fn is_under_pressure(&self) -> bool {
        true
    }

    fn rejects(&self, _: &str, _: &HeaderMap) -> bool {
        *self
    }

    fn may_rest(&self) -> bool {
        false
    }

    fn note_dropped(&self, _: usize) {}
}

fn describe(path: &str, headers: &HeaderMap) -> String {
    format!("{path} {:?}", ["grpc-timeout", "token", "authorization"].map(|name| headers.get(name)))
}

/// Says what it has received.
async fn echo(request: Request<Incoming>, seen: Arc<AtomicUsize>) -> Result<Response<Body>, Infallible> {
    seen.fetch_add(1, Ordering::Relaxed);
    if request.uri().path() == STAND_IN {
        return Ok(Status::from(error::TOO_MANY_REQUESTS).into_http());
    }
    let (head, body) = request.into_parts();
    let bytes = to_bytes(Body::new(body), usize::MAX).await.unwrap().len();
    let said = format!("{} {:?} {bytes}", describe(head.uri.path(), &head.headers), head.headers.get("other"));
    Ok(Response::builder().header("said", said).body(Body::empty()).unwrap())
}

fn request(number: usize, rng: &mut TestRng) -> (Request<Body>, usize) {
    let path = if rng.one_in(30) { "/etcdserverpb.KV/Range" } else { "/etcdserverpb.KV/Put" };
    let mut request = Request::post(format!("http://server{path}")).header("grpc-timeout", format!("{number}m"));
    if rng.one_in(2) {
        request = request.header(rng.choose(&["token", "authorization"]), "t".repeat(rng.choose(&[5, 30, 700])));
    }
    if rng.one_in(3) {
        request = request.header("other", rng.below(20));
    }
    let bytes = if rng.one_in(100) { 200_000 } else { rng.choose(&[10, 300, 2_000]) };
    // Without a known length, as gRPC sends it.
    let body = Body::from_stream(stream::iter([Ok::<_, Infallible>(vec![7; bytes])]));
    (request.body(body).unwrap(), bytes)
}

/// Windows are small and tables turn over, so a byte or a header that gets lost shows.
#[tokio::test]
async fn refused_calls_are_told_so_and_all_others_arrive_as_they_were_sent() {
    const CALLS: usize = 1_500;
    for seed in 0..8 {
        let mut rng = TestRng::new(seed);
        let (near, far) = duplex([61, 1_000, 70_000, 1 << 20][seed as usize % 4]);
        let (judge, seen) =
            (RandomShedPolicy(Arc::new(Mutex::new((TestRng::new(!seed), false, HashSet::new())))), Arc::default());
        let mut server = server::conn::http2::Builder::new(TokioExecutor::new());
        server
            .initial_connection_window_size(70_000)
            .initial_stream_window_size(65_535)
            .max_local_error_reset_streams(0);
        let counted = Arc::clone(&seen);
        let service = service_fn(move |request| echo(request, Arc::clone(&counted)));
        tokio::spawn(server.serve_connection(TokioIo::new(SheddingStream::new(far, judge.clone())), service));
        let mut client = client::conn::http2::Builder::new(TokioExecutor::new());
        client.header_table_size(if seed < 4 { 4_096 } else { 0 });
        let (sender, connection) = client.handshake(TokioIo::new(near)).await.unwrap();
        tokio::spawn(connection);

        let calls = stream::iter(0..CALLS).map(|number| {
            let ((request, bytes), mut sender, judge) = (request(number, &mut rng), sender.clone(), &judge);
            async move {
                let call = describe(request.uri().path(), request.headers());
                let expected = format!("{call} {:?} {bytes}", request.headers().get("other"));
                let response = sender.send_request(request).await.unwrap();
                if judge.0.lock().2.contains(&call) {
                    let status = Status::from_header_map(response.headers()).unwrap();
                    assert_eq!(status.message(), error::TOO_MANY_REQUESTS.message, "seed {seed}");
                } else {
                    assert_eq!(response.headers()["said"], expected, "seed {seed}");
                }
            }
        });
        tokio::time::timeout(Duration::from_secs(60), calls.buffer_unordered(90).count()).await.expect("no call hangs");
        let refused = judge.0.lock().2.len();
        assert!(refused > CALLS / 4, "seed {seed}: only {refused} were refused");
        assert!(seed % 4 < 2 || seen.load(Ordering::Relaxed) < CALLS - refused / 2, "seed {seed}: {seen:?}, {refused}");
    }
}

/// A call of `/p` that adds nothing to the table.
fn put_call(out: &mut Vec<u8>, stream: u32) {
    put_frame(out, HEADERS, END_HEADERS, stream, &[0x83, 0x86, 0x04, 2, b'/', b'p']);
    put_frame(out, DATA, END_STREAM, stream, &[0; 20]);
}

#[test]
fn without_refusals_any_bytes_pass_unchanged_and_with_them_nothing_panics() {
    for seed in 0..2_000 {
        let (mut rng, mut input) = (TestRng::new(seed), PREFACE.to_vec());
        for stream in (1..60).step_by(2) {
            let (kind, length) = (rng.choose(&[DATA, HEADERS, RESET, SETTINGS, 9]), rng.roll(40));
            match rng.one_in(10) {
                true => put_frame(&mut input, kind, rng.draw() as u8, rng.roll(70) as u32, &rng.bytes(length)),
                false => put_call(&mut input, stream),
            }
        }
        let damaged = rng.one_in(2).then(|| rng.roll(input.len())).inspect(|at| input[*at] = rng.draw() as u8);
        for refuses in [false, true] {
            let (mut filter, mut out) = (ShedFilter::default(), Vec::new());
            input.chunks(1 + rng.roll(200)).for_each(|piece| filter.feed(piece, &refuses, &mut out));
            let is_whole = out == input || (damaged.is_some() && input.starts_with(&out));
            assert!(refuses || (is_whole && filter.take_responses().is_empty()), "seed {seed}");
        }
    }
}

#[test]
fn windows_and_cancellations_of_refused_calls_need_no_stand_ins() {
    let (mut filter, mut input, mut out) = (ShedFilter::default(), PREFACE.to_vec(), Vec::new());
    for stream in (1..60).step_by(2) {
        put_call(&mut input, stream);
        put_frame(&mut input, WINDOW_UPDATE, 0, stream, &[0, 0, 0, 5]);
        put_frame(&mut input, RESET, 0, stream, &[0, 0, 0, 8]);
    }
    filter.feed(&input, &true, &mut out);
    assert_eq!(out, PREFACE);
}

#[tokio::test]
async fn a_client_that_does_not_read_its_refusals_is_not_read_either() {
    let (mut client, far) = duplex(8 << 20);
    let mut flood = PREFACE.to_vec();
    (1..100_000).step_by(2).for_each(|stream| put_call(&mut flood, stream));
    client.write_all(&flood).await.unwrap();
    client.shutdown().await.unwrap();
    let (mut connection, mut passed) = (SheddingStream::new(far, true), vec![0; 1 << 20]);
    while futures::poll!(std::pin::pin!(connection.read(&mut passed))).is_ready() {}
    assert!((ANSWERS_MAX..2 * ANSWERS_MAX).contains(&connection.filter.response_bytes()));
    // Like the library, it reads and then flushes, and goes on only if it is woken.
    let rest = poll_fn(|context| {
        loop {
            let mut into = ReadBuf::new(&mut passed);
            match Pin::new(&mut connection).poll_read(context, &mut into) {
                Poll::Ready(_) if into.filled().is_empty() => return Poll::Ready(()),
                Poll::Ready(_) => {}
                Poll::Pending => break,
            }
        }
        _ = Pin::new(&mut connection).poll_flush(context);
        Poll::Pending
    });
    tokio::time::timeout(Duration::from_secs(60), rest).await.expect("it reads to the end");
}
