//! Replaces the randomness that libraries take directly from the system, such as the order of keys in the standard library's hash maps.
//! Each simulation has a thread of its own, so that nothing is left of what an earlier one drew.

use std::cell::RefCell;
use std::ffi::{c_long, c_uint, c_void};

use braid_judges::Random;

thread_local! {
    static DICE: RefCell<Option<Random>> = const { RefCell::new(None) };
}

/// What this thread draws from now on follows from `seed`.
pub fn set_seed(seed: u64) {
    DICE.set(Some(Random::new(seed, 8_000)));
}

/// Overrides the C library's function.
///
/// # Safety
/// As in the C library: `length` bytes from `to` on are writable.
#[allow(unsafe_code, reason = "the standard library asks the C library, and has no other way to be given numbers")]
#[unsafe(no_mangle)]
pub unsafe extern "C" fn getrandom(to: *mut c_void, length: usize, flags: c_uint) -> isize {
    let drawn = DICE.with_borrow_mut(|rng| rng.as_mut().map(|rng| rng.bytes(length)));
    let Some(drawn) = drawn else {
        // SAFETY: the same call with the same arguments.
        return unsafe { libc::syscall(libc::SYS_getrandom, to, length, c_long::from(flags)) as isize };
    };
    // SAFETY: the caller's promise, and `drawn` has as many bytes.
    unsafe { to.cast::<u8>().copy_from_nonoverlapping(drawn.as_ptr(), length) };
    length as isize
}

#[cfg(test)]
mod tests {
    use std::collections::HashSet;

    use super::*;

    #[test]
    fn equal_seeds_have_equal_hash_maps() {
        let order = |seed| {
            let keys = move || {
                set_seed(seed);
                (0..100).collect::<HashSet<u32>>().into_iter().collect::<Vec<u32>>()
            };
            std::thread::spawn(keys).join().expect("it ends")
        };
        assert_eq!(order(1), order(1));
        assert_ne!(order(1), order(2));
    }
}
