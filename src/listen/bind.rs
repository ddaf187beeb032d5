//! Binds addresses: ports and Unix sockets.
//!
//! A name can have several addresses; `localhost`, for example, often has one for IPv4 and one for IPv6. Clients may dial any of them, so
//! braid listens on all that belong to this machine.
//!
//! `0.0.0.0` means both families, as it does in Go, and so in etcd's manifests. IPv6 gets a socket of its own, so that IPv4 is served in
//! the same way whether the machine has IPv6 or not.
//!
//! A process that was killed leaves its socket file behind. Such a file is replaced, because no process is listening on it. A socket in use
//! is not replaced, nor is any other kind of file.

use std::fs;
use std::io::{self, ErrorKind};
use std::net::{Ipv4Addr, Ipv6Addr, SocketAddr};
use std::os::unix::fs::FileTypeExt as _;
use std::path::Path;
use std::sync::atomic::{AtomicBool, Ordering};

use braid_tls::{SocketFile, SocketListener};
use rustix::io::Errno;
use socket2::SockRef;
use tokio::net::{TcpListener, TcpSocket, UnixListener, UnixStream};
use tracing::warn;

use super::ListenError;
use crate::args::types::Url;

/// Connections that can wait to be accepted.
const BACKLOG: u32 = 1_024;

/// Whether other processes may listen on the same ports.
static SHARES_PORTS: AtomicBool = AtomicBool::new(false);

/// Allows other processes to listen on all ports that are bound from now on.
pub fn share_ports() {
    SHARES_PORTS.store(true, Ordering::Relaxed);
}

/// Listens on `url`, which `flag` names, except for addresses in `held`, which are already bound.
pub async fn bind(flag: &'static str, url: &Url, held: &[SocketAddr]) -> Result<Vec<SocketListener>, ListenError> {
    let bound = match url.socket() {
        Some(path) => file(path).await.map(|file| vec![SocketListener::Unix(file)]),
        None => port(&url.addr, held).await,
    };
    bound.map_err(|source| {
        let url = url.clone();
        match (source.kind(), url.socket()) {
            (ErrorKind::AlreadyExists, Some(_)) => ListenError::NoSocket { flag, url },
            (ErrorKind::AddrInUse, _) => ListenError::InUse { flag, url },
            (ErrorKind::AddrNotAvailable, None) => ListenError::NotHere { flag, url },
            (ErrorKind::PermissionDenied, None) => ListenError::Denied { flag, url },
            _ => ListenError::Other { flag, url, source },
        }
    })
}

async fn port(addr: &str, held: &[SocketAddr]) -> io::Result<Vec<SocketListener>> {
    let mut addresses = braid_world::world::look_up(addr).await?;
    addresses.sort();
    addresses.dedup();
    bind_local_addresses(&addresses, held)
}

/// Listens on those of `addresses` that this machine has. A name may also lead to other machines, and IPv6 may be disabled.
fn bind_local_addresses(addresses: &[SocketAddr], held: &[SocketAddr]) -> io::Result<Vec<SocketListener>> {
    let (mut listeners, mut is_here) = (Vec::new(), false);
    let mut missing = io::Error::new(ErrorKind::AddrNotAvailable, "the host name does not resolve to an address");
    for address in addresses {
        if held.iter().any(|held| covers(*held, *address)) {
            is_here = true;
            continue;
        }
        match socket_for(*address).and_then(|socket| listen(socket, *address)) {
            Ok(listener) => {
                let twin = if address.ip() == Ipv4Addr::UNSPECIFIED { all_of_ipv6(address.port()) } else { None };
                listeners.extend([listener].into_iter().chain(twin).map(SocketListener::Tcp));
            }
            Err(error) if is_elsewhere(&error) => missing = error,
            Err(error) => return Err(error),
        }
    }
    if is_here || !listeners.is_empty() { Ok(listeners) } else { Err(missing) }
}

/// Whether a socket that is bound to `held` gets the connections to `address`.
fn covers(held: SocketAddr, address: SocketAddr) -> bool {
    held == address
        || held.ip().is_unspecified() && held.port() == address.port() && held.is_ipv4() == address.is_ipv4()
}

/// Listens at all IPv6 addresses, and at no others. `None` if the machine has no IPv6, or the port is taken there.
fn all_of_ipv6(port: u16) -> Option<TcpListener> {
    let bound = TcpSocket::new_v6().and_then(|socket| {
        SockRef::from(&socket).set_only_v6(true)?;
        listen(socket, (Ipv6Addr::UNSPECIFIED, port).into())
    });
    if let Some(error) = bound.as_ref().err().filter(|error| !is_elsewhere(error)) {
        warn!(port, %error, "cannot bind this port with IPv6; serving 0.0.0.0 on IPv4 only");
    }
    bound.ok()
}

