//! Freezes a file system, so that every write to it waits.
//!
//! A process that waits for a frozen file system cannot even be killed, so thawing must not depend on this program. A shell freezes and
//! thaws. It ignores the signals that end programs, and thaws when its input ends, which also happens if this program is killed.

use std::fs::File;
use std::io::Read;
use std::os::fd::AsRawFd;
use std::os::unix::process::CommandExt;
use std::process::{Child, Command, Stdio};

use anyhow::{Context, bail};

const SCRIPT: &str =
    "trap '' HUP INT QUIT PIPE TERM; fsfreeze --freeze . || exit; echo; read -r _; exec fsfreeze --unfreeze .";

/// The file system is frozen until this is dropped.
#[derive(Debug)]
pub struct FsFreezeGuard(Child);

impl FsFreezeGuard {
    /// Freezes the file system of an open directory. A path could lead to the machine's own disk, if the small one has been unmounted.
    pub(super) fn start(root: &File) -> anyhow::Result<Self> {
        let mut shell = Command::new("sh");
        shell.args(["-c", SCRIPT]).current_dir(format!("/proc/self/fd/{}", root.as_raw_fd())).process_group(0);
        shell.stdin(Stdio::piped()).stdout(Stdio::piped()).stderr(Stdio::piped());
        let mut shell = shell.spawn().context("cannot start sh")?;
        if shell.stdout.as_mut().expect("it is piped").read_exact(&mut [0]).is_err() {
            bail!("{}", String::from_utf8_lossy(&shell.wait_with_output()?.stderr).trim());
        }
        Ok(Self(shell))
    }
}

impl Drop for FsFreezeGuard {
    fn drop(&mut self) {
        // Waiting closes the shell's input.
        if !self.0.wait().is_ok_and(|status| status.success()) {
            eprintln!("loadtest: a member's disk may still be frozen: run fsfreeze --unfreeze on its directory `disk`");
        }
    }
}
