//! Adds the commit to the program's version, so that two builds of one version can be told apart: `0.2.0+1a2b3c4d5`.
//!
//! Sources without a repository, such as an archive, name the commit in `BRAID_COMMIT`, or have the version alone. Programs for debugging
//! are called `+debug`, because compiling and linking them again for each commit would take too long.

use std::env;
use std::path::Path;
use std::process::Command;

fn main() {
    let version = env::var("CARGO_PKG_VERSION").expect("cargo sets it");
    println!("cargo:rerun-if-env-changed=BRAID_COMMIT");
    if env::var("PROFILE").is_ok_and(|profile| profile == "debug") {
        println!("cargo:rerun-if-changed=build.rs");
        println!("cargo:rustc-env=BRAID_VERSION={version}+debug");
        return;
    }
    let commit = env::var("BRAID_COMMIT").ok().filter(|commit| !commit.is_empty());
    // Every commit, checkout and reset adds a line to this log.
    let log = git(&["rev-parse", "--git-path", "logs/HEAD"]).filter(|log| commit.is_none() && Path::new(log).exists());
    println!("cargo:rerun-if-changed={}", log.as_deref().unwrap_or("build.rs"));
    let commit = commit.or_else(|| git(&["rev-parse", "--short=9", "HEAD"]));
    let commit = commit.map_or_else(String::new, |commit| format!("+{commit}"));
    println!("cargo:rustc-env=BRAID_VERSION={version}{commit}");
}

/// What git says about this directory; `None` without git or a repository.
fn git(args: &[&str]) -> Option<String> {
    let output = Command::new("git").args(args).output().ok().filter(|output| output.status.success())?;
    let text = String::from_utf8(output.stdout).ok()?.trim().to_owned();
    Some(text).filter(|text| !text.is_empty())
}
