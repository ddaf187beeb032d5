//! Calls in JSON over HTTP/1.1: streams that go both ways, large bodies and answers. What a call answers is compared
//! with etcd on whole clusters.

use std::time::Duration;

use serde_json::{Value, json};
use tokio::io::{AsyncBufReadExt as _, AsyncReadExt as _, AsyncWriteExt as _, BufReader};
use tokio::net::TcpStream;

use crate::cluster::Cluster;
use crate::world::World;

/// A request in progress, with its response.
struct Call(BufReader<TcpStream>);

impl Call {
    /// Starts a request with a chunked body.
    async fn begin(cluster: &Cluster, path: &str, headers: &str) -> Self {
        let mut stream = TcpStream::connect(cluster.address).await.expect("the proxy listens");
        let head = format!("POST {path} HTTP/1.1\r\nhost: test\r\n{headers}transfer-encoding: chunked\r\n\r\n");
        stream.write_all(head.as_bytes()).await.expect("sent");
        Self(BufReader::new(stream))
    }

    /// Sends a chunk; an empty one is the last.
    async fn say(&mut self, text: &str) {
        let chunk = format!("{:x}\r\n{text}\r\n", text.len());
        self.0.write_all(chunk.as_bytes()).await.expect("sent");
    }

    async fn line(&mut self) -> String {
        let mut line = String::new();
        self.0.read_line(&mut line).await.expect("a line");
        line.trim_end().to_owned()
    }

    /// The status line. Chunks follow.
    async fn status(&mut self) -> String {
        let status = self.line().await;
        while !self.line().await.is_empty() {}
        status
    }

    /// The next chunk; empty: there are no more.
    async fn hear(&mut self) -> String {
        let length = usize::from_str_radix(&self.line().await, 16).expect("a length");
        let mut chunk = vec![0; length];
        self.0.read_exact(&mut chunk).await.expect("a chunk");
        assert_eq!(self.line().await, "");
        String::from_utf8(chunk).expect("UTF-8")
    }

    async fn hear_json(&mut self) -> Value {
        let line = self.hear().await;
        assert!(line.ends_with("}\n"), "one line at once: {line}");
        serde_json::from_str(&line).expect("JSON")
    }
}

/// Status and body of an answer that ends.
async fn post(cluster: &Cluster, path: &str, body: &str) -> (String, Value) {
    let mut stream = TcpStream::connect(cluster.address).await.expect("the proxy listens");
    let length = body.len();
    let request = format!("POST {path} HTTP/1.0\r\nhost: test\r\ncontent-length: {length}\r\n\r\n{body}");
    stream.write_all(request.as_bytes()).await.expect("sent");
    let mut response = String::new();
    stream.read_to_string(&mut response).await.expect("answered");
    let (head, body) = response.split_once("\r\n\r\n").expect("a head");
    (head.lines().next().expect("a status").to_owned(), serde_json::from_str(body).expect("JSON"))
}

