//! Connects the targets to libFuzzer, which has the `main` function.

#![no_main]

libfuzzer_sys::fuzz_target!(init: braid_fuzz::write_seeds(), |input| braid_fuzz::check(input));
