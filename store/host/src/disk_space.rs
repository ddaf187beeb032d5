//! Disk space for what other hosts replicate to this one. Whoever measures the disk reports the free bytes ([`DiskSpace::set`]), which
//! decide whether entries and raft snapshots are accepted.
//!
//! A raft snapshot claims its bytes before the first one is written. Otherwise several snapshots could together use up space that is enough
//! for each of them alone.

use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};

use braid_proto::pb::Shortage;
use parking_lot::Mutex;

/// See [`request_reserve`].
static RESERVE_IS_WANTED: AtomicBool = AtomicBool::new(false);

/// Asks for the disk space that this process holds back for its next start, because without it no more can be freed.
pub fn request_reserve() {
    RESERVE_IS_WANTED.store(true, Ordering::Relaxed);
}

/// Whether [`request_reserve`] was called since the last time.
pub fn take_reserve_request() -> bool {
    RESERVE_IS_WANTED.swap(false, Ordering::Relaxed)
}

/// What a disk has room for, as last measured.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct DiskAllowance {
    /// What other hosts are told.
    pub shortage: Shortage,
    pub snapshot_bytes: u64,
    /// Whether any entry fits.
    pub takes_entries: bool,
    /// Whether raft log is kept for followers that are away. If not, they get raft snapshots.
    pub keeps_log: bool,
    /// Bytes that it may take in all, if that is more than the settings for single regions allow.
    pub log_bytes: u64,
}

impl Default for DiskAllowance {
    fn default() -> Self {
        Self { shortage: Shortage::None, snapshot_bytes: u64::MAX, takes_entries: true, keeps_log: true, log_bytes: 0 }
    }
}

/// A host's disk space. Unlimited until the disk has been measured.
#[derive(Debug, Default)]
pub struct DiskSpace(Mutex<DiskSpaceState>);

#[derive(Debug, Default)]
struct DiskSpaceState {
    allowance: DiskAllowance,
    /// Bytes of current claims.
    claimed: u64,
    /// Bytes of claims that have ended since the disk was measured: they may be on it by now.
    ended: u64,
}

impl DiskSpace {
    pub fn set(&self, allowance: DiskAllowance) {
        let mut state = self.0.lock();
        (state.allowance, state.ended) = (allowance, 0);
    }

    /// The last measurement.
    pub fn allowance(&self) -> DiskAllowance {
        self.0.lock().allowance
    }

    /// Reserves space for a raft snapshot.
    ///
    /// # Errors
    /// There is not enough.
    pub fn reserve(self: &Arc<Self>, bytes: u64) -> Result<SpaceReservation, String> {
        let mut state = self.0.lock();
        let free = state.allowance.snapshot_bytes.saturating_sub(state.claimed).saturating_sub(state.ended);
        if bytes > free {
            let mib = |bytes: u64| bytes.div_ceil(1 << 20);
            return Err(format!("insufficient disk space: {} MiB available, {} MiB needed", free >> 20, mib(bytes)));
        }
        state.claimed += bytes;
        Ok(SpaceReservation(Some((Arc::clone(self), bytes))))
    }
}

/// Space that is reserved until this is dropped.
#[must_use]
#[derive(Default)]
pub struct SpaceReservation(Option<(Arc<DiskSpace>, u64)>);

impl Drop for SpaceReservation {
    fn drop(&mut self) {
        if let Some((room, bytes)) = self.0.take() {
            let mut state = room.0.lock();
            state.claimed -= bytes;
            state.ended += bytes;
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn snapshots_at_once_do_not_take_the_same_room() {
        let room = Arc::new(DiskSpace::default());
        drop(room.reserve(u64::MAX).expect("the disk has not been measured"));
        let measured = DiskAllowance { snapshot_bytes: 100 << 20, ..DiskAllowance::default() };
        room.set(measured);
        let first = room.reserve(60 << 20).expect("it fits");
        let why = room.reserve(60 << 20).err().expect("it does not fit together with the first one");
        assert_eq!(why, "insufficient disk space: 40 MiB available, 60 MiB needed");
        drop(first);
        assert!(room.reserve(60 << 20).is_err(), "the first one may be on the disk, which has not been measured since");
        room.set(measured);
        assert!(room.reserve(60 << 20).is_ok());
    }
}
