//! Lookups at name servers on loopback addresses, with the cases in which etcd finds its records.

use std::collections::BTreeMap;

use hickory_resolver::proto::op::Message;
use hickory_resolver::proto::rr::rdata::SRV;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::TcpListener;

use super::*;

/// Records by their name. The server fails for a name with an empty list.
pub type Zone = BTreeMap<String, Vec<SrvTarget>>;

const NAME: &str = "_a._tcp.corp.example";

#[derive(Clone)]
enum NameServer {
    Knows(Zone),
    /// Answers over UDP only after the library would have asked the next server too.
    Slow(Zone),
    /// Gives every query this code, and no record.
    Answers(ResponseCode),
    Silent,
    OnlyTcp(Zone),
}

impl NameServer {
    /// `room`: bytes that the answer may have.
    fn answer(&self, question: &[u8], room: usize) -> Option<Vec<u8>> {
        let mut reply = Message::from_vec(question).expect("a question").into_response();
        let name = reply.queries[0].name().clone();
        match self {
            Self::Silent => return None,
            Self::OnlyTcp(_) if room < usize::MAX => return None,
            Self::Answers(code) => reply.metadata.response_code = *code,
            Self::Knows(zone) | Self::Slow(zone) | Self::OnlyTcp(zone) => {
                match zone.get(name.to_ascii().trim_end_matches('.')) {
                    Some(services) if services.is_empty() => reply.metadata.response_code = ResponseCode::ServFail,
                    Some(services) => reply.answers.extend(services.iter().map(|SrvTarget { host, port }| {
                        let target = Name::from_ascii(format!("{host}.")).expect("a name");
                        Record::from_rdata(name.clone(), 60, RData::SRV(SRV::new(0, 0, *port, target)))
                    })),
                    None => reply.metadata.response_code = ResponseCode::NXDomain,
                }
            }
        }
        let whole = reply.to_vec().expect("an answer");
        Some(if whole.len() <= room { whole } else { reply.truncate().to_vec().expect("an answer") })
    }

    /// Serves for as long as the test runs.
    fn serve(self, (packets, streams): (UdpSocket, TcpListener)) {
        let same = self.clone();
        tokio::spawn(async move {
            let mut packet = [0; 512];
            while let Ok((length, from)) = packets.recv_from(&mut packet).await {
                if matches!(self, Self::Slow(_)) {
                    tokio::time::sleep(Duration::from_millis(100)).await;
                }
                if let Some(answer) = self.answer(&packet[..length], 512) {
                    packets.send_to(&answer, from).await.expect("it is sent");
                }
            }
        });
        tokio::spawn(async move {
            while let Ok((mut stream, _)) = streams.accept().await {
                let mut question = vec![0; stream.read_u16().await.expect("a length").into()];
                stream.read_exact(&mut question).await.expect("a question");
                let answer = same.answer(&question, usize::MAX).unwrap_or_default();
                stream.write_u16(answer.len() as u16).await.expect("it is sent");
                stream.write_all(&answer).await.expect("it is sent");
            }
        });
    }
}

/// One port for both protocols at 127.0.0.1 and the following addresses.
async fn bind(addresses: usize) -> io::Result<(u16, Vec<(UdpSocket, TcpListener)>)> {
    let (mut port, mut sockets) = (0, Vec::new());
    for number in 1..=addresses {
        let streams = TcpListener::bind(format!("127.0.0.{number}:{port}")).await?;
        port = streams.local_addr()?.port();
        sockets.push((UdpSocket::bind(streams.local_addr()?).await?, streams));
    }
    Ok((port, sockets))
}

/// Starts `servers` at 127.0.0.1 and the following addresses, and returns their port.
async fn start(servers: Vec<NameServer>) -> u16 {
    // A port that is free for one socket may be in use for another.
    for _ in 0..100 {
        let Ok((port, sockets)) = bind(servers.len()).await else { continue };
        servers.into_iter().zip(sockets).for_each(|(server, sockets)| server.serve(sockets));
        return port;
    }
    panic!("no port is free for all sockets");
}

/// A resolver that asks only `servers`, with `config` as the rest of its file.
async fn resolver(servers: Vec<NameServer>, config: &str) -> SrvResolver {
    let lines: Vec<String> = (1..=servers.len()).map(|number| format!("nameserver 127.0.0.{number}")).collect();
    SrvResolver::new(&format!("{}\n{config}", lines.join("\n")), start(servers).await).await.expect("a resolver")
}

pub async fn serving(zone: Zone, config: &str) -> SrvResolver {
    resolver(vec![NameServer::Knows(zone)], config).await
}

fn services(count: u16) -> Vec<SrvTarget> {
    (1..=count).map(|port| SrvTarget { host: format!("host-{port}.example.com"), port }).collect()
}

fn zone(name: &str) -> Zone {
    [(name.to_owned(), services(1))].into()
}

