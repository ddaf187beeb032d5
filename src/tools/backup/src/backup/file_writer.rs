//! A large file of a backup, written piece by piece. It only appears once it is complete.

use std::fs::{self, File, TryLockError};
use std::io::{self, Write as _};
use std::os::unix::fs::MetadataExt as _;
use std::path::{Path as FilePath, PathBuf};

use anyhow::{Context as _, Result};
use braid_world::durable::BulkWriter;
use braid_world::world;
use bytes::Bytes;
use tempfile::TempPath;

use super::upload::Upload;

pub struct BackupFileWriter {
    out: FileSink,
    /// The name for people.
    shown: String,
}

enum FileSink {
    Dir(PendingFile),
    Bucket(Upload),
}

impl BackupFileWriter {
    pub fn in_dir(path: &FilePath, shown: String) -> Result<Self> {
        let steady = PendingFile::begin(path).with_context(|| format!("cannot write {shown}"))?;
        Ok(Self { out: FileSink::Dir(steady), shown })
    }

    pub fn in_bucket(upload: Upload, shown: String) -> Self {
        Self { out: FileSink::Bucket(upload), shown }
    }

    pub async fn add(&mut self, bytes: Bytes) -> Result<()> {
        let added = match &mut self.out {
            FileSink::Dir(file) => file.add(bytes).await.map_err(Into::into),
            FileSink::Bucket(upload) => upload.add(bytes).await,
        };
        added.with_context(|| format!("cannot write {}", self.shown))
    }

    pub async fn end(self) -> Result<()> {
        let ended = match self.out {
            FileSink::Dir(file) => file.end().map_err(Into::into),
            FileSink::Bucket(upload) => upload.end().await,
        };
        ended.with_context(|| format!("cannot write {}", self.shown))
    }
}

/// A file that gets its name once it is complete.
struct PendingFile {
    path: PathBuf,
    /// Its temporary name, `#` and a number, which is never taken for a part of a backup. Declared before `file` so that it is deleted
    /// before the lock is released.
    staged: TempPath,
    /// Locked, so that other processes know that it is in use. `None` while a thread writes to it.
    file: Option<BulkWriter>,
}

impl PendingFile {
    fn begin(path: &FilePath) -> io::Result<Self> {
        if let Some(folder) = path.parent() {
            fs::create_dir_all(folder)?;
        }
        let mut number = 1;
        loop {
            let mut staged = path.as_os_str().to_owned();
            staged.push(format!("#{number}"));
            if let Some(file) = own(staged.as_ref())? {
                let staged = TempPath::try_from_path(staged)?;
                return Ok(Self { path: path.to_owned(), staged, file: Some(BulkWriter::new(file)) });
            }
            number += 1;
        }
    }

    async fn add(&mut self, bytes: Bytes) -> io::Result<()> {
        let mut file = self.file.take().ok_or_else(|| io::Error::other("an earlier piece is missing"))?;
        let written = world::off_thread(move || file.write_all(&bytes).map(|()| file));
        self.file = Some(written.await??);
        Ok(())
    }

    fn end(mut self) -> io::Result<()> {
        let file = self.file.take().ok_or_else(|| io::Error::other("an earlier piece is missing"))?.file;
        file.sync_all()?;
        // Leaves the page cache to servers on this machine.
        #[cfg(target_os = "linux")]
        let _ = rustix::fs::fadvise(&file, 0, None, rustix::fs::Advice::DontNeed);
        self.staged.persist(&self.path)?;
        drop(file);
        settle_name(&self.path)
    }
}

/// Opens a file with this name that no other process is writing. Returns `None` if another process is writing it, or might be. Files left
/// by killed processes are reused.
fn own(staged: &FilePath) -> io::Result<Option<File>> {
    let (file, is_new) = match File::create_new(staged) {
        Ok(file) => (file, true),
        Err(error) if error.kind() == io::ErrorKind::AlreadyExists => match File::options().write(true).open(staged) {
            Ok(file) => (file, false),
            // It has been completed or deleted in the meantime.
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(None),
            Err(error) => return Err(error),
        },
        Err(error) => return Err(error),
    };
    let is_own = match file.try_lock() {
        Ok(()) => is_at(&file, staged),
        Err(TryLockError::WouldBlock) => false,
        // The file system does not support locks.
        Err(TryLockError::Error(_)) => is_new,
    };
    if is_own {
        file.set_len(0)?;
    }
    Ok(is_own.then_some(file))
}

