//! A connection takes about as much memory as it is charged, whatever it has received or sent before.

use std::fs;

use base64::Engine as _;
use base64::engine::general_purpose::STANDARD;
use futures::{SinkExt as _, StreamExt as _};
use serde_json::json;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::TcpStream;
use tokio_tungstenite::client_async;
use tokio_tungstenite::tungstenite::Message;

use crate::harness::{TestCluster, wait_for};

const CONNECTIONS: usize = 400;
/// Twice the charge of a connection with one watch, because the process allocates other things too.
const EACH_BYTES_MAX: usize = 76 << 10;
const VALUE_BYTES: usize = 150_000;

fn heap_bytes(pid: u32) -> usize {
    let status = fs::read_to_string(format!("/proc/{pid}/status")).expect("it runs");
    let kib =
        status.lines().find_map(|line| line.strip_prefix("RssAnon:")?.strip_suffix("kB")?.trim().parse::<usize>().ok());
    kib.expect("a size") << 10
}

/// Posts `body` on a connection that stays open, and reads the response up to `until`.
async fn post(stream: &mut TcpStream, path: &str, body: &str, until: &str) {
    let request =
        format!("POST /v3/{path} HTTP/1.1\r\nHost: 127.0.0.1\r\nContent-Length: {}\r\n\r\n{body}", body.len());
    stream.write_all(request.as_bytes()).await.expect("sent");
    let mut response = Vec::new();
    while !String::from_utf8_lossy(&response[response.len().saturating_sub(512)..]).contains(until) {
        assert!(stream.read_buf(&mut response).await.expect("a response") > 0, "the connection has ended");
    }
}

/// Opens many connections with `connect`, and waits until each of them takes little memory.
async fn assert_small<T>(pid: u32, connect: impl AsyncFn() -> T) {
    // The first ones fill the caches of the store and of the allocator.
    for _ in 0..20 {
        connect().await;
    }
    let (before, mut open) = (heap_bytes(pid), Vec::new());
    for _ in 0..CONNECTIONS {
        open.push(connect().await);
    }
    let each = || heap_bytes(pid).saturating_sub(before) / CONNECTIONS;
    wait_for(&format!("connections of {} bytes to shrink", each()), || (each() <= EACH_BYTES_MAX).then_some(()));
}

#[tokio::test(flavor = "multi_thread", worker_threads = 2)]
async fn gateway_connections_keep_no_large_buffers() {
    let mut cluster = TestCluster::dev(&["--stores", "1"]);
    let pid = cluster.process("dev").pid();
    let address = cluster.endpoints[0].trim_start_matches("http://");
    let tcp = async || TcpStream::connect(address).await.expect("it listens");
    let put = json!({ "key": "aw==", "value": STANDARD.encode(vec![7; VALUE_BYTES]) });
    post(&mut tcp().await, "kv/put", &put.to_string(), "revision").await;

    let large_get = format!(r#"{{"key":"aw=="{}}}"#, " ".repeat(VALUE_BYTES));
    let http = async || {
        let mut stream = tcp().await;
        post(&mut stream, "kv/range", &large_get, r#""count""#).await;
        stream
    };
    let websocket = async || {
        let (mut socket, _) = client_async(format!("ws://{address}/v3/watch"), tcp().await).await.expect("upgraded");
        socket.send(Message::text(r#"{"create_request":{"key":"aw==","start_revision":1}}"#)).await.expect("sent");
        while socket.next().await.expect("open").expect("a message").len() < VALUE_BYTES {}
        socket
    };
    assert_small(pid, websocket).await;
    assert_small(pid, http).await;
}