#[tokio::test]
async fn records_are_found_however_many_there_are() {
    let zone = [("_few._tcp.example.com".to_owned(), services(3)), ("_many._tcp.example.com".to_owned(), services(40))];
    let resolver = serving(zone.into(), "").await;
    for (name, count) in [("few", 3), ("many", 40), ("no", 0)] {
        let found = resolver.services(&format!("_{name}._tcp.example.com")).await.expect("it is answered");
        assert_eq!(found, services(count), "{name}");
    }
}

#[tokio::test]
async fn short_names_are_looked_up_in_the_machines_domains() {
    let zone = zone("_a._tcp.etcd.default.svc.cluster.local");
    let resolver = serving(zone, "search other.local default.svc.cluster.local\noptions ndots:5").await;
    assert_eq!(resolver.services("_a._tcp.etcd").await.expect("it is answered"), services(1));
    assert_eq!(resolver.services("_a._tcp.etcd.").await.expect("it is answered"), []);
}

#[tokio::test]
async fn ndots_decides_whether_the_name_itself_precedes_the_search_domains() {
    for (ndots, count) in [(2, 1), (3, 2)] {
        let zone = [("_a._tcp.x".to_owned(), services(1)), ("_a._tcp.x.example".to_owned(), services(2))];
        let resolver = serving(zone.into(), &format!("search example.\noptions ndots:{ndots}")).await;
        assert_eq!(resolver.services("_a._tcp.x").await.expect("it is answered"), services(count));
    }
}

#[tokio::test]
async fn name_servers_are_asked_in_the_files_order_until_one_knows() {
    use NameServer::{Answers, Knows, Silent, Slow};
    let found = async |servers| resolver(servers, "options timeout:1").await.services(NAME).await.expect("an answer");
    assert_eq!(found(vec![Slow(zone(NAME)), Answers(ResponseCode::NXDomain)]).await, services(1));
    assert_eq!(found(vec![Answers(ResponseCode::NXDomain), Knows(zone(NAME))]).await, []);
    assert_eq!(found(vec![Silent, Knows(zone(NAME))]).await, services(1));
    for code in [ResponseCode::Refused, ResponseCode::ServFail, ResponseCode::NotImp, ResponseCode::NoError] {
        assert_eq!(found(vec![Answers(code), Slow(zone(NAME))]).await, services(1), "{code}");
    }
}

#[tokio::test]
async fn every_domain_that_etcd_looks_up_is_looked_up() {
    for domain in ["db_main.service.consul", "shop_default", "etcd.localhost", "etcd.invalid", "ab--c.example"] {
        let name = format!("_a._tcp.{domain}");
        assert_eq!(serving(zone(&name), "").await.services(&name).await.expect(domain), services(1), "{domain}");
    }
    let failed = serving(Zone::new(), "").await.services("_a._tcp.a..b").await.expect_err("an empty label");
    assert_eq!(failed.to_string(), "_a._tcp.a..b is no valid domain name: correct --discovery-srv");
}

#[tokio::test]
async fn odd_search_domains_and_options_do_not_prevent_a_lookup() {
    for odd in [".corp.example", "~.", "(none)", "\"a.example\"", "a.example\\032b.example", ".", &"a".repeat(300)] {
        let config = format!("search {odd} example\noptions timeout:0 attempts:0 no-such:1\nwords\nnameserver words");
        let resolver = resolver(vec![NameServer::Slow(zone(NAME))], &config).await;
        for name in [NAME, "_a._tcp.corp"] {
            assert_eq!(resolver.services(name).await.expect(odd), services(1), "{odd}");
        }
    }
}

#[tokio::test]
async fn use_vc_asks_over_tcp() {
    let resolver = resolver(vec![NameServer::OnlyTcp(zone(NAME))], "options use-vc timeout:1").await;
    assert_eq!(resolver.services(NAME).await.expect("it is answered"), services(1));
}

#[tokio::test]
async fn the_default_server_is_this_machine() {
    let resolver = SrvResolver::new("options ndots:1", start(vec![NameServer::Knows(zone(NAME))]).await).await;
    let resolver = resolver.expect("a resolver");
    assert_eq!(resolver.services(NAME).await.expect("it is answered"), services(1));
}

#[tokio::test]
async fn a_failure_of_the_server_is_an_error_unless_another_name_has_records() {
    let mut zone = Zone::from([("_a._tcp.x".to_owned(), Vec::new())]);
    let resolver = serving(zone.clone(), "search example.com\noptions attempts:1").await;
    let failed = format!("{:#}", resolver.services("_a._tcp.x").await.expect_err("nobody knows"));
    assert!(failed.starts_with("cannot look up _a._tcp.x. at the name servers of /etc/resolv.conf: "), "{failed}");
    zone.insert("_a._tcp.x.example.com".to_owned(), services(1));
    let resolver = serving(zone, "search example.com").await;
    assert_eq!(resolver.services("_a._tcp.x").await.expect("it is answered"), services(1));
}
