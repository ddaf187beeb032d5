//! Addresses in etcd's URL flags.

use std::cmp::Ordering;
use std::fmt;
use std::net::{IpAddr, Ipv6Addr};
use std::path::Path;
use std::str::FromStr;

use crate::address::{AddressError, Scheme, host_port, host_port_or_file};
use crate::user_input::trim_input;

/// `http://host:port` or `https://host:port`; for clients also `unix://path` or `unixs://path`. Two are equal if they have the same
/// address, with or without TLS.
#[derive(Clone, Debug)]
pub struct Url {
    /// `host:port`, or the path.
    pub addr: String,
    /// Whether it uses TLS, and what `addr` is.
    pub scheme: Scheme,
}

impl PartialEq for Url {
    fn eq(&self, other: &Self) -> bool {
        self.addr == other.addr
    }
}

impl Eq for Url {}

impl PartialOrd for Url {
    fn partial_cmp(&self, other: &Self) -> Option<Ordering> {
        Some(self.cmp(other))
    }
}

impl Ord for Url {
    fn cmp(&self, other: &Self) -> Ordering {
        self.addr.cmp(&other.addr)
    }
}

impl Url {
    /// A process's address without a scheme, as in directories and messages: a cluster uses TLS everywhere or nowhere.
    pub fn of_address(addr: String) -> Self {
        Self { addr, scheme: Scheme::Http }
    }

    /// Parses an address for clients, which may be a socket.
    pub fn or_socket(text: &str) -> Result<Self, AddressError> {
        host_port_or_file(trim_input(text)).map(|(scheme, addr)| Self { addr, scheme })
    }

    /// The same place without TLS, as in directories and ids.
    pub fn without_tls(&self) -> Self {
        Self::of_address(self.addr.clone())
    }

    pub fn has_tls(&self) -> bool {
        matches!(self.scheme, Scheme::Https | Scheme::Unixs)
    }

    pub fn socket(&self) -> Option<&Path> {
        matches!(self.scheme, Scheme::Unix | Scheme::Unixs).then(|| Path::new(&self.addr))
    }

    pub fn host(&self) -> &str {
        match self.socket() {
            Some(_) => "localhost",
            None => self.addr.rsplit_once(':').map_or(self.addr.as_str(), |(host, _)| host),
        }
    }

    /// Whether the host stands for all addresses of the machine. That is fine for listening, but useless as an advertised address.
    pub fn is_wildcard(&self) -> bool {
        matches!(self.host(), "0.0.0.0" | "[::]")
    }
}

impl FromStr for Url {
    type Err = AddressError;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        host_port(trim_input(text)).map(|(scheme, addr)| Self { addr, scheme })
    }
}

impl fmt::Display for Url {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        let scheme = match self.scheme {
            Scheme::Http => "http",
            Scheme::Https => "https",
            Scheme::Unix => "unix",
            Scheme::Unixs => "unixs",
        };
        write!(f, "{scheme}://{}", self.addr)
    }
}

/// An address in `--endpoints`, which may also be `host:port`, as in etcdctl.
#[derive(Clone, Debug, PartialEq, Eq)]
pub enum EndpointArg {
    Url(Url),
    /// Without a scheme: it uses TLS if certificates are given.
    Address(Url),
}

impl FromStr for EndpointArg {
    type Err = AddressError;

    fn from_str(text: &str) -> Result<Self, Self::Err> {
        let text = trim_input(text);
        if text.contains("://") || text.starts_with("unix:") || text.starts_with("unixs:") {
            Url::or_socket(text).map(Self::Url)
        } else {
            format!("http://{text}").parse().map(Self::Address)
        }
    }
}

impl EndpointArg {
    /// The address. `has_certificates`: whether certificates are given.
    pub fn url(&self, has_certificates: bool) -> Url {
        match self {
            Self::Url(url) => url.clone(),
            Self::Address(url) => {
                let scheme = if has_certificates { Scheme::Https } else { Scheme::Http };
                Url { scheme, ..url.clone() }
            }
        }
    }
}

/// Parses a host name or address, also from a URL or `host:port`.
pub fn host(text: &str) -> Result<String, String> {
    let given = trim_input(text);
    let given = given.split_once("://").map_or(given, |(_, rest)| rest).trim_end_matches('/');
    let is_port = |port: &str| port.parse::<u16>().is_ok();
    let host = match given.rsplit_once(':') {
        Some((host, port)) if is_port(port) && given.parse::<Ipv6Addr>().is_err() => host,
        _ => given,
    };
    let host = host.strip_prefix('[').and_then(|host| host.strip_suffix(']')).unwrap_or(host);
    let is_part = |part: &str| {
        !part.is_empty() && part.chars().all(|letter| letter.is_ascii_alphanumeric() || "-_".contains(letter))
    };
    let is_name = host.strip_prefix("*.").unwrap_or(host).split('.').all(is_part);
    if is_name || host.parse::<IpAddr>().is_ok() {
        return Ok(host.to_owned());
    }
    Err(format!("{text:?} is neither a host name nor an address; separate several with commas"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn hosts_are_found_in_what_people_copy() {
        for text in ["a.example", " a.example", "\"a.example\r", "a.example:2379", "https://a.example:2379/"] {
            assert_eq!(host(text).as_deref(), Ok("a.example"), "{text:?}");
        }
        for text in ["::1", "[::1]", "[::1]:2379", "http://[::1]:2379"] {
            assert_eq!(host(text).as_deref(), Ok("::1"), "{text:?}");
        }
        assert_eq!((host("*.a.example"), host("127.0.0.1")), (Ok("*.a.example".into()), Ok("127.0.0.1".into())));
        for text in ["", "localhost 127.0.0.1", "a..b", "a/b", "*"] {
            assert!(host(text).expect_err(text).contains("neither a host name"), "{text:?}");
        }
    }

    #[test]
    fn an_endpoint_needs_no_scheme() {
        let read =
            |text: &str, has_certificates| text.parse::<EndpointArg>().map(|it| it.url(has_certificates).to_string());
        for text in ["127.0.0.1:2379", " http://127.0.0.1:2379"] {
            assert_eq!(read(text, false).unwrap(), "http://127.0.0.1:2379");
        }
        assert_eq!(read("127.0.0.1:2379", true).unwrap(), "https://127.0.0.1:2379");
        assert_eq!(read("http://127.0.0.1:2379", true).unwrap(), "http://127.0.0.1:2379");
        assert_eq!(read("https://127.0.0.1:2379", false).unwrap(), "https://127.0.0.1:2379");
        assert_eq!(read("unix:/run/x", true).unwrap(), "unix:///run/x");
        for text in ["", "localhost", "unix://", "ftp://x:1"] {
            assert!(read(text, false).is_err(), "{text}");
        }
    }

    #[test]
    fn wildcards_are_seen() {
        assert!("http://0.0.0.0:2379".parse::<Url>().unwrap().is_wildcard());
        assert!("http://[::]:2379".parse::<Url>().unwrap().is_wildcard());
        assert!(!"http://127.0.0.1:2379".parse::<Url>().unwrap().is_wildcard());
        assert!(!Url::or_socket("unix://0.0.0.0:2379").unwrap().is_wildcard());
    }
}
