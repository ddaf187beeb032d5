//! Limits the speed of a store's raft log, so that each store on one machine has a bottleneck of its own.

use std::fs;
use std::path::Path;
use std::process::Command;

use anyhow::{Context, ensure};

const LIBRARY: &str = "slow_log.so";

/// Compiles `slow_log.c` in `directory`. Returns the environment variable that preloads it.
pub fn build(directory: &Path, bytes_per_second: u64) -> anyhow::Result<(String, String)> {
    let (source, library) = (directory.join("slow_log.c"), directory.join(LIBRARY));
    fs::write(&source, include_str!("slow_log.c")).with_context(|| format!("cannot write {}", source.display()))?;
    let speed = format!("-DBYTES_PER_SECOND={bytes_per_second}");
    let output = Command::new("cc").args(["-shared", "-fPIC", &speed, "-o"]).args([&library, &source]).output();
    let output = output.context("cannot run cc: install a C compiler to limit the stores' logs")?;
    ensure!(output.status.success(), "cc failed: {}", String::from_utf8_lossy(&output.stderr));
    Ok(("LD_PRELOAD".to_owned(), library.display().to_string()))
}

/// Checks that a running store has loaded the library. A program that cannot load it still starts, without the limit.
pub fn check_loaded(pid: u32) -> anyhow::Result<()> {
    let path = format!("/proc/{pid}/maps");
    let mappings = fs::read(&path).with_context(|| format!("cannot read {path}"))?;
    ensure!(
        String::from_utf8_lossy(&mappings).contains(LIBRARY),
        "cannot limit the raft logs: a store did not load {LIBRARY}. Use a dynamically linked braid (`make release`), and a \
         --work-dir that allows execution and has no space or colon in its path"
    );
    Ok(())
}
