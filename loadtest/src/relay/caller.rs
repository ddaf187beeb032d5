//! Finds out from /proc which process on this machine has opened a connection.

use std::fs;
use std::net::{SocketAddr, TcpListener, TcpStream};
use std::path::PathBuf;

use anyhow::Context;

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
    let table = fs::read_to_string("/proc/net/tcp").ok()?;
    let socket = PathBuf::from(format!("socket:[{}]", inode(&table, caller, dialled)?));
    let has = |pid: &u32| {
        let files = fs::read_dir(format!("/proc/{pid}/fd")).into_iter().flatten().flatten();
        files.filter_map(|file| fs::read_link(file.path()).ok()).any(|file| file == socket)
    };
    pids.iter().position(has)
}

/// The inode of the socket at this end of a connection, from the kernel's table.
fn inode(table: &str, own: SocketAddr, other: SocketAddr) -> Option<&str> {
    let (own, other) = (address(own)?, address(other)?);
    table.lines().find_map(|line| {
        let words: Vec<&str> = line.split_ascii_whitespace().collect();
        (*words.get(1)? == own && *words.get(2)? == other).then(|| words.get(9).copied())?
    })
}

/// An address as in the table; none if it is not IPv4.
fn address(address: SocketAddr) -> Option<String> {
    let SocketAddr::V4(address) = address else { return None };
    Some(format!("{:08X}:{:04X}", u32::from_ne_bytes(address.ip().octets()), address.port()))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_dialling_end_is_found_in_the_table() {
        let table = "  sl  local_address rem_address   st tx_queue rx_queue tr tm->when retrnsmt   uid  timeout inode\n\
        0: 0100007F:1F90 0100007F:C001 01 00000000:00000000 00:00000000 00000000     0        0 11 1 0 20 4 30 10 -1\n\
        1: 0100007F:C001 0100007F:1F90 01 00000000:00000000 00:00000000 00000000     0        0 12 1 0 20 4 30 10 -1\n";
        let [server, client] = [8080, 0xc001].map(|port| SocketAddr::from(([127, 0, 0, 1], port)));
        let little = cfg!(target_endian = "little");
        assert_eq!(inode(table, client, server), little.then_some("12"));
        assert_eq!(inode(table, server, server), None);
    }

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
