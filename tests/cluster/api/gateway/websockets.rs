//! Calls through websockets.

use std::time::Duration;

use futures::{SinkExt as _, StreamExt as _};
use tokio::net::TcpStream;
use tokio::time::timeout;
use tokio_tungstenite::tungstenite::client::IntoClientRequest as _;
use tokio_tungstenite::tungstenite::http::{HeaderName, HeaderValue};
use tokio_tungstenite::tungstenite::{Error, Message};
use tokio_tungstenite::{WebSocketStream, client_async};

use crate::harness::TestCluster;

/// Nothing here takes longer.
const WAIT_TIMEOUT: Duration = Duration::from_secs(30);

/// A websocket on a path below `/v3/`.
struct Socket(WebSocketStream<TcpStream>);

impl Socket {
    async fn open(cluster: &TestCluster, path: &str, headers: &[(&'static str, &'static str)]) -> Result<Self, Error> {
        let address = cluster.endpoints[0].strip_prefix("http://").expect("a URL of ours");
        let mut request = format!("ws://{address}/v3/{path}").into_client_request()?;
        for (name, value) in headers {
            request.headers_mut().insert(HeaderName::from_static(name), HeaderValue::from_static(value));
        }
        let stream = TcpStream::connect(address).await?;
        Ok(Self(client_async(request, stream).await?.0))
    }

    async fn send_json(&mut self, json: &'static str) {
        self.0.send(Message::text(json)).await.expect("sent");
    }

    /// What is said next; empty when the socket is closed.
    async fn receive(&mut self) -> String {
        let next = timeout(WAIT_TIMEOUT, self.0.next()).await.expect("in time");
        match next {
            Some(Ok(Message::Text(text))) => text.to_string(),
            Some(Ok(Message::Close(_))) | None => String::new(),
            other => panic!("{other:?}"),
        }
    }
}

#[tokio::test]
async fn calls_go_through_websockets() {
    let cluster = TestCluster::dev(&["--cors=http://a.example"]);
    let browser = ("user-agent", "Mozilla/5.0");
    let mut watch =
        Socket::open(&cluster, "watch", &[browser, ("origin", "http://a.example")]).await.expect("it is open");
    watch.send_json(r#"{"create_request":{"key":"Zm9v"}}"#).await;
    assert!(watch.receive().await.contains(r#""created":true"#));

    let mut put = Socket::open(&cluster, "kv/put", &[("sec-websocket-protocol", "Bearer, none")]).await.expect("open");
    // A message may come bit by bit.
    put.send_json(r#"{"key":"Zm9v","#).await;
    put.send_json(r#""value":"YmFy"}"#).await;
    let answer = put.receive().await;
    assert!(answer.starts_with(r#"{"header":{"#) && !answer.ends_with('\n'), "{answer}");
    assert_eq!(put.receive().await, "", "it has had its answer");
    let event = watch.receive().await;
    assert!(event.contains(r#""value":"YmFy""#), "{event}");

    let mut wrong = Socket::open(&cluster, "kv/put", &[("origin", "http://etcd:2379")])
        .await
        .expect("a program may send any origin");
    wrong.send_json("{}").await;
    assert!(wrong.receive().await.contains("key is not provided"));

    for (path, header, status) in
        [("watch", ("origin", "http://evil.example"), 403), ("kv/nothing", ("accept", "*/*"), 404)]
    {
        match Socket::open(&cluster, path, &[browser, header]).await {
            Err(Error::Http(response)) => assert_eq!(response.status(), status, "{path} {header:?}"),
            other => panic!("{path} {header:?}: open: {}", other.is_ok()),
        }
    }
}
