//! Finds the TCP connections whose peers acknowledge nothing, from the kernel's tables in `/proc`.
//!
//! `TCP_USER_TIMEOUT` would close these too, but also the connections of live clients that are merely not reading.

use std::collections::BTreeSet;
use std::os::fd::AsRawFd;
use std::os::unix::fs::MetadataExt as _;
use std::{fs, io};

/// The columns with the number of consecutive retransmissions, the number of unanswered probes, and the socket's inode.
const RETRANSMISSIONS: usize = 6;
const PROBES: usize = 8;
const INODE: usize = 9;

/// The inodes of some sockets.
#[derive(Debug, Default)]
pub struct UnansweredSockets(BTreeSet<u64>);

impl UnansweredSockets {
    /// The sockets that have sent at least `packets` retransmissions or probes in a row without a response. Blocks while it reads.
    pub fn read(packets: u32) -> io::Result<Self> {
        let mut sockets = Self::default();
        sockets.add(&fs::read_to_string("/proc/self/net/tcp")?, packets);
        match fs::read_to_string("/proc/self/net/tcp6") {
            Ok(table) => sockets.add(&table, packets),
            // The kernel has no IPv6.
            Err(error) if error.kind() == io::ErrorKind::NotFound => {}
            Err(error) => return Err(error),
        }
        Ok(sockets)
    }

    pub fn is_empty(&self) -> bool {
        self.0.is_empty()
    }

    pub fn contains(&self, socket: &impl AsRawFd) -> io::Result<bool> {
        Ok(self.0.contains(&fs::metadata(format!("/proc/self/fd/{}", socket.as_raw_fd()))?.ino()))
    }

    fn add(&mut self, table: &str, packets: u32) {
        let inode_if_unanswered = |row: &str| {
            let columns: Vec<&str> = row.split_whitespace().collect();
            let retransmissions = u32::from_str_radix(columns.get(RETRANSMISSIONS)?, 16).ok()?;
            let (probes, inode) = (columns.get(PROBES)?.parse::<u32>().ok()?, columns.get(INODE)?.parse::<u64>().ok()?);
            // A socket that no process has open any more has the inode 0.
            (retransmissions.max(probes) >= packets && inode != 0).then_some(inode)
        };
        self.0.extend(table.lines().filter_map(inode_if_unanswered));
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_peer_that_answers_the_probes_of_its_closed_window_is_not_listed() {
        let row = |timer: u8, retransmissions: u32, probes: u32, inode: u64| {
            format!(
                "0: 0100007F:094B 0200007F:8000 01 00001000:00000000 {timer:02X}:00000010 {retransmissions:08X} 0 {probes} {inode} 2\n"
            )
        };
        let head =
            "sl local_address rem_address st tx_queue rx_queue tr tm->when retrnsmt uid timeout inode\n".to_owned();
        let table =
            [head, row(1, 10, 0, 1), row(1, 3, 0, 2), row(4, 0, 4, 3), row(4, 0, 1, 4), row(1, 9, 0, 0)].concat();
        let mut sockets = UnansweredSockets::default();
        sockets.add(&table, 4);
        assert_eq!(sockets.0, BTreeSet::from([1, 3]));
    }
}
