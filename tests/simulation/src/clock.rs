//! Replaces the clock that libraries read directly from the system. HTTP/2 forgets reset streams after some time, so with the real clock a
//! simulation would take another course on a busy machine.

use std::cell::Cell;
use std::ffi::{c_int, c_long};
use std::time::Duration;

thread_local! {
    static NOW: Cell<Option<Duration>> = const { Cell::new(None) };
}

/// Sets all clocks of this thread; `None`: they show the real time.
pub fn set(now: Option<Duration>) {
    NOW.set(now);
}

/// Overrides the C library's function.
///
/// # Safety
/// As in the C library: `to` is writable.
#[allow(unsafe_code, reason = "the standard library asks the C library, and has no other way to be told the time")]
#[unsafe(no_mangle)]
pub unsafe extern "C" fn clock_gettime(clock: c_int, to: *mut libc::timespec) -> c_int {
    let Some(now) = NOW.get() else {
        // SAFETY: the same call with the same arguments.
        return unsafe { libc::syscall(libc::SYS_clock_gettime, c_long::from(clock), to) as c_int };
    };
    let said = libc::timespec { tv_sec: now.as_secs() as libc::time_t, tv_nsec: c_long::from(now.subsec_nanos()) };
    // SAFETY: the caller's promise.
    unsafe { to.write(said) };
    0
}

#[cfg(test)]
mod tests {
    use std::time::{Instant, SystemTime};

    use super::*;

    #[test]
    fn clocks_stand_still_until_they_are_moved() {
        let (real, second) = (Instant::now(), Duration::from_secs(1));
        set(Some(second));
        let (begun, today) = (Instant::now(), SystemTime::now());
        std::thread::spawn(move || while real.elapsed() < Duration::from_millis(2) {}).join().expect("it ends");
        assert_eq!((Instant::now(), SystemTime::now()), (begun, today));
        set(Some(second * 3));
        assert_eq!(begun.elapsed(), second * 2);
        set(None);
        assert!(real.elapsed() >= Duration::from_millis(2), "the machine's time again");
    }
}
