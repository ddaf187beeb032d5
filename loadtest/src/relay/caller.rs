//! Finds out from /proc which process on this machine has opened a connection.

use std::net::{SocketAddr, TcpListener, TcpStream};

use anyhow::Context;

use crate::resources::socket_inodes;

/// Why this is impossible on this machine, if it is. This tries it.
pub fn unsupported_reason() -> Option<String> {
    let own = || -> anyhow::Result<Option<usize>> {
        let listener = TcpListener::bind("127.0.0.1:0").context("cannot listen on 127.0.0.1")?;
        let dialled = listener.local_addr()?;
        let caller = TcpStream::connect(dialled)?;
        Ok(find(caller.local_addr()?, dialled, &[std::process::id()]))
    };
    match own() {
        Ok(Some(_)) => None,
        Ok(None) => Some("this machine does not show in /proc which process has dialled a connection".to_owned()),
        Err(error) => Some(format!("{error:#}")),
    }
}

/// The index in `pids` of the process that has connected from `caller` to `dialled`, if it is one of them.
pub fn find(caller: SocketAddr, dialled: SocketAddr, pids: &[u32]) -> Option<usize> {
    let table = procfs::net::tcp().ok()?;
    let socket = table.iter().find(|socket| socket.local_address == caller && socket.remote_address == dialled)?;
    pids.iter().position(|&pid| socket_inodes(pid).is_ok_and(|mut inodes| inodes.any(|inode| inode == socket.inode)))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_own_process_is_known_among_others() {
        assert_eq!(unsupported_reason(), None);
        let listener = TcpListener::bind("127.0.0.1:0").unwrap();
        let dialled = listener.local_addr().unwrap();
        let caller = TcpStream::connect(dialled).unwrap().local_addr().unwrap();
        assert_eq!(find(caller, dialled, &[1]), None, "it is gone, and was never of process 1");
        let stream = TcpStream::connect(dialled).unwrap();
        assert_eq!(find(stream.local_addr().unwrap(), dialled, &[0, std::process::id()]), Some(1));
    }
}
