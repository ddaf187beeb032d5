//! The note that `ACCEPT-LOSS` may have lost writes here. A region's only replica continues without a decision of placement, so the store
//! itself has to report the loss.
//!
//! 1. Before its host opens, the store writes the note. The host removes `ACCEPT-LOSS` afterwards.
//! 2. While the note exists, the store serves no watches, and its heartbeats report the loss.
//! 3. Placement compacts above every revision that clients have seen, and gives the history a new id, which begins a new backup chain.
//! 4. The store drops the history before that revision, and removes the note. A crash before that only repeats steps 2 to 4.

use std::path::Path;
use std::{fs, io};

use braid_world::durable;

const NOTE: &str = "WRITES-LOST";
const ACCEPT_LOSS: &str = "ACCEPT-LOSS";

/// Writes the note if `dir` is about to be opened with `ACCEPT-LOSS`. Returns whether there is a note.
pub fn note(dir: &Path) -> io::Result<bool> {
    if dir.join(ACCEPT_LOSS).exists() {
        durable::replace(dir, NOTE, &format!("{NOTE}.tmp"), b"")?;
    }
    Ok(dir.join(NOTE).exists())
}

pub fn remove_note(dir: &Path) -> io::Result<()> {
    fs::remove_file(dir.join(NOTE)).and_then(|()| durable::sync_dir(dir))
}
