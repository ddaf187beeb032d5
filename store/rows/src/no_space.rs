//! Writes that find the disk full wait for room. Their callers could only end the process, and its next start would find the same disk.
//!
//! RocksDB refuses all writes after such an error. Once there is room, it flushes its memtables and begins a new log by itself. So a write
//! that succeeds later does not depend on the file that has failed.

use std::fmt::Display;
use std::sync::atomic::{AtomicUsize, Ordering::Relaxed};

use braid_world::backoff::Backoff;

/// Pauses between attempts.
const BACKOFF: Backoff = Backoff::from_millis(10, 500);

static WAITING: AtomicUsize = AtomicUsize::new(0);

/// Whether an error means that the disk is full. Neither RocksDB nor raft-engine has a type for that.
pub fn is_no_space(error: &impl Display) -> bool {
    let text = error.to_string();
    // The last one is raft-engine's whole message. Elsewhere in a text, it could be the name of a folder.
    ["No space left on device", "Disk quota exceeded", "Quota exceeded"].iter().any(|sign| text.contains(sign))
        || text.rsplit(": ").next() == Some("nospace")
}

/// Whether a write of this process waits in [`until_it_fits`].
pub fn writes_wait_for_space() -> bool {
    WAITING.load(Relaxed) > 0
}

/// Repeats `write` for as long as it finds the disk full.
///
/// # Errors
/// Any other error of `write`.
#[allow(clippy::disallowed_methods, reason = "simulated writes do not fail")]
pub fn until_it_fits<T, E: Display>(mut write: impl FnMut() -> Result<T, E>) -> Result<T, E> {
    let mut backoff = BACKOFF;
    loop {
        match write() {
            Err(error) if is_no_space(&error) => {}
            ended => return ended,
        }
        WAITING.fetch_add(1, Relaxed);
        std::thread::sleep(backoff.advance());
        WAITING.fetch_sub(1, Relaxed);
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn only_a_full_disk_is_tried_again() {
        let mut results =
            [Err("IO error: No space left on device"), Err("nospace"), Err("I/O error"), Ok(())].into_iter();
        assert_eq!(until_it_fits(|| results.next().unwrap()), Err("I/O error"));
        assert!(is_no_space(&"IO error: /a/1.log: Disk quota exceeded") && !is_no_space(&"/nospace/1.log: I/O error"));
    }
}
