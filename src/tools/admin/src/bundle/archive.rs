//! Writes a `.tar.gz` of text files. It appears when it is complete, and only its owner can read it.

use std::io;
use std::path::{Path, PathBuf};

use anyhow::{Context as _, Result, ensure};
use flate2::Compression;
use flate2::write::GzEncoder;
use tempfile::NamedTempFile;

/// An archive that is being written.
pub struct Archive {
    out: tar::Builder<GzEncoder<NamedTempFile>>,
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
        let out = tar::Builder::new(GzEncoder::new(file, Compression::default()));
        Ok(Self { out, path, dir: folder, unix_seconds })
    }

    pub fn add(&mut self, name: &str, text: &str) -> Result<()> {
        let mut header = tar::Header::new_gnu();
        header.set_mode(0o600);
        header.set_uid(0);
        header.set_gid(0);
        header.set_mtime(self.unix_seconds);
        header.set_size(text.len() as u64);
        let name = format!("{}/{name}", self.dir);
        self.out.append_data(&mut header, name, text.as_bytes()).with_context(|| failed(&self.path))
    }

    /// Ends the archive, and gives it its name.
    pub fn finish(self) -> Result<()> {
        let Self { out, path, .. } = self;
        let file = out.into_inner().and_then(GzEncoder::finish);
        let named = file.and_then(|file| file.persist_noclobber(&path).map_err(io::Error::from));
        named.map(drop).with_context(|| failed(&path))
    }
}

fn failed(path: &Path) -> String {
    format!("cannot write {}", path.display())
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_tar_program_reads_a_file_with_a_long_name() {
        let dir = tempfile::tempdir().unwrap();
        let (path, name) = (dir.path().join("bundle.tar.gz"), "n".repeat(200));
        let mut archive = Archive::create(path.clone(), "bundle".to_owned(), 1).unwrap();
        archive.add(&name, "text").unwrap();
        archive.finish().unwrap();
        let read = std::process::Command::new("tar").arg("-xOzf").arg(path).arg(format!("bundle/{name}")).output();
        assert_eq!(read.unwrap().stdout, b"text");
    }
}
