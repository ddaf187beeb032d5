//! Huge pages for memtables.
//!
//! A write searches for its place in a skip list, which accesses some thirty random places in a memtable. With pages of 4 KiB, the
//! processor has to translate nearly every one of these addresses anew, which was a tenth of the cost of a put. The kernel provides huge
//! pages to programs that ask for them, but RocksDB does not ask. It allocates the blocks of its memtables with `operator new[]`, which C++
//! lets a program replace.

use std::ffi::c_void;
use std::ptr;

use crate::MEMTABLE_BLOCK_BYTES as HUGE_PAGE;

#[allow(unsafe_code, reason = "the symbol is C++'s, and whoever calls it goes on as there")]
unsafe extern "C-unwind" {
    /// `operator new`, which the original `operator new[]` calls. Throws if there is no memory.
    fn _Znwm(bytes: usize) -> *mut c_void;
}

/// `operator new[]`. `operator delete[]` is not replaced, because it passes every block to `free`.
///
/// # Safety
/// The same as for the original.
#[allow(unsafe_code, reason = "RocksDB has no other way to be given memory for memtables")]
#[unsafe(no_mangle)]
pub unsafe extern "C-unwind" fn _Znam(bytes: usize) -> *mut c_void {
    let mut block = ptr::null_mut();
    // SAFETY: `block` is writable, and the alignment is a power of two.
    if bytes >= HUGE_PAGE && unsafe { libc::posix_memalign(&raw mut block, HUGE_PAGE, bytes) } == 0 {
        request_huge_pages(block.cast(), bytes);
        return block;
    }
    // SAFETY: this passes the caller's request on.
    unsafe { _Znwm(bytes) }
}

/// Asks for huge pages within these bytes. A kernel without them refuses, and then nothing changes.
#[allow(unsafe_code, reason = "the standard library does not have the call")]
pub fn request_huge_pages(start: *const u8, bytes: usize) {
    let before = start.addr().next_multiple_of(HUGE_PAGE) - start.addr();
    let whole = bytes.saturating_sub(before) / HUGE_PAGE * HUGE_PAGE;
    if whole > 0 {
        // SAFETY: this advice changes no contents, wherever it points.
        unsafe { libc::madvise(start.wrapping_add(before).cast_mut().cast(), whole, libc::MADV_HUGEPAGE) };
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[allow(unsafe_code, reason = "as C++ calls them")]
    unsafe extern "C-unwind" {
        /// `operator delete[]`.
        fn _ZdaPv(block: *mut c_void);
    }

    #[test]
    #[allow(unsafe_code, reason = "as C++ calls them")]
    fn large_blocks_are_aligned_to_huge_pages_and_all_are_freed() {
        for bytes in [1, 4096, HUGE_PAGE - 1, HUGE_PAGE, 3 * HUGE_PAGE + 5] {
            // SAFETY: each block is written within its size, and freed once.
            unsafe {
                let block = _Znam(bytes);
                assert!(!block.is_null() && (bytes < HUGE_PAGE || block.addr().is_multiple_of(HUGE_PAGE)), "{bytes}");
                block.cast::<u8>().write_bytes(7, bytes);
                _ZdaPv(block);
            }
        }
    }
}
