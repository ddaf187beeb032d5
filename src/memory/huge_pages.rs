//! Huge pages for the heap of a busy process.
//!
//! A request touches a little memory in many places, and with small pages the processor has to translate most of these addresses anew.
//! Huge pages save that, but take more memory, so an idle process does without them.

use std::sync::Once;
use std::time::Duration;

use rustix::time::{ClockId, clock_gettime};

const HUGE_PAGE: usize = 2 << 20;
/// How much of the heap gets huge pages, which bounds the waste. The allocator fills its first gigabyte from the beginning.
const HEAP_BYTES: usize = 512 << 20;
/// A store with a smaller block cache is short of memory, or was told to use little.
const CACHE_BYTES_MIN: usize = 1 << 30;
const INTERVAL: Duration = Duration::from_secs(2);
/// CPU time in one interval that makes a process busy.
const BUSY: Duration = Duration::from_millis(500);
/// Intervals for which it counts as busy afterwards. Changing to huge pages copies the heap.
const LINGER: u32 = 30;
/// mimalloc's `minimal_purge_size`, in KiB. Returning less than a huge page to the kernel would split it.
const PURGE_SIZE_MIN: libmimalloc_sys::mi_option_t = 44;
const _: () = assert!(libmimalloc_sys::_mi_option_last == 47, "look up the number of the option in this mimalloc");

/// Whether the process is busy. Pure.
#[derive(Default)]
struct Activity {
    intervals_left: u32,
}

impl Activity {
    /// An interval has ended that took `cpu`. Returns whether the process is busy, if that has changed.
    fn record(&mut self, cpu: Duration) -> Option<bool> {
        let was_busy = self.intervals_left > 0;
        self.intervals_left = if cpu >= BUSY { LINGER } else { self.intervals_left.saturating_sub(1) };
        (was_busy != (self.intervals_left > 0)).then_some(!was_busy)
    }
}

/// From now on, uses huge pages while the process is busy, if a store with this cache can afford them. Call it before the store opens,
/// while the heap is small.
pub fn use_while_busy(block_cache_bytes: usize) {
    static STARTED: Once = Once::new();
    if block_cache_bytes >= CACHE_BYTES_MIN {
        STARTED.call_once(|| drop(tokio::spawn(follow_activity(heap_start()))));
    }
}

async fn follow_activity(heap: usize) {
    let cpu = || Duration::try_from(clock_gettime(ClockId::ProcessCPUTime)).unwrap_or_default();
    let mut activity = Activity::default();
    loop {
        let before = cpu();
        tokio::time::sleep(INTERVAL).await;
        if let Some(is_busy) = activity.record(cpu().saturating_sub(before)) {
            // It fails only when the process ends.
            _ = braid_world::world::off_thread(move || set(heap, is_busy)).await;
        }
    }
}

/// Where the heap begins: at the mapping that contains an early allocation.
fn heap_start() -> usize {
    let probe = Box::new(0_u8);
    let address = (&raw const *probe).addr();
    let maps = std::fs::read_to_string("/proc/self/maps").unwrap_or_default();
    let starts = maps.lines().filter_map(|line| usize::from_str_radix(line.split_once('-')?.0, 16).ok());
    starts.filter(|start| *start <= address).max().unwrap_or(address).next_multiple_of(HUGE_PAGE)
}

/// A kernel without huge pages refuses, and the process is only slower.
#[allow(unsafe_code, reason = "neither the kernel nor the allocator has another way to be told")]
fn set(heap: usize, is_huge: bool) {
    // The kernel changes pages by and by. All at once would stall the process just when it has become busy.
    let (purged_kib, advice) = if is_huge { (2_048, libc::MADV_HUGEPAGE) } else { (0, libc::MADV_NOHUGEPAGE) };
    // SAFETY: the option is one word that each purge reads anew, and either value is valid.
    unsafe { libmimalloc_sys::mi_option_set(PURGE_SIZE_MIN, purged_kib) };
    // SAFETY: this advice changes no contents, wherever it points.
    unsafe { libc::madvise(std::ptr::without_provenance_mut(heap), HEAP_BYTES, advice) };
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_process_is_busy_at_once_and_idle_only_after_a_long_pause() {
        let mut activity = Activity::default();
        assert_eq!([BUSY / 2, BUSY].map(|cpu| activity.record(cpu)), [None, Some(true)]);
        for _ in 0..2 {
            assert_eq!(activity.record(BUSY), None);
            assert!((1..LINGER).all(|_| activity.record(Duration::ZERO).is_none()));
        }
        assert_eq!([BUSY / 2; 2].map(|cpu| activity.record(cpu)), [Some(false), None]);
    }
}
