//! Looks up SRV records, with the name servers and search domains of `/etc/resolv.conf`. The C library looks up all other records.
//!
//! The library parses that file and talks to a server. The order of names and servers is etcd's: the library's own `Resolver` believes
//! the fastest server, gives up at a refusal, and never asks for a name under `.localhost`.

use std::io;
use std::net::SocketAddr;
use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context as _, Result};
use hickory_resolver::config::{NameServerConfig, ResolverOpts};
use hickory_resolver::net::runtime::TokioRuntimeProvider;
use hickory_resolver::net::xfer::FirstAnswer as _;
use hickory_resolver::net::{DnsError, DnsHandle as _, NetError};
use hickory_resolver::proto::op::{DnsRequestOptions, Query, ResponseCode};
use hickory_resolver::proto::rr::{Name, RData, Record, RecordType};
use hickory_resolver::{NameServerPool, PoolContext, TlsConfig};
use resolv_conf::{Config, ScopedIp};
use tokio::net::UdpSocket;

const CONFIG: &str = "/etc/resolv.conf";
const PORT: u16 = 53;

pub struct SrvResolver {
    config: Config,
    /// One pool for each name server, in the file's order.
    servers: Vec<NameServerPool<TokioRuntimeProvider>>,
}

/// Where a service is, by a record.
#[derive(Clone, Debug, PartialEq, Eq, PartialOrd, Ord)]
pub struct SrvTarget {
    /// The host, without a dot at its end.
    pub host: String,
    pub port: u16,
}

impl SrvResolver {
    pub async fn of_machine() -> Result<Self> {
        let text = match std::fs::read(CONFIG) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => Vec::new(),
            read => read.with_context(|| format!("cannot read {CONFIG}"))?,
        };
        Self::new(&String::from_utf8_lossy(&text), PORT).await
    }

    /// As for etcd and the C library, unknown words in `text` are ignored, and a text that lists no name server means this machine.
    async fn new(text: &str, port: u16) -> Result<Self> {
        let config = Config::parse_with_errors(text.as_bytes()).0;
        let mut options = ResolverOpts::default();
        options.timeout = Duration::from_secs(config.timeout.max(1).into());
        // The library's own choice of a port drops the interface of a link-local address.
        options.os_port_selection = true;
        let (context, mut servers) = (Arc::new(PoolContext::new(options, TlsConfig::new()?)), Vec::new());
        for ip in config.get_nameservers_or_local() {
            let bind_addr = link_local_source(&ip).await;
            let mut server =
                if config.use_vc { NameServerConfig::tcp } else { NameServerConfig::udp_and_tcp }(ip.into());
            server
                .connections
                .iter_mut()
                .for_each(|connection| (connection.port, connection.bind_addr) = (port, bind_addr));
            servers.push(NameServerPool::from_config([server], Arc::clone(&context), TokioRuntimeProvider::default()));
        }
        Ok(Self { config, servers })
    }

    /// The records of `name`; none if there are none. A failure counts only if no search domain has records.
    pub async fn services(&self, name: &str) -> Result<Vec<SrvTarget>> {
        Name::from_str_relaxed(name)
            .with_context(|| format!("{name} is no valid domain name: correct --discovery-srv"))?;
        let mut nothing = Ok(Vec::new());
        for name in self.full_names(name) {
            match self.look_up(&name).await {
                Ok(targets) if targets.is_empty() => {}
                Ok(targets) => return Ok(targets),
                failed => {
                    nothing = nothing
                        .and(failed.with_context(|| format!("cannot look up {name} at the name servers of {CONFIG}")))
                }
            }
        }
        nothing
    }

    /// `name` itself and in each search domain, in the order to try them. A domain that yields no valid name is skipped.
    fn full_names(&self, name: &str) -> Vec<Name> {
        let mut domains: Vec<String> = self.config.get_last_search_or_domain().cloned().collect();
        if domains.is_empty() {
            domains.extend(self.config.get_system_domain());
        }
        let has_enough_dots = name.matches('.').count() >= self.config.ndots as usize;
        let mut names: Vec<String> = domains.iter().map(|domain| format!("{name}.{domain}")).collect();
        names.insert(if has_enough_dots { 0 } else { names.len() }, name.to_owned());
        // A name that ends with a dot is complete: with a domain it has an empty label.
        names.iter().filter_map(|name| Name::from_str_relaxed(name).ok()?.append_domain(&Name::root()).ok()).collect()
    }

    /// Asks one server after the other, until one knows whether `name` has records.
    async fn look_up(&self, name: &Name) -> Result<Vec<SrvTarget>, NetError> {
        let mut last = Ok(Vec::new());
        for server in (0..self.config.attempts.max(1)).flat_map(|_| &self.servers) {
            let query = Query::query(name.clone(), RecordType::SRV);
            last = match server.lookup(query, DnsRequestOptions::default()).first_answer().await {
                Ok(response) => return Ok(response.answers.iter().filter_map(target).collect()),
                Err(NetError::Dns(DnsError::NoRecordsFound(none))) => match (none.response_code, none.soa) {
                    // A server that does not resolve names for others only refers to the next one.
                    (ResponseCode::NoError, None) => Ok(Vec::new()),
                    _ => return Ok(Vec::new()),
                },
                Err(error) => Err(error),
            };
        }
        last
    }
}

fn target(record: &Record) -> Option<SrvTarget> {
    let RData::SRV(srv) = &record.data else { return None };
    let host = srv.target.to_ascii().trim_end_matches('.').to_owned();
    // A dot alone says that the service is not there.
    (!host.is_empty()).then_some(SrvTarget { host, port: srv.port })
}

/// This machine's address on the interface of a server such as `fe80::1%eth0`. The library takes no interface with a server's address.
/// Without a source, the query fails, and the next server is asked.
async fn link_local_source(server: &ScopedIp) -> Option<SocketAddr> {
    let ScopedIp::V6(_, Some(_)) = server else { return None };
    let socket = UdpSocket::bind("[::]:0").await.ok()?;
    socket.connect((server.to_string(), PORT)).await.ok()?;
    let mut source = socket.local_addr().ok()?;
    source.set_port(0);
    Some(source)
}

#[cfg(test)]
pub mod tests;
