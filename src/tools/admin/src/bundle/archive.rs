//! Writes a `.tar.gz` of text files with short names. It appears when it is complete, and only its owner can read it.

use std::io::{self, Write as _};
use std::path::{Path, PathBuf};

use anyhow::{Context as _, Result, ensure};
use flate2::Compression;
use flate2::write::GzEncoder;
use tempfile::NamedTempFile;

/// Everything in a tar file is padded to blocks of this size.
const BLOCK: usize = 512;
/// The longest path in a header.
const PATH_BYTES_MAX: usize = 100;

/// An archive that is being written.
pub struct Archive {
    out: GzEncoder<NamedTempFile>,
    path: PathBuf,
    /// All files are in this directory.
    dir: String,
    unix_seconds: u64,
}

impl Archive {
    /// Begins an archive at `path`, whose files have the time `unix_seconds`.
    pub fn create(path: PathBuf, folder: String, unix_seconds: u64) -> Result<Self> {
        ensure!(!path.exists(), "{} already exists; specify another name", path.display());
        let beside = path.parent().unwrap_or(Path::new("."));
        let file = NamedTempFile::with_prefix_in("braid-bundle-unfinished-", beside).with_context(|| failed(&path))?;
        Ok(Self { out: GzEncoder::new(file, Compression::default()), path, dir: folder, unix_seconds })
    }

    pub fn add(&mut self, name: &str, text: &str) -> Result<()> {
        let header = header(&format!("{}/{name}", self.dir), text.len(), self.unix_seconds);
        let padding = &[0; BLOCK][..text.len().next_multiple_of(BLOCK) - text.len()];
        let parts = [&header[..], text.as_bytes(), padding];
        parts.into_iter().try_for_each(|part| self.out.write_all(part)).with_context(|| failed(&self.path))
    }

    /// Ends the archive, and gives it its name.
    pub fn finish(self) -> Result<()> {
        let Self { mut out, path, .. } = self;
        let file = out.write_all(&[0; 2 * BLOCK]).and_then(|()| out.finish());
        let named = file.and_then(|file| file.persist_noclobber(&path).map_err(io::Error::from));
        named.map(drop).with_context(|| failed(&path))
    }
}

fn failed(path: &Path) -> String {
    format!("cannot write {}", path.display())
}

/// The ustar header of a regular file.
fn header(path: &str, bytes: usize, unix_seconds: u64) -> [u8; BLOCK] {
    assert!(path.len() <= PATH_BYTES_MAX, "{path} is too long for a tar file");
    let mut header = [0; BLOCK];
    // Mode, owner, group, size, time, a blank checksum, and the type.
    let numbers = format!("{:07o}\0{:07o}\0{:07o}\0{bytes:011o}\0{unix_seconds:011o}\0        0", 0o600, 0, 0);
    for (at, text) in [(0, path), (PATH_BYTES_MAX, numbers.as_str()), (257, "ustar"), (263, "00")] {
        header[at..at + text.len()].copy_from_slice(text.as_bytes());
    }
    let checksum: u32 = header.iter().copied().map(u32::from).sum();
    header[148..155].copy_from_slice(format!("{checksum:06o}\0").as_bytes());
    header
}
