//! SRV records, asked for as the machine's own resolver would: `/etc/resolv.conf` says which servers are asked, for how
//! long, and what is added to short names.
//!
//! Each name is asked for at one server after the other until one knows whether it exists. The first name with records
//! counts. An answer that does not fit into a packet is asked for again over TCP.
//!
//! Deliberately absent: a cache, as there is one question in the life of a member; and other records, which the C library
//! looks up.

use std::io;
use std::net::{IpAddr, Ipv4Addr, Ipv6Addr, SocketAddr, ToSocketAddrs as _};
use std::time::Duration;

use braid_world::world;
use resolv_conf::Config;
use simple_dns::rdata::RData;
use simple_dns::{
    CLASS, Name, Packet, PacketFlag, QCLASS, QTYPE, Question, RCODE, SimpleDnsError, TYPE, header_buffer,
};
use thiserror::Error;
use tokio::io::{AsyncReadExt as _, AsyncWriteExt as _};
use tokio::net::{TcpStream, UdpSocket};

/// How the machine resolves names.
const CONFIG: &str = "/etc/resolv.conf";
/// Where DNS servers listen.
const PORT: u16 = 53;
/// How many of the listed servers are asked, as by the C library.
const SERVERS_MAX: usize = 3;
/// Bytes of an answer that comes in one packet.
const PACKET_BYTES: usize = 4096;

/// Who is asked.
#[derive(Debug)]
pub struct SrvResolver {
    servers: Vec<SocketAddr>,
    config: Config,
}

/// Where a service is, by a record.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct SrvTarget {
    /// The host, without a dot at its end.
    pub host: String,
    pub port: u16,
}

/// Why nobody knows whether there are records.
#[derive(Debug, Error)]
pub enum DnsError {
    #[error("cannot read {CONFIG}: {0}")]
    Config(io::Error),
    #[error("cannot look up {name} in DNS: {server}: {fault}")]
    Unanswered { name: String, server: SocketAddr, fault: DnsQueryError },
}

