//! Counts TCP segments between local processes, with `ss`. The kernel sees every message, also those that no metric counts.

use std::collections::{BTreeMap, BTreeSet};
use std::io::ErrorKind;

use anyhow::{Context, ensure};
use tokio::process::Command;

/// Segments with data that each end of a connection has sent, by its address and that of the other end.
#[derive(Debug)]
pub struct Sockets(BTreeMap<(String, String), u64>);

impl Sockets {
    /// The connections with both ends in these processes; none if `ss` is not installed.
    pub async fn among(pids: &BTreeSet<u32>) -> anyhow::Result<Option<Self>> {
        let listed = match Command::new("ss").args(["-tinpHO", "state", "established"]).output().await {
            Err(error) if error.kind() == ErrorKind::NotFound => return Ok(None),
            listed => listed.context("cannot run ss")?,
        };
        ensure!(listed.status.success(), "ss: {}", String::from_utf8_lossy(&listed.stderr));
        Ok(Some(Self::parse(&String::from_utf8_lossy(&listed.stdout), pids)))
    }

    /// Segments sent since an earlier moment, on the connections that are still open.
    pub fn segments_since(&self, before: &Self) -> u64 {
        self.0.iter().map(|(ends, sent)| sent.saturating_sub(before.0.get(ends).copied().unwrap_or(0))).sum()
    }

    fn parse(listing: &str, pids: &BTreeSet<u32>) -> Self {
        let end = |line: &str| {
            let number = |name: &str| line.split_once(name)?.1.split([' ', ',']).next()?.parse::<u64>().ok();
            let mut addresses = line.split_ascii_whitespace().skip(2).map(str::to_owned);
            let end = ((addresses.next()?, addresses.next()?), number("data_segs_out:").unwrap_or(0));
            pids.contains(&u32::try_from(number("pid=")?).ok()?).then_some(end)
        };
        let ours: BTreeMap<(String, String), u64> = listing.lines().filter_map(end).collect();
        let mut inner = ours.clone();
        inner.retain(|(here, there), _| ours.contains_key(&(there.clone(), here.clone())));
        Self(inner)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn segments_to_and_from_other_processes_do_not_count() {
        let read = |sent: u64| {
            let lines = [(1, 2, 7), (2, 1, 8), (1, 3, 7), (3, 1, 9)].map(|(here, there, pid)| {
                format!(
                    "0 0 h:{here} h:{there} users:((\"braid\",pid={pid},fd=9)) segs_out:99 data_segs_out:{sent} rtt:1"
                )
            });
            Sockets::parse(&lines.join("\n"), &BTreeSet::from([7, 8]))
        };
        assert_eq!(read(15).segments_since(&read(10)), 10);
    }
}
