//! Files and directories that survive a power failure. A file's content does once the file is synced, and its name once its directory is
//! synced.
//! The same holds for the name of a directory.

use std::borrow::Borrow;
use std::fs::{self, DirBuilder, File};
use std::io::{self, Write};
use std::os::unix::fs::DirBuilderExt as _;
use std::path::Path;

use crate::world;

/// A [`BulkWriter`] syncs after this many bytes.
pub const BYTES_PER_SYNC: usize = 1 << 20;

/// Writes a large file without piling up dirty pages. The kernel would flush those all at once, and a raft log on the same disk would wait
/// for that. `sync_file_range` is not enough, because it only moves the pile to the disk's cache.
pub struct BulkWriter<F = File> {
    /// Its last bytes may not be synced yet.
    pub file: F,
    unsynced: usize,
}

impl<F> BulkWriter<F> {
    /// Writes at the current position of `file`.
    pub fn new(file: F) -> Self {
        Self { file, unsynced: 0 }
    }
}

impl<F: Borrow<File>> Write for BulkWriter<F> {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        let mut file: &File = self.file.borrow();
        if self.unsynced == BYTES_PER_SYNC {
            world::sync(file)?;
            self.unsynced = 0;
        }
        let written = file.write(&bytes[..bytes.len().min(BYTES_PER_SYNC - self.unsynced)])?;
        self.unsynced += written;
        Ok(written)
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}

/// Syncs the names in `dir`, but not the content of its files.
///
/// # Errors
/// It cannot be opened or synced.
pub fn sync_dir(dir: &Path) -> io::Result<()> {
    world::sync(&File::open(dir)?)
}

/// The same for a directory of the user's choice. If it may be written but not read, it cannot be synced, and a warning says so.
///
/// # Errors
/// It cannot be synced for another reason.
pub fn sync_dir_if_readable(dir: &Path) -> io::Result<()> {
    match sync_dir(dir) {
        Err(error) if error.kind() == io::ErrorKind::PermissionDenied => {
            let folder = dir.display();
            tracing::warn!(%folder, "cannot sync a directory without read permission; a power failure may undo its last change");
            Ok(())
        }
        synced => synced,
    }
}

/// Creates `dir` and the directories above it, as far as they are missing.
///
/// # Errors
/// One of them cannot be created or synced.
pub fn create_dir(dir: &Path) -> io::Result<()> {
    create(dir, 0o777)
}

/// The same as [`create_dir`], but only the owner can enter the new directories.
///
/// # Errors
/// One of them cannot be created or synced.
pub fn create_private_dir(dir: &Path) -> io::Result<()> {
    create(dir, 0o700)
}

/// A relative path stays relative: the process may not be allowed to enter the directories above its working directory.
fn create(dir: &Path, mode: u32) -> io::Result<()> {
    let dir = Path::new(".").join(dir);
    let missing = dir.ancestors().take_while(|dir| !dir.exists()).count();
    DirBuilder::new().recursive(true).mode(mode).create(&dir)?;
    dir.ancestors().skip(1).take(missing).try_for_each(sync_dir_if_readable)
}

/// Replaces the file `name` in `dir` atomically: after a crash it has the old content or the new, and `temporary` may be left.
///
/// # Errors
/// It cannot be written or synced.
pub fn replace(dir: &Path, name: &str, temporary: &str, content: &[u8]) -> io::Result<()> {
    let temporary = dir.join(temporary);
    let mut file = File::create(&temporary)?;
    file.write_all(content)?;
    world::sync(&file)?;
    fs::rename(&temporary, dir.join(name))?;
    sync_dir(dir)
}

#[cfg(all(test, target_os = "linux"))]
mod tests;
