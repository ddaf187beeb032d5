//! Limits which connections may use the process's file descriptors.
//!
//! A new file gets the lowest free number. So if all connections with a number at or above a limit are closed at once, higher numbers are
//! never used by connections, and there is no need to count.

use std::os::fd::AsRawFd;
use std::sync::atomic::{AtomicU64, Ordering};

/// Connections of clients. Static, because the limit of open files is per process.
pub static CLIENTS: DescriptorLimit = DescriptorLimit::all();

/// Connections of one kind.
#[derive(Debug)]
pub struct DescriptorLimit(AtomicU64);

impl DescriptorLimit {
    /// Allows all numbers.
    pub const fn all() -> Self {
        Self(AtomicU64::new(u64::MAX))
    }

    /// Reserves the numbers from `end` on for other files.
    pub fn end_at(&self, end: u64) {
        self.0.store(end, Ordering::Relaxed);
    }

    /// Whether `connection`, which has just been accepted, can stay. Otherwise this logs it, and the caller must close the connection at
    /// once.
    pub fn has_one_for(&self, connection: &impl AsRawFd) -> bool {
        let number = u64::try_from(connection.as_raw_fd()).unwrap_or(0);
        let stays = number < self.0.load(Ordering::Relaxed);
        if !stays {
            metrics::counter!("braid_connections_refused_total").increment(1);
            tracing::warn!("rejected a connection: the process is near its limit of open files; raise the limit");
        }
        stays
    }
}

#[cfg(test)]
mod tests {
    use std::fs::File;

    use super::*;

    #[test]
    fn the_last_files_are_left_to_others() {
        let file = File::open("/dev/null").expect("opened");
        let number = file.as_raw_fd() as u64;
        let limit = DescriptorLimit::all();
        assert!(limit.has_one_for(&file));
        limit.end_at(number);
        assert!(!limit.has_one_for(&file));
        limit.end_at(number + 1);
        assert!(limit.has_one_for(&file));
    }
}