fn socket_for(address: SocketAddr) -> io::Result<TcpSocket> {
    if address.is_ipv4() { TcpSocket::new_v4() } else { TcpSocket::new_v6() }
}

fn listen(socket: TcpSocket, address: SocketAddr) -> io::Result<TcpListener> {
    socket.set_reuseaddr(true)?;
    socket.set_reuseport(SHARES_PORTS.load(Ordering::Relaxed))?;
    socket.bind(address)?;
    socket.listen(BACKLOG)
}

fn is_elsewhere(error: &io::Error) -> bool {
    error.kind() == ErrorKind::AddrNotAvailable || Errno::from_io_error(error) == Some(Errno::AFNOSUPPORT)
}

async fn file(path: &Path) -> io::Result<SocketFile> {
    let listener = match UnixListener::bind(path) {
        Err(error) if error.kind() == ErrorKind::AddrInUse => {
            if !fs::symlink_metadata(path)?.file_type().is_socket() {
                return Err(ErrorKind::AlreadyExists.into());
            }
            match UnixStream::connect(path).await {
                Err(rejected) if rejected.kind() == ErrorKind::ConnectionRefused => fs::remove_file(path)?,
                _ => return Err(error),
            }
            UnixListener::bind(path)?
        }
        bound => bound?,
    };
    Ok(SocketFile::new(listener, path.to_owned()))
}

#[cfg(test)]
mod tests {
    use super::*;

    async fn bound(path: &Path) -> Result<SocketListener, String> {
        let url = Url::or_socket(&format!("unix://{}", path.display())).unwrap();
        let bound = bind("--listen-client-urls", &url, &[]).await;
        bound.map(|mut listeners| listeners.remove(0)).map_err(|error| error.to_string())
    }

    #[tokio::test]
    async fn a_name_is_listened_on_at_all_addresses_that_are_here() {
        let free = TcpListener::bind("127.0.0.2:0").await.unwrap().local_addr().unwrap().port();
        let [one, other, elsewhere] =
            ["127.0.0.1", "127.0.0.2", "192.0.2.1"].map(|ip| SocketAddr::new(ip.parse().unwrap(), free));
        let count = |listeners: io::Result<Vec<SocketListener>>| listeners.map(|listeners| listeners.len());
        let listeners = bind_local_addresses(&[one, elsewhere, other], &[]).expect("two are here");
        for address in [one, other] {
            tokio::net::TcpStream::connect(address).await.expect("it is listened on");
        }
        // Two URLs can have the same address.
        assert_eq!(count(bind_local_addresses(&[one], &[one, other])).unwrap(), 0);
        assert_eq!(count(bind_local_addresses(&[one], &[])).unwrap_err().kind(), ErrorKind::AddrInUse);
        drop(listeners);
        assert_eq!(count(bind_local_addresses(&[elsewhere], &[])).unwrap_err().kind(), ErrorKind::AddrNotAvailable);
    }

    #[tokio::test]
    async fn the_wildcard_of_ipv4_means_both_families_where_that_is_possible() {
        let port = braid_scripts::ports::free_port().unwrap();
        let at = |ip: &str| SocketAddr::new(ip.parse().unwrap(), port);
        let taken = TcpListener::bind(at("::1")).await;
        let has_ipv6 = taken.is_ok();
        assert_eq!(bind_local_addresses(&[at("0.0.0.0")], &[]).expect("IPv4 is free").len(), 1);
        drop(taken);

        let _listeners = bind_local_addresses(&[at("0.0.0.0")], &[]).expect("the port is free");
        tokio::net::TcpStream::connect(at("127.0.0.1")).await.expect("it is listened on");
        assert_eq!(tokio::net::TcpStream::connect(at("::1")).await.is_ok(), has_ipv6);
        // Versions before 0.3.0 needed a second URL for IPv6.
        assert!(
            bind_local_addresses(&[at("::1")], &[at("0.0.0.0"), at("::")]).expect("it is served already").is_empty()
        );
    }

    #[tokio::test]
    async fn only_a_socket_that_nobody_serves_makes_way() {
        let dir = tempfile::tempdir().unwrap();
        let path = dir.path().join("braid.sock");
        // The standard library's listener leaves its file behind, like a killed process.
        drop(std::os::unix::net::UnixListener::bind(&path).unwrap());
        assert!(path.exists());
        let served = bound(&path).await.expect("it makes way");
        let rejected = bound(&path).await.unwrap_err();
        assert!(rejected.contains("is in use by another process"), "{rejected}");
        drop(served);
        assert!(!path.exists(), "the file goes with the socket");

        fs::write(&path, "precious").unwrap();
        let rejected = bound(&path).await.unwrap_err();
        assert!(rejected.contains("exists and is not a socket"), "{rejected}");
        assert_eq!(fs::read(&path).unwrap(), b"precious");
    }
}