#[tokio::test]
async fn a_watch_hears_requests_and_tells_events_as_they_come() {
    let cluster = Cluster::watched(&[]).await;
    let mut watch = Call::begin(&cluster, "/v3/watch", "").await;
    watch.say(r#"{"create_request":{"ke"#).await;
    watch.say(r#"y":"aw=="}} {"create_request":{"key":"bg=="}}"#).await;
    assert_eq!(watch.status().await, "HTTP/1.1 200 OK");
    assert_eq!(watch.hear_json().await["result"]["created"], true);
    assert_eq!(watch.hear_json().await["result"]["watch_id"], "1");
    cluster.world.put("k", "1");
    let event = watch.hear_json().await;
    assert_eq!(event["result"]["events"][0]["kv"]["value"], "MQ==", "{event}");
    watch.say(r#"{"cancel_request":{"watch_id":"1"}}"#).await;
    assert_eq!(watch.hear_json().await["result"]["canceled"], true);
    // A client that has ended its requests still receives events.
    watch.say("").await;
    cluster.world.put("k", "2");
    assert_eq!(watch.hear_json().await["result"]["events"][0]["kv"]["value"], "Mg==");

    assert_eq!(cluster.proxy.in_flight(), 1);
    drop(watch);
    let left = async {
        while cluster.proxy.in_flight() > 0 {
            tokio::time::sleep(Duration::from_millis(5)).await;
        }
    };
    tokio::time::timeout(Duration::from_secs(30), left).await.expect("a client that leaves takes its watches along");
}

#[tokio::test]
async fn a_stream_ends_with_the_reason() {
    let cluster = Cluster::local(&[]).await;
    let mut watch = Call::begin(&cluster, "/v3/watch", "").await;
    watch.say(r#"{"create_request":{"key":"aw=="}}"#).await;
    assert_eq!(watch.status().await, "HTTP/1.1 200 OK");
    assert_eq!(watch.hear_json().await["result"]["created"], true);
    cluster.proxy.stop();
    let stopped = json!({"error": {"code": 14, "message": "etcdserver: server stopped"}});
    assert_eq!((watch.hear_json().await, watch.hear().await.as_str()), (stopped, ""));

    let cluster = Cluster::local(&[]).await;
    let (status, response) = post(&cluster, "/v3/watch", "create").await;
    assert!(status.contains("400"), "{status}");
    let wrong = json!({"error": {"code": 3, "message": "invalid character 'c' looking for beginning of value"}});
    assert_eq!(response, wrong);
}

#[tokio::test]
async fn a_client_that_names_a_time_waits_no_longer() {
    let cluster = Cluster::local(&[]).await;
    let late = json!({"code": 4, "message": "context deadline exceeded"});
    let mut watch = Call::begin(&cluster, "/v3/watch", "grpc-timeout: 300m\r\n").await;
    watch.say(r#"{"create_request":{"key":"aw=="}}"#).await;
    assert_eq!(watch.status().await, "HTTP/1.1 200 OK");
    assert_eq!(watch.hear_json().await["result"]["created"], true);
    assert_eq!((watch.hear_json().await, watch.hear().await.as_str()), (json!({ "error": late }), ""));
    assert_eq!(cluster.proxy.in_flight(), 0);
}

#[tokio::test]
async fn a_connection_rests_as_long_as_its_client_likes() {
    let cluster = Cluster::local(&[]).await;
    let mut stream = TcpStream::connect(cluster.address).await.expect("the proxy listens");
    for _ in 0..2 {
        stream.write_all(b"GET /livez HTTP/1.1\r\nhost: test\r\n\r\n").await.expect("sent");
        let mut response = [0; 512];
        let length = stream.read(&mut response).await.expect("answered");
        assert!(response[..length].starts_with(b"HTTP/1.1 200 OK"), "{}", String::from_utf8_lossy(&response[..length]));
        tokio::time::advance(Duration::from_secs(3600)).await;
        // Every task that is due gets a turn.
        for _ in 0..100 {
            tokio::task::yield_now().await;
        }
    }
}

#[tokio::test]
async fn bodies_are_bounded_and_answers_are_not() {
    let world = World::new(&[]);
    let cluster =
        Cluster::start(world, &[1, 2, 3], Default::default(), |config| config.max_request_bytes = 1 << 10).await;
    let put = |bytes: usize| format!(r#"{{"key":"aw==","value":"{}"}}"#, "AAAA".repeat(bytes / 3));
    let (status, response) = post(&cluster, "/v3/kv/put", &put(600 << 10)).await;
    assert!(status.contains("429"), "{status}");
    assert!(
        response["message"].as_str().is_some_and(|why| why.starts_with("grpc: received message larger")),
        "{response}"
    );
    let (status, response) = post(&cluster, "/v3/kv/put", &put(3 << 20)).await;
    assert!(status.contains("429"), "{status}");
    assert!(response["message"].as_str().is_some_and(|why| why.contains("raise --max-request-bytes")), "{response}");
    let value = "v".repeat(100 << 10);
    for number in 0..7 {
        cluster.world.put(&format!("k{number}"), &value);
    }
    let (status, response) = post(&cluster, "/v3/kv/range", r#"{"key":"aw==","range_end":"bA=="}"#).await;
    assert!(status.contains("200"), "{status}");
    let kvs = response["kvs"].as_array().expect("keys");
    assert_eq!((kvs.len(), &response["count"]), (7, &json!("7")));
    assert!(kvs.iter().all(|kv| kv["value"].as_str().is_some_and(|text| text.len() == value.len().div_ceil(3) * 4)));
}
