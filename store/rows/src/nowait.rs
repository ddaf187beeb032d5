//! Makes RocksDB's file reads non-blocking within [`briefly`](crate::briefly).
//!
//! RocksDB's C interface cannot be given a file system. So this program defines the two functions of the C library with which it reads
//! tables. Outside of `briefly` they only pass the call on.
#![allow(unsafe_code, reason = "these are functions of the C library")]

use std::ffi::{c_int, c_void};
use std::sync::LazyLock;

use crate::waits::{self, Hindrance};

type Pread = unsafe extern "C" fn(c_int, *mut c_void, usize, i64) -> isize;

/// The `pread` that ours hides, which may be that of a preloaded library. A static program has glibc's under another name.
static NEXT_PREAD: LazyLock<Pread> = LazyLock::new(|| {
    // SAFETY: the result is null, or a function of this type.
    let next =
        unsafe { std::mem::transmute::<*mut c_void, Option<Pread>>(libc::dlsym(libc::RTLD_NEXT, c"pread".as_ptr())) };
    next.unwrap_or(libc::pread64)
});

/// A brief read gets only what is in the page cache. Its first miss starts the disk read, and all its later reads fail.
///
/// # Safety
/// The same as for the original.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn pread(file: c_int, buffer: *mut c_void, bytes: usize, offset: i64) -> isize {
    // SAFETY: the calls write only to the caller's buffer, and `errno` belongs to this thread.
    unsafe {
        if !waits::is_brief() {
            return (*NEXT_PREAD)(file, buffer, bytes, offset);
        }
        if !waits::is_hindered() {
            // The kernel rejects unknown flags in the same way as unsupported ones.
            let flags = if waits::LACKS_NOWAIT.get() { -1 } else { libc::RWF_NOWAIT };
            let read = libc::preadv2(file, &libc::iovec { iov_base: buffer, iov_len: bytes }, 1, offset, flags);
            // Anything else counts as a miss: the blocking read that follows reports real errors.
            if read > 0 {
                return read;
            }
            // The attempt has started no read before Linux 5.9, or if the file system lacks the flag.
            libc::posix_fadvise(file, offset, bytes as i64, libc::POSIX_FADV_WILLNEED);
            waits::hinder(Hindrance::Files);
        }
        *libc::__errno_location() = libc::EAGAIN;
    }
    -1
}

/// Keeps a brief read from opening a table, which begins with a readahead up to its end. If only the read of the filter failed, RocksDB
/// would keep the table open without one.
///
/// # Safety
/// Within a brief read, nothing may depend on the position of `file`.
#[unsafe(no_mangle)]
pub unsafe extern "C" fn readahead(file: c_int, offset: i64, bytes: usize) -> isize {
    // SAFETY: the calls touch no memory of ours.
    unsafe {
        if waits::is_brief() && libc::lseek(file, 0, libc::SEEK_END) == offset + bytes as i64 {
            waits::hinder(Hindrance::Files);
            return 0;
        }
        libc::syscall(libc::SYS_readahead, file, offset, bytes) as isize
    }
}
