//! The entry point. It alone contains the commit id (see `build.rs`), so a new commit recompiles nothing else.

use std::process::ExitCode;

fn main() -> ExitCode {
    braid::run(env!("BRAID_VERSION"))
}