/// Why a server has not answered a question.
#[derive(Debug, Error)]
pub enum DnsQueryError {
    #[error("no response within {0:?}")]
    TimedOut(Duration),
    #[error("{0}")]
    Unreachable(#[from] io::Error),
    #[error("{0}")]
    Garbled(#[from] SimpleDnsError),
    #[error("the server returned {0:?}")]
    Refused(RCODE),
}

/// What a packet says.
enum DnsResponse {
    Services(Vec<SrvTarget>),
    /// There are more than it could hold.
    Truncated,
    /// It belongs to another question.
    Stray,
}

impl SrvResolver {
    pub fn of_machine() -> Result<Self, DnsError> {
        let text = match std::fs::read(CONFIG) {
            // Without the file the machine asks itself, as with one that names no server.
            Err(error) if error.kind() == io::ErrorKind::NotFound => Vec::new(),
            read => read.map_err(DnsError::Config)?,
        };
        // Like the C library, it passes over lines that it does not know.
        let (mut config, _) = Config::parse_with_errors(&text);
        config.glibc_normalize();
        Ok(Self { servers: servers(&String::from_utf8_lossy(&text)), config })
    }

    /// The records of `name`; none if there are none.
    pub async fn services(&self, name: &str) -> Result<Vec<SrvTarget>, DnsError> {
        let mut unanswered = None;
        for name in self.names(name) {
            match self.services_of(&name).await {
                Ok(services) if services.is_empty() => {}
                Ok(services) => return Ok(services),
                Err(error) => unanswered = unanswered.or(Some(error)),
            }
        }
        unanswered.map_or(Ok(Vec::new()), Err)
    }

    /// What `name` may stand for, the likeliest first.
    fn names(&self, name: &str) -> Vec<String> {
        if name.ends_with('.') {
            return vec![name.to_owned()];
        }
        let domains = self.config.get_last_search_or_domain().map(|domain| domain.trim_matches('.'));
        let mut names: Vec<String> =
            domains.filter(|domain| !domain.is_empty()).map(|domain| format!("{name}.{domain}")).collect();
        let is_long = name.matches('.').count() >= self.config.ndots as usize;
        names.insert(if is_long { 0 } else { names.len() }, name.to_owned());
        names
    }

    async fn services_of(&self, name: &str) -> Result<Vec<SrvTarget>, DnsError> {
        let time_limit = Duration::from_secs(u64::from(self.config.timeout.max(1)));
        let rounds = (0..self.config.attempts.max(1)).flat_map(|_| &self.servers);
        let mut unanswered = None;
        for server in rounds {
            let asked = tokio::time::timeout(time_limit, query_server(*server, name)).await;
            match asked.unwrap_or(Err(DnsQueryError::TimedOut(time_limit))) {
                Ok(services) => return Ok(services),
                Err(fault) => unanswered = Some(DnsError::Unanswered { name: name.to_owned(), server: *server, fault }),
            }
        }
        Err(unanswered.expect("there is a server, and it is asked"))
    }
}

/// The name servers that a config file lists; without any, the machine itself. They are not taken from [`Config`], which has no addresses
/// for sockets, and drops servers behind an interface such as `br-lan`.
fn servers(config: &str) -> Vec<SocketAddr> {
    let listed = config.lines().filter_map(|line| {
        let mut words = line.split(['#', ';']).next()?.split_whitespace();
        words.next().filter(|word| *word == "nameserver")?;
        address(words.next()?)
    });
    let listed: Vec<SocketAddr> = listed.take(SERVERS_MAX).collect();
    if listed.is_empty() {
        vec![(Ipv4Addr::LOCALHOST, PORT).into(), (Ipv6Addr::LOCALHOST, PORT).into()]
    } else {
        listed
    }
}

/// Parses the address of a server. It may name the interface behind which the server is: `fe80::1%eth0`. An interface that the machine does
/// not have is ignored, and so is an IPv4 address with an interface, as by the C library.
fn address(text: &str) -> Option<SocketAddr> {
    let (ip, zone) = text.split_once('%').map_or((text, None), |(ip, zone)| (ip, Some(zone)));
    let ip: IpAddr = ip.parse().ok()?;
    if zone.is_some() && ip.is_ipv4() {
        return None;
    }
    // This looks up the interface only. Text that is not an address, which it would look up in DNS, has been rejected.
    let behind = zone.and_then(|_| (text, PORT).to_socket_addrs().ok()?.next());
    Some(behind.unwrap_or_else(|| SocketAddr::new(ip, PORT)))
}

async fn query_server(server: SocketAddr, name: &str) -> Result<Vec<SrvTarget>, DnsQueryError> {
    let id = world::random_u64() as u16;
    let question = encode_query(id, name)?;
    let any: SocketAddr =
        if server.is_ipv4() { (Ipv4Addr::UNSPECIFIED, 0).into() } else { (Ipv6Addr::UNSPECIFIED, 0).into() };
    let socket = UdpSocket::bind(any).await?;
    socket.connect(server).await?;
    socket.send(&question).await?;
    let mut packet = [0; PACKET_BYTES];
    loop {
        let length = socket.recv(&mut packet).await?;
        match read(id, &packet[..length])? {
            DnsResponse::Services(services) => return Ok(services),
            DnsResponse::Truncated => return query_over_tcp(server, id, &question).await,
            DnsResponse::Stray => {}
        }
    }
}

async fn query_over_tcp(server: SocketAddr, id: u16, question: &[u8]) -> Result<Vec<SrvTarget>, DnsQueryError> {
    let mut stream = TcpStream::connect(server).await?;
    let length = u16::try_from(question.len()).expect("names are short");
    stream.write_all(&[&length.to_be_bytes(), question].concat()).await?;
    let mut answer = vec![0; stream.read_u16().await?.into()];
    stream.read_exact(&mut answer).await?;
    match read(id, &answer)? {
        DnsResponse::Services(services) => Ok(services),
        DnsResponse::Truncated | DnsResponse::Stray => Err(SimpleDnsError::InsufficientData.into()),
    }
}

fn encode_query(id: u16, name: &str) -> Result<Vec<u8>, SimpleDnsError> {
    let mut packet = Packet::new_query(id);
    packet.set_flags(PacketFlag::RECURSION_DESIRED);
    let (kind, class) = (QTYPE::TYPE(TYPE::SRV), QCLASS::CLASS(CLASS::IN));
    packet.questions.push(Question::new(Name::new(name)?, kind, class, false));
    packet.build_bytes_vec()
}

fn read(id: u16, packet: &[u8]) -> Result<DnsResponse, DnsQueryError> {
    if header_buffer::id(packet)? != id || !header_buffer::has_flags(packet, PacketFlag::RESPONSE)? {
        return Ok(DnsResponse::Stray);
    }
    // Its end may be missing, so that the rest cannot be read.
    if header_buffer::has_flags(packet, PacketFlag::TRUNCATION)? {
        return Ok(DnsResponse::Truncated);
    }
    let packet = Packet::parse(packet)?;
    match packet.rcode() {
        RCODE::NoError => {}
        RCODE::NameError => return Ok(DnsResponse::Services(Vec::new())),
        other => return Err(DnsQueryError::Refused(other)),
    }
    let service = |record: &simple_dns::ResourceRecord| match &record.rdata {
        // A dot alone says that the service is not there.
        RData::SRV(found) => Some(SrvTarget { host: found.target.to_string(), port: found.port }),
        _ => None,
    };
    let services = packet.answers.iter().filter_map(service).filter(|service| !service.host.is_empty());
    Ok(DnsResponse::Services(services.collect()))
}

#[cfg(test)]
pub mod tests {
    use std::collections::BTreeMap;
    use std::net::SocketAddrV6;
    use std::sync::Arc;

    use simple_dns::ResourceRecord;
    use simple_dns::rdata::SRV;
    use tokio::net::TcpListener;

    use super::*;

    /// Records by their name.
    pub type Zone = BTreeMap<String, Vec<SrvTarget>>;

    /// What a DNS server with these records answers; `room`: bytes that its answer may have.
    fn answer(zone: &Zone, question: &[u8], room: usize) -> Vec<u8> {
        let question = Packet::parse(question).expect("a question");
        let name = question.questions[0].qname.to_string();
        let mut reply = question.clone().into_reply();
        match zone.get(&name) {
            Some(services) if services.is_empty() => *reply.rcode_mut() = RCODE::ServerFailure,
            Some(services) => reply.answers.extend(services.iter().map(|SrvTarget { host, port }| {
                let target = Name::new(host).expect("a name");
                let record = SRV { priority: 0, weight: 0, port: *port, target };
                ResourceRecord::new(Name::new(&name).expect("a name"), CLASS::IN, 60, RData::SRV(record))
            })),
            None => *reply.rcode_mut() = RCODE::NameError,
        }
        let whole = reply.build_bytes_vec().expect("an answer");
        if whole.len() <= room {
            return whole;
        }
        reply.answers.clear();
        reply.set_flags(PacketFlag::TRUNCATION);
        reply.build_bytes_vec().expect("an answer")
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
        SrvResolver { servers: vec![server], config: Config::parse(config).expect("a configuration") }
    }

    fn services(count: u16) -> Vec<SrvTarget> {
        (1..=count).map(|port| SrvTarget { host: format!("host-{port}.example.com"), port }).collect()
    }

    #[test]
    fn servers_are_asked_through_their_interface() {
        let ip = |text: &str| SocketAddr::new(text.parse().expect("an address"), PORT);
        // On Linux, the loopback interface has the number 1.
        let router = SocketAddrV6::new("fe80::1".parse().expect("an address"), PORT, 0, 1).into();
        let config = "search example.com\nnameserver fe80::1%lo # the router\nnameserver fe80::2%no-such\n; nameserver \
                      192.0.2.9\nnameserver words\nnameserver 192.0.2.8%lo\nnameserver 192.0.2.1\nnameserver 192.0.2.2\n";
        assert_eq!(servers(config), [router, ip("fe80::2"), ip("192.0.2.1")]);
        assert_eq!(servers("options ndots:5"), [ip("127.0.0.1"), ip("::1")]);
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
        assert_eq!(resolver.names("a.b.c.d.e.f")[0], "a.b.c.d.e.f");
    }

    #[tokio::test]
    async fn a_server_that_fails_is_named() {
        let mut resolver = serving([("_a._tcp.x".to_owned(), Vec::new())].into(), "options attempts:1 timeout:1").await;
        let failed = resolver.services("_a._tcp.x").await.expect_err("nobody knows").to_string();
        assert!(failed.contains(&format!("{}: the server returned ServerFailure", resolver.servers[0])), "{failed}");
        let silent = UdpSocket::bind("127.0.0.1:0").await.expect("a port");
        resolver.servers.insert(0, silent.local_addr().expect("it is bound"));
        assert_eq!(resolver.services("_b._tcp.x").await.expect("the second one is asked"), []);
    }
}
