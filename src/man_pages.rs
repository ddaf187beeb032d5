//! Generates shell completion and manual pages from the flags.

use std::fs;
use std::path::Path;

use anyhow::{Context as _, Result};
use braid_admin::output;
use clap::CommandFactory as _;
use clap_complete::Shell;

use crate::args::Cli;

pub fn complete(shell: Shell) -> Result<()> {
    let mut script = Vec::new();
    clap_complete::generate(shell, &mut Cli::command(), "braid", &mut script);
    output::write(&String::from_utf8_lossy(&script))
}

/// Writes `braid.1`, `braid-server.1` and so on.
pub fn write(dir: &Path) -> Result<()> {
    let failed = || format!("cannot write manual pages to {}", dir.display());
    fs::create_dir_all(dir).with_context(failed)?;
    clap_mangen::generate_to(Cli::command(), dir).with_context(failed)
}
