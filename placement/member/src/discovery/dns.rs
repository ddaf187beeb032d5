//! Looks up SRV records, with the name servers and search domains of `/etc/resolv.conf`. The C library looks up all other records.

use std::io;

use anyhow::{Context as _, Result};
use hickory_resolver::TokioResolver;
use hickory_resolver::config::{ResolverConfig, ResolverOpts};
use hickory_resolver::lookup::Lookup;
use hickory_resolver::net::runtime::TokioRuntimeProvider;
use hickory_resolver::proto::rr::RData;
use hickory_resolver::system_conf::parse_resolv_conf;

const CONFIG: &str = "/etc/resolv.conf";

pub struct SrvResolver(TokioResolver);

/// Where a service is, by a record.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct SrvTarget {
    /// The host, without a dot at its end.
    pub host: String,
    pub port: u16,
}

impl SrvResolver {
    pub fn of_machine() -> Result<Self> {
        let text = match std::fs::read(CONFIG) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => Vec::new(),
            read => read.with_context(|| format!("cannot read {CONFIG}"))?,
        };
        let (config, options) = parse_config(&text)?;
        Self::new(config, options)
    }

    fn new(config: ResolverConfig, options: ResolverOpts) -> Result<Self> {
        let builder = TokioResolver::builder_with_config(config, TokioRuntimeProvider::default());
        Ok(Self(builder.with_options(options).build()?))
    }

    /// The records of `name`; none if there are none.
    pub async fn services(&self, name: &str) -> Result<Vec<SrvTarget>> {
        // The library reports only its last attempt, so a search domain without records would hide a failure for the name itself.
        let found = match self.look_up(name).await? {
            None => self.look_up(&format!("{}.", name.trim_end_matches('.'))).await?,
            found => found,
        };
        let targets = found.iter().flat_map(Lookup::answers).filter_map(|record| match &record.data {
            // A dot alone says that the service is not there.
            RData::SRV(srv) if !srv.target.is_root() => {
                Some(SrvTarget { host: srv.target.to_ascii().trim_end_matches('.').to_owned(), port: srv.port })
            }
            _ => None,
        });
        Ok(targets.collect())
    }

    async fn look_up(&self, name: &str) -> Result<Option<Lookup>> {
        match self.0.srv_lookup(name).await {
            Err(error) if error.is_no_records_found() => Ok(None),
            found => found.map(Some).with_context(|| format!("cannot look up {name} at the name servers of {CONFIG}")),
        }
    }
}

/// As for etcd and the C library, a file that lists no name server means this machine.
fn parse_config(text: &[u8]) -> Result<(ResolverConfig, ResolverOpts)> {
    let on_this_machine = |_| parse_resolv_conf([text, b"\nnameserver 127.0.0.1\nnameserver ::1\n"].concat());
    parse_resolv_conf(text).or_else(on_this_machine).with_context(|| format!("cannot use {CONFIG}"))
}

#[cfg(test)]
pub mod tests {
    use std::collections::BTreeMap;
    use std::sync::Arc;

    use hickory_resolver::proto::op::{Message, ResponseCode};
    use hickory_resolver::proto::rr::rdata::SRV;
    use hickory_resolver::proto::rr::{Name, Record};
    use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
    use tokio::net::{TcpListener, UdpSocket};

    use super::*;

    /// Records by their name. The server fails for a name with an empty list.
    pub type Zone = BTreeMap<String, Vec<SrvTarget>>;

    /// What a DNS server with these records answers; `room`: bytes that its answer may have.
    fn answer(zone: &Zone, question: &[u8], room: usize) -> Vec<u8> {
        let mut reply = Message::from_vec(question).expect("a question").into_response();
        let name = reply.queries[0].name().clone();
        match zone.get(name.to_ascii().trim_end_matches('.')) {
            Some(services) if services.is_empty() => reply.metadata.response_code = ResponseCode::ServFail,
            Some(services) => reply.answers.extend(services.iter().map(|SrvTarget { host, port }| {
                let target = Name::from_ascii(format!("{host}.")).expect("a name");
                Record::from_rdata(name.clone(), 60, RData::SRV(SRV::new(0, 0, *port, target)))
            })),
            None => reply.metadata.response_code = ResponseCode::NXDomain,
        }
        let whole = reply.to_vec().expect("an answer");
        if whole.len() <= room { whole } else { reply.truncate().to_vec().expect("an answer") }
    }