/// Whether the open file still has this name.
fn is_at(file: &File, path: &FilePath) -> bool {
    let destination = |found: fs::Metadata| (found.dev(), found.ino());
    match (file.metadata(), fs::metadata(path)) {
        (Ok(open), Ok(named)) => destination(open) == destination(named),
        _ => false,
    }
}

/// Deletes the unfinished files in the directory of a backup, and the directory itself.
pub fn clear(folder: &FilePath) -> io::Result<()> {
    let entries = match fs::read_dir(folder) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(()),
        entries => entries?,
    };
    let is_staged = |name: &str| name.rsplit_once('#').is_some_and(|(_, number)| number.parse::<u64>().is_ok());
    for entry in entries {
        let entry = entry?;
        if entry.file_name().to_str().is_some_and(is_staged) {
            fs::remove_file(entry.path())?;
        }
    }
    match fs::remove_dir(folder) {
        // The directory contains files that are not ours.
        Err(error) if error.kind() == io::ErrorKind::DirectoryNotEmpty => Ok(()),
        removed => removed,
    }
}

/// Syncs the directories above a file of a backup, so that its name survives a crash.
pub fn settle_name(file: &FilePath) -> io::Result<()> {
    file.ancestors().skip(1).take(3).try_for_each(|folder| File::open(folder)?.sync_all()).map_err(explain_sync)
}

/// The error of syncing a directory. Some network file systems only say "Invalid argument".
pub fn explain_sync(error: io::Error) -> io::Error {
    if error.kind() != io::ErrorKind::InvalidInput {
        return error;
    }
    io::Error::other(format!(
        "its file system cannot sync directories, so a crash could lose backups ({error}): use another one, or a bucket"
    ))
}

#[cfg(test)]
mod tests {
    use super::*;

    fn names(folder: &FilePath) -> Vec<String> {
        let names = fs::read_dir(folder).expect("a folder").map(|entry| entry.expect("readable").file_name());
        names.map(|name| name.into_string().expect("text")).collect()
    }

    #[tokio::test]
    async fn a_file_has_its_name_when_it_is_whole() {
        let dir = tempfile::tempdir().expect("a folder");
        let folder = dir.path().join("cluster/backup");
        let path = folder.join("keys");
        let mut file = BackupFileWriter::in_dir(&path, "it".to_owned()).expect("room");
        let piece = Bytes::from(vec![7; braid_world::durable::BYTES_PER_SYNC / 2 + 1]);
        for _ in 0..3 {
            file.add(piece.clone()).await.expect("room");
        }
        assert!(!path.exists());
        file.end().await.expect("room");
        assert_eq!(fs::read(&path).expect("there"), vec![7; piece.len() * 3]);
        assert_eq!(names(&folder), ["keys"]);

        let mut given_up = BackupFileWriter::in_dir(&folder.join("other"), "it".to_owned()).expect("room");
        given_up.add(piece).await.expect("room");
        drop(given_up);
        assert_eq!(names(&folder), ["keys"]);

        // Like the file of a killed process.
        fs::write(folder.join("keys#1"), vec![1; 100]).expect("room");
        // Two processes in different containers can have the same process id and write the same file.
        let [mut one, mut other] = [(); 2].map(|()| BackupFileWriter::in_dir(&path, "it".to_owned()).expect("room"));
        for _ in 0..3 {
            one.add(Bytes::from_static(b"one")).await.expect("room");
            other.add(Bytes::from_static(b"other")).await.expect("room");
        }
        one.end().await.expect("room");
        assert_eq!(fs::read(&path).expect("there"), b"oneoneone");
        other.end().await.expect("room");
        assert_eq!(fs::read(&path).expect("there"), b"otherotherother");
        assert_eq!(names(&folder), ["keys"]);

        for name in ["keys#1", "other#22"] {
            fs::write(folder.join(name), b"part").expect("room");
        }
        clear(&folder).expect("it is ours");
        assert_eq!(names(&folder), ["keys"]);
        fs::remove_file(&path).expect("there");
        clear(&folder).expect("it is empty");
        clear(&folder).expect("it may be gone");
        assert!(!folder.exists());
    }
}
