//! Parses addresses of processes, as in etcd's URL flags.

use std::net::Ipv6Addr;

use thiserror::Error;

#[derive(Debug, Error, PartialEq, Eq)]
pub enum AddressError {
    /// It starts with neither `http://` nor `https://`.
    #[error("{0:?} must start with http:// or https://, for example http://127.0.0.1:2379")]
    Scheme(String),
    /// It has no `:port` at the end, or something after it.
    #[error(
        "{0:?} must be http://HOST:PORT or https://HOST:PORT with nothing after the port, for example http://127.0.0.1:2379"
    )]
    Port(String),
    /// A socket without a path.
    #[error("{0:?} must be unix://PATH or unixs://PATH, for example unix:///run/braid.sock")]
    File(String),
    /// Several addresses without a comma between them.
    #[error("{0:?} is more than one address: separate them with commas")]
    Several(String),
    /// An IPv6 address without brackets: its end cannot be told from the port.
    #[error("{0:?}: an IPv6 address needs brackets, for example http://[::1]:2379")]
    Brackets(String),
}

#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Scheme {
    /// TCP without TLS.
    Http,
    /// TCP with TLS.
    Https,
    /// A Unix socket without TLS.
    Unix,
    /// A Unix socket with TLS.
    Unixs,
}

/// Parses an address for clients: `http://` or `https://` with host and port, or `unix://` or `unixs://` with the path of a socket. As in
/// etcd, the path is relative after two slashes, and absolute after three.
pub fn host_port_or_file(url: &str) -> Result<(Scheme, String), AddressError> {
    let plain = url.strip_prefix("unix:").map(|rest| (Scheme::Unix, rest));
    match plain.or_else(|| url.strip_prefix("unixs:").map(|rest| (Scheme::Unixs, rest))) {
        None => host_port(url),
        Some((scheme, rest)) => match rest.strip_prefix("//").unwrap_or(rest) {
            "" | "/" => Err(AddressError::File(url.to_owned())),
            path => Ok((scheme, path.to_owned())),
        },
    }
}

/// Parses `http://host:port` or `https://host:port`, and returns the scheme and `host:port`.
pub fn host_port(url: &str) -> Result<(Scheme, String), AddressError> {
    let plain = url.strip_prefix("http://").map(|rest| (Scheme::Http, rest));
    let found = plain.or_else(|| url.strip_prefix("https://").map(|rest| (Scheme::Https, rest)));
    let (scheme, rest) = found.ok_or_else(|| AddressError::Scheme(url.to_owned()))?;
    if rest.contains("://") {
        return Err(AddressError::Several(url.to_owned()));
    }
    let rest = rest.strip_suffix('/').unwrap_or(rest);
    let (host, port) = rest.rsplit_once(':').ok_or_else(|| AddressError::Port(url.to_owned()))?;
    let in_brackets = host.strip_prefix('[').and_then(|host| host.strip_suffix(']'));
    let is_host = match in_brackets {
        Some(address) => address.parse::<Ipv6Addr>().is_ok(),
        None if host.contains(':') && !host.starts_with('[') => return Err(AddressError::Brackets(url.to_owned())),
        None => !host.is_empty() && !host.contains(|c: char| c.is_whitespace() || "/@?#[]".contains(c)),
    };
    if !is_host || port.parse::<u16>().is_err() {
        return Err(AddressError::Port(url.to_owned()));
    }
    Ok((scheme, rest.to_owned()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn reads_urls_and_names_what_is_wrong() {
        assert_eq!(host_port("http://127.0.0.1:2379"), Ok((Scheme::Http, "127.0.0.1:2379".into())));
        assert_eq!(host_port("https://node-1:2380/"), Ok((Scheme::Https, "node-1:2380".into())));
        assert!(matches!(host_port("127.0.0.1:2379"), Err(AddressError::Scheme(_))));
        assert!(matches!(host_port("http://127.0.0.1"), Err(AddressError::Port(_))));
        assert!(matches!(host_port("http://a:99999"), Err(AddressError::Port(_))));
        assert!(matches!(host_port("http://:1"), Err(AddressError::Port(_))));
        assert!(matches!(host_port("http://a/b:1"), Err(AddressError::Port(_))));
        assert!(matches!(host_port("http://a:1 http://b:2"), Err(AddressError::Several(_))));
    }

    #[test]
    fn sockets_are_files_for_clients_only() {
        let read = |url: &str| host_port_or_file(url).expect("an address");
        assert_eq!(read("unix:///run/braid.sock"), (Scheme::Unix, "/run/braid.sock".into()));
        assert_eq!(read("unix:/run/braid.sock"), (Scheme::Unix, "/run/braid.sock".into()));
        assert_eq!(read("unixs://localhost:2379"), (Scheme::Unixs, "localhost:2379".into()));
        assert_eq!(read("http://127.0.0.1:2379"), (Scheme::Http, "127.0.0.1:2379".into()));
        assert!(matches!(host_port_or_file("unix://"), Err(AddressError::File(_))));
        assert!(matches!(host_port("unix:///run/braid.sock"), Err(AddressError::Scheme(_))));
    }

    #[test]
    fn ipv6_addresses_stand_in_brackets() {
        assert_eq!(host_port("http://[::1]:2379"), Ok((Scheme::Http, "[::1]:2379".into())));
        assert!(matches!(host_port("http://::1:2379"), Err(AddressError::Brackets(_))));
        assert!(matches!(host_port("http://fe80::1"), Err(AddressError::Brackets(_))));
        assert!(matches!(host_port("http://[::1]"), Err(AddressError::Port(_))));
        assert!(matches!(host_port("http://[nonsense]:1"), Err(AddressError::Port(_))));
    }
}