    /// One port for both protocols. A port that is free for one of them may be in use for the other.
    async fn same_port() -> (UdpSocket, TcpListener) {
        for _ in 0..100 {
            let streams = TcpListener::bind("127.0.0.1:0").await.expect("a port");
            match UdpSocket::bind(streams.local_addr().expect("it is bound")).await {
                Ok(packets) => return (packets, streams),
                Err(error) => assert_eq!(error.kind(), std::io::ErrorKind::AddrInUse),
            }
        }
        panic!("no port is free for both TCP and UDP");
    }

    /// A DNS server on this machine, and a resolver that asks nobody else. It lives as long as the test.
    pub async fn serving(zone: Zone, config: &str) -> SrvResolver {
        let (packets, streams) = same_port().await;
        let server = packets.local_addr().expect("it is bound");
        let zone = Arc::new(zone);
        let same = Arc::clone(&zone);
        tokio::spawn(async move {
            let mut packet = [0; 512];
            while let Ok((length, from)) = packets.recv_from(&mut packet).await {
                packets.send_to(&answer(&zone, &packet[..length], 512), from).await.expect("it is sent");
            }
        });
        tokio::spawn(async move {
            while let Ok((mut stream, _)) = streams.accept().await {
                let mut question = vec![0; stream.read_u16().await.expect("a length").into()];
                stream.read_exact(&mut question).await.expect("a question");
                let answer = answer(&same, &question, usize::MAX);
                stream.write_u16(answer.len() as u16).await.expect("it is sent");
                stream.write_all(&answer).await.expect("it is sent");
            }
        });
        let (mut config, options) = parse_config(config.as_bytes()).expect("a configuration");
        config.name_servers.truncate(1);
        config.name_servers[0].ip = server.ip();
        config.name_servers[0].connections.iter_mut().for_each(|connection| connection.port = server.port());
        SrvResolver::new(config, options).expect("a resolver")
    }

    fn services(count: u16) -> Vec<SrvTarget> {
        (1..=count).map(|port| SrvTarget { host: format!("host-{port}.example.com"), port }).collect()
    }

    #[tokio::test]
    async fn records_are_found_however_many_there_are() {
        let zone =
            [("_few._tcp.example.com".to_owned(), services(3)), ("_many._tcp.example.com".to_owned(), services(40))];
        let resolver = serving(zone.into(), "").await;
        for (name, count) in [("few", 3), ("many", 40), ("no", 0)] {
            let found = resolver.services(&format!("_{name}._tcp.example.com")).await.expect("it is answered");
            assert_eq!(found, services(count), "{name}");
        }
    }

    #[tokio::test]
    async fn short_names_are_looked_up_in_the_machines_domains() {
        let zone = [("_a._tcp.etcd.default.svc.cluster.local".to_owned(), services(1))];
        let resolver = serving(zone.into(), "search other.local default.svc.cluster.local\noptions ndots:5").await;
        assert_eq!(resolver.services("_a._tcp.etcd").await.expect("it is answered"), services(1));
        assert_eq!(resolver.services("_a._tcp.etcd.").await.expect("it is answered"), []);
    }

    #[test]
    fn unknown_lines_are_ignored_and_the_default_server_is_this_machine() {
        let first_server = |text: &str| parse_config(text.as_bytes()).expect(text).0.name_servers[0].ip.to_string();
        assert_eq!(
            first_server("options no-such:1\nwords\nnameserver words\nnameserver 192.0.2.1 # a router"),
            "192.0.2.1"
        );
        assert_eq!(["", "options ndots:5"].map(first_server), ["127.0.0.1", "127.0.0.1"]);
    }

    #[tokio::test]
    async fn a_failure_of_the_server_is_an_error() {
        let resolver =
            serving([("_a._tcp.x".to_owned(), Vec::new())].into(), "search example.com\noptions attempts:1").await;
        let failed = format!("{:#}", resolver.services("_a._tcp.x").await.expect_err("nobody knows"));
        assert!(failed.starts_with("cannot look up _a._tcp.x. at the name servers of /etc/resolv.conf: "), "{failed}");
    }
}
