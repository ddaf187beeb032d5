//! etcd's API as JSON, compared with what etcd has answered.

use std::io::{Read as _, Write as _};
use std::net::TcpStream;
use std::time::Duration;

use crate::harness::{TestCluster, http_get};

mod websockets;

/// Requests and what etcd 3.7.1 answers, one after the other on an empty cluster. `GATEWAY_OF=http://127.0.0.1:2379`,
/// with a fresh etcd there, has the test below write them anew.
const ANSWERS: &str = include_str!("gateway/answers.txt");
/// What differs from cluster to cluster, or with time.
const OWN: [&str; 6] = ["cluster_id", "member_id", "raft_term", "memberID", "token", "TTL"];

/// Somebody who asks a server over HTTP.
pub struct GatewayClient {
    /// `host:port`.
    address: String,
    /// The last one that it was given.
    token: String,
}

impl GatewayClient {
    /// Asks the server at `url`.
    pub fn new(url: &str) -> Self {
        Self { address: url.strip_prefix("http://").expect("a URL of ours").to_owned(), token: String::new() }
    }

    /// Status and body. HTTP/1.0 has no chunks; of an endless answer so many lines are read.
    pub fn ask(&self, what: &str, headers: &str, body: &str, lines: Option<usize>) -> (String, String) {
        let mut stream = TcpStream::connect(&self.address).expect("it listens");
        stream.set_read_timeout(Some(Duration::from_secs(30))).expect("a timeout");
        let length = body.len();
        write!(stream, "{what} HTTP/1.0\r\nHost: test\r\n{headers}Content-Length: {length}\r\n\r\n{body}")
            .expect("sent");
        let (mut answer, mut part) = (Vec::new(), [0; 4096]);
        loop {
            let read = stream.read(&mut part).unwrap_or_else(|error| panic!("{what} {body}: {error}"));
            answer.extend_from_slice(&part[..read]);
            let text = String::from_utf8_lossy(&answer);
            let (head, body) = text.split_once("\r\n\r\n").unwrap_or((&text, ""));
            if read == 0 || lines.is_some_and(|lines| body.matches('\n').count() >= lines) {
                return (head.split(' ').nth(1).unwrap_or_default().to_owned(), body.to_owned());
            }
        }
    }

    /// An entry of the table with what this server answers.
    fn answer(&mut self, entry: &str) -> String {
        let asked: Vec<&str> = entry.lines().filter(|line| !line.starts_with('<')).collect();
        let words: Vec<&str> = asked[0].split(' ').collect();
        let [method, path, options @ ..] = &words[..] else { return asked[0].to_owned() };
        if *method == "#" {
            return asked[0].to_owned();
        }
        let lines = options.iter().find_map(|option| option.strip_prefix("lines=")).map(|count| count.parse().unwrap());
        let headers = match options.last() {
            Some(&"token") => format!("Authorization: {}\r\n", self.token),
            Some(&"bearer") => format!("Authorization: Bearer {}\r\n", self.token),
            Some(&"nonsense") => "Authorization: nonsense\r\n".to_owned(),
            _ => String::new(),
        };
        let body = asked.get(1).map_or("", |body| &body[2..]);
        let (status, body) = self.ask(&format!("{method} {path}"), &headers, body, lines);
        let body = without_spaces(&body);
        if let Some((_, token)) = body.split_once("\"token\":\"") {
            self.token = token.split('"').next().unwrap_or_default().to_owned();
        }
        let said = std::iter::once(status.as_str()).chain(body.lines());
        let said = said.map(|line| format!("< {}", OWN.iter().fold(line.to_owned(), |line, name| hide(&line, name))));
        asked.into_iter().map(str::to_owned).chain(said).collect::<Vec<_>>().join("\n")
    }
}

/// etcd puts spaces behind commas or does not, as it was built.
fn without_spaces(json: &str) -> String {
    let (mut in_text, mut escaped) = (false, false);
    let mut keep = |char: char| {
        let keep = in_text || char != ' ';
        in_text ^= char == '"' && !escaped;
        escaped = char == '\\' && !escaped;
        keep
    };
    json.replace('\u{a0}', " ").chars().filter(|char| keep(*char)).collect()
}

fn hide(line: &str, name: &str) -> String {
    let field = format!("\"{name}\":\"");
    let mut parts = line.split(&field);
    let first = parts.next().unwrap_or_default().to_owned();
    parts.fold(first, |text, part| format!("{text}{field}*\"{}", part.split_once('"').map_or("", |(_, rest)| rest)))
}

#[test]
fn answers_are_those_of_etcd() {
    if let Ok(url) = std::env::var("GATEWAY_OF") {
        let mut etcd = GatewayClient::new(&url);
        let responses: Vec<String> = ANSWERS.trim_end().split("\n\n").map(|entry| etcd.answer(entry)).collect();
        let path = "tests/cluster/api/gateway/answers.txt";
        return std::fs::write(path, responses.join("\n\n") + "\n").expect("written");
    }
    let cluster = TestCluster::dev(&["--bcrypt-cost", "4"]);
    let mut client = GatewayClient::new(&cluster.endpoints[0]);
    let others: Vec<String> = ANSWERS
        .trim_end()
        .split("\n\n")
        .filter_map(|etcds| Some(client.answer(etcds)).filter(|ours| ours != etcds).map(|ours| (etcds, ours)))
        .map(|(etcds, ours)| format!("etcd:\n{etcds}\nbraid:\n{ours}"))
        .collect();
    assert!(others.is_empty(), "{} answers are not etcd's:\n\n{}", others.len(), others.join("\n\n"));
    let (_, metrics) = http_get(&cluster.endpoints[0], "/metrics").expect("metrics");
    let counted = r#"grpc_server_handled_total{grpc_service="etcdserverpb.Watch",grpc_method="Watch""#;
    assert!(metrics.contains(counted), "calls in JSON are counted like others");
}

#[test]
fn by_default_pages_of_other_origins_neither_read_nor_write() {
    let cluster = TestCluster::dev(&[]);
    let client = GatewayClient::new(&cluster.endpoints[0]);
    let status = |headers: &str| client.ask("POST /v3/kv/put", headers, r#"{"key":"YQ=="}"#, None).0;
    assert_eq!(status(""), "200", "a program may call the server by any name");
    assert_eq!(status("Origin: https://other.example\r\nSec-Fetch-Site: cross-site\r\n"), "403");
    // `ask` calls the server "test", as a page would whose domain was pointed to this machine.
    assert_eq!(status("Origin: http://test\r\n"), "403");
}

#[test]
fn flags_close_the_gateway_and_limit_origins_and_hosts() {
    let flags = ["--enable-grpc-gateway=false", "--host-whitelist=localhost,127.0.0.1", "--cors=http://a.example"];
    let cluster = TestCluster::dev(&flags);
    let client = GatewayClient::new(&cluster.endpoints[0]);
    let ask = |what: &str, headers: &str| client.ask(what, headers, "{}", None);
    // `ask` calls the server "test".
    let (status, why) = ask("GET /version", "");
    assert!(status == "421" && why.contains("--host-whitelist"), "{status}: {why}");
    let status = http_get(&cluster.endpoints[0], "/v3/kv/range").expect("an answer").0;
    assert_eq!(status, 404, "there is no gateway");
    assert_eq!(http_get(&cluster.endpoints[0], "/version").expect("an answer").0, 200);
}
