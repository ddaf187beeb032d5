//! Keeps the resident memory of the process close to what it uses.

use std::cell::Cell;
use std::path::Path;
use std::time::{Duration, Instant};

use rustix::time::{ClockId, clock_gettime};

pub mod budgets;
mod guard;

/// Interval of returning free memory, for each thread.
const GIVE_BACK: Duration = Duration::from_secs(2);
/// CPU time after which RocksDB's allocator is trimmed again.
const TRIM_AFTER: Duration = Duration::from_secs(1);
/// Memory that allows glibc one arena. Blocks enter the cache on any thread, and what is free in one arena is of no use to the others: with
/// glibc's default of eight for each core, a cache took twice its size. With too few, threads wait for each other.
#[cfg(all(target_os = "linux", target_env = "gnu"))]
const BYTES_PER_ARENA: u64 = 2 << 30;
/// RocksDB's blocks from this size on are returned to the kernel as soon as they are freed. This is glibc's default, in bytes.
#[cfg(all(target_os = "linux", target_env = "gnu"))]
const RETURNED_AT_ONCE: libc::c_int = 128 << 10;
/// With less memory than this, what the allocators keep for reuse would take the room that requests are promised.
const SMALL_BYTES: u64 = 1 << 30;
/// How long mimalloc keeps free pages then, in milliseconds. Its default is a second, in which reads can free their budget many times.
const PURGE_DELAY_MS: libc::c_long = 10;
/// mimalloc's number for that option, which its crate does not name.
const PURGE_DELAY: libmimalloc_sys::mi_option_t = 15;
/// The file that says which processes get huge pages.
#[cfg(target_os = "linux")]
const SWITCH: &str = "/sys/kernel/mm/transparent_hugepage/enabled";

/// Call this before anything else. Restricts huge pages to code that asks for them, as memtables do. An idle region consists of a few
/// kilobytes in many places. When the kernel gave each of them a huge page, ten thousand regions took twice the memory that they used.
#[cfg(target_os = "linux")]
pub fn keep_small() {
    /// Since Linux 6.18: code that asks for huge pages still gets them.
    const EXCEPT_ADVISED: libc::c_ulong = 1 << 1;
    const NONE: libc::c_ulong = 0;
    #[allow(unsafe_code, reason = "rustix does not know the flag yet")]
    // SAFETY: the call touches no memory of ours.
    let knows = unsafe { libc::prctl(libc::PR_SET_THP_DISABLE, 1 as libc::c_ulong, EXCEPT_ADVISED, NONE, NONE) } == 0;
    // Older kernels give huge pages either to everyone or only on request.
    let to_all = || std::fs::read_to_string(SWITCH).is_ok_and(|text| text.contains("[always]"));
    if !knows && to_all() {
        // If this fails, the process only uses more memory.
        let _ = rustix::thread::disable_transparent_huge_pages(true);
    }
}

/// Nothing to do on other systems.
#[cfg(not(target_os = "linux"))]
pub fn keep_small() {}

/// Call this before anything else. RocksDB uses the C library's allocator. By default, glibc raises its threshold with each large block
/// that is freed, and then keeps such blocks: a store that had held large values for a moment kept a gigabyte. A threshold that is set
/// stays as it is.
#[cfg(all(target_os = "linux", target_env = "gnu"))]
pub fn return_large_blocks() {
    #[allow(unsafe_code, reason = "the C library has no other way to be told")]
    // SAFETY: there is only one thread, and the call touches no memory of ours.
    let is_set = unsafe { libc::mallopt(libc::M_MMAP_THRESHOLD, RETURNED_AT_ONCE) } == 1;
    debug_assert!(is_set, "the value is glibc's own default");
}

/// Other allocators have no such threshold.
#[cfg(not(all(target_os = "linux", target_env = "gnu")))]
pub fn return_large_blocks() {}

/// Call this before there are threads. The less memory the process has, the less the allocators keep of it, which costs some CPU. Their own
/// environment variables take precedence.
#[allow(unsafe_code, reason = "the allocators have no other way to be told")]
pub fn limit_allocator_caches() {
    braid_world::world::set_idle_hook(release_thread_memory);
    let Some(bytes) = braid_world::resource_limits::memory(Path::new("/")) else { return };
    if bytes < SMALL_BYTES {
        // SAFETY: there is only one thread, and the call touches no memory of ours.
        unsafe { libmimalloc_sys::mi_option_set_default(PURGE_DELAY, PURGE_DELAY_MS) };
    }
    #[cfg(all(target_os = "linux", target_env = "gnu"))]
    if std::env::var_os("MALLOC_ARENA_MAX").is_none() {
        let arenas = (bytes / BYTES_PER_ARENA).clamp(1, 2 * crate::threads::cores() as u64);
        // SAFETY: the same.
        unsafe { libc::mallopt(libc::M_ARENA_MAX, arenas as libc::c_int) };
    }
}

/// Called by a thread of the pool after its work. mimalloc keeps pages of up to 4 MiB for each thread and size, and looks at them only
/// after thousands of allocations. Reads from the disk keep dozens of threads alive, and work that allocates much comes to each of them in
/// turn.
fn release_thread_memory() {
    thread_local! {
        static COLLECTED: Cell<Option<Instant>> = const { Cell::new(None) };
    }
    if COLLECTED.get().is_none_or(|at| at.elapsed() >= GIVE_BACK) {
        collect();
        COLLECTED.set(Some(Instant::now()));
    }
}

/// Returns free memory to the kernel after a burst. The allocator does so by itself only while the process keeps allocating, and after a
/// burst a store may be idle for hours.
pub async fn release_free_memory() {
    let mut turns = tokio::time::interval(GIVE_BACK);
    let (mut used, mut trimmed_at) = (cpu_time(), Duration::ZERO);
    loop {
        turns.tick().await;
        collect();
        let before = std::mem::replace(&mut used, cpu_time());
        // Trimming locks RocksDB's allocator for a moment, and a busy process would soon need the pages again.
        if used - before < GIVE_BACK / 10 && used - trimmed_at > TRIM_AFTER {
            trimmed_at = used;
            braid_world::world::off_thread(trim);
        }
    }
}

fn cpu_time() -> Duration {
    Duration::try_from(clock_gettime(ClockId::ProcessCPUTime)).unwrap_or_default()
}

/// By itself, glibc returns only what is free at the end of an arena.
fn trim() {
    #[cfg(all(target_os = "linux", target_env = "gnu"))]
    #[allow(unsafe_code, reason = "the C library has no other way to be asked")]
    // SAFETY: the call touches no memory of ours, and any thread may make it.
    unsafe {
        libc::malloc_trim(0);
    }
}

/// Gives this thread's empty pages to the process, and those of the process to the kernel.
#[allow(unsafe_code, reason = "the allocator has no other way to be asked")]
fn collect() {
    // SAFETY: the call touches no memory of ours, and any thread may make it.
    unsafe { libmimalloc_sys::mi_collect(true) }
}

#[cfg(all(test, target_os = "linux", target_env = "gnu"))]
mod tests;
