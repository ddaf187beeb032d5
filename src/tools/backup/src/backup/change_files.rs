//! The files of an incremental backup, which grow on this machine's disk. Each is in revision order, and readers merge them.
//!
//! Changes go to a common file. A top-level prefix that writes much, such as `/shop/`, continues in a file of its own. The manifest has
//! that file's key range, so the restore of another prefix does not read it.

use std::collections::BTreeMap;
use std::fs::File;
use std::io::{self, BufWriter};
use std::sync::Arc;

use anyhow::{Context as _, Result};
use braid_archive::block::{ArchiveWriter, end_of};
use braid_archive::manifest::{Part, hex};
use braid_archive::name::BackupName;
use braid_archive::order::key_of;
use braid_proto::pb::RestoredChange;
use braid_world::durable::BulkWriter;
use bytes::Bytes;
use prost::Message as _;

use super::destination::Destination;
use super::incremental::SpoolError;
use crate::args::restore::prefix_range;

/// Each file costs a request to the bucket, and memory in a restore.
const FILES_MAX: usize = 4;
/// The common file's changes are counted in windows of this many bytes. A prefix is busy if it fills a quarter of one. Each busy
/// prefix makes the window four times as long, so that a few short bursts cannot take all files before a write loop begins.
const WINDOW_BYTES: usize = 1 << 20;
/// A key has no top-level prefix unless it has a slash within this many bytes.
const PREFIX_BYTES_MAX: usize = 128;

pub struct ChangeFiles {
    /// The first is the common file, whose prefix is empty.
    files: Vec<ChangeFile>,
    /// Bytes of the current window, by top-level prefix and in total.
    window: BTreeMap<Vec<u8>, usize>,
    window_bytes: usize,
}

struct ChangeFile {
    prefix: Bytes,
    file: Arc<File>,
    writer: ArchiveWriter<BufWriter<BulkWriter<Arc<File>>>>,
}

impl ChangeFile {
    fn new(prefix: &[u8], file: File) -> io::Result<Self> {
        let file = Arc::new(file);
        let writer = ArchiveWriter::begin(BufWriter::new(BulkWriter::new(Arc::clone(&file))))?;
        Ok(Self { prefix: Bytes::copy_from_slice(prefix), file, writer })
    }
}

impl ChangeFiles {
    pub fn new() -> io::Result<Self> {
        Ok(Self { files: vec![ChangeFile::new(b"", tempfile::tempfile()?)?], window: BTreeMap::new(), window_bytes: 0 })
    }

    pub fn add(&mut self, revision: i64, change: RestoredChange) -> io::Result<()> {
        let key = key_of(&change);
        let mut at = self.files.iter().rposition(|file| key.starts_with(&file.prefix)).unwrap_or(0);
        if at == 0
            && self.files.len() < FILES_MAX
            && let Some(prefix) = self.count(key, change.encoded_len())
        {
            at = self.files.len();
            self.files.push(ChangeFile::new(prefix, tempfile::tempfile()?)?);
        }
        self.files[at].writer.change(revision, change)
    }

    /// The compressed size, without the blocks that are still in memory.
    pub fn bytes(&self) -> u64 {
        self.files.iter().map(|file| file.writer.seal().bytes).sum()
    }

    /// Stores everything added so far as files of `backup`. After a [`SpoolError`], the files lack some changes for good.
    pub async fn put(&mut self, destination: &Destination, backup: BackupName, run: &str) -> Result<Vec<Part>> {
        let mut parts = Vec::new();
        for (at, ChangeFile { prefix, file, writer }) in self.files.iter_mut().enumerate() {
            let (end, seal) = end_of(writer.pause().context(SpoolError)?);
            let name = if at == 0 { format!("changes-{run}") } else { format!("changes-{at:02}-{run}") };
            destination.put_file(backup, &name, file, seal.bytes - end.len() as u64, &end).await?;
            let (from, to) = prefix_range(prefix.clone());
            parts.push(Part {
                name,
                bytes: seal.bytes,
                check: seal.check,
                from: hex(&from),
                to: hex(&to),
                by_key: None,
            });
        }
        Ok(parts)
    }

    /// Adds a change to the window. Returns the top-level prefix of its key if that prefix is busy.
    fn count<'k>(&mut self, key: &'k [u8], bytes: usize) -> Option<&'k [u8]> {
        let window_bytes_max = WINDOW_BYTES << (2 * (self.files.len() - 1));
        if self.window_bytes >= window_bytes_max {
            (self.window, self.window_bytes) = (BTreeMap::new(), 0);
        }
        self.window_bytes += bytes;
        let prefix = &key[..key.iter().take(PREFIX_BYTES_MAX).skip(1).position(|byte| *byte == b'/')? + 2];
        let counted = self.window.entry(prefix.to_vec()).or_default();
        *counted += bytes;
        (*counted >= window_bytes_max / 4).then_some(prefix)
    }
}

#[cfg(test)]
mod tests {
    use braid_archive::manifest::unhex;
    use braid_scripts::rng::TestRng;
    use object_store::memory::InMemory;

    use super::*;
    use crate::backup::read;
    use crate::tests::put;

    const BACKUP: BackupName = BackupName { cluster: 1, time: 0, revision: 9, after: 1 };

    /// The prefixes that get files after puts of 4 KiB to these keys.
    fn busy(keys: impl Iterator<Item = String>) -> Vec<Bytes> {
        let mut files = ChangeFiles::new().expect("room");
        keys.for_each(|key| files.add(2, put(&key, 4 << 10)).expect("room"));
        files.files.into_iter().skip(1).map(|file| file.prefix).collect()
    }

    #[test]
    fn only_the_first_busy_prefixes_get_files() {
        let loops = |number: usize| match number % 3 {
            0 => format!("/loop/{number}/k"),
            1 => format!("other/{number}"),
            _ => format!("/quiet{}/k", number % 100),
        };
        assert_eq!(busy((0..3_000).map(loops)), ["/loop/", "other/"]);
        assert_eq!(busy((0..4_400).map(|number| format!("/{}/", number / 1_100))), ["/0/", "/1/", "/2/"]);
        let three_bursts_and_a_loop = (0..600).map(|number| format!("/{}/", (number / 100).min(3)));
        assert_eq!(busy(three_bursts_and_a_loop), ["/0/", "/3/"]);
        assert!(busy((0..3_000).map(|number| format!("/{}/k", number % 10))).is_empty());
        assert!(busy((0..300).map(|_| "/no-slash".to_owned())).is_empty());
    }

    #[tokio::test]
    async fn files_merge_into_the_changes_in_order_and_keep_to_their_ranges() {
        let (mut rng, destination) = (TestRng::new(1), Destination::within(Arc::new(InMemory::new())));
        let (mut files, mut added) = (ChangeFiles::new().expect("room"), Vec::new());
        // The files grow after they were stored, and transactions span them.
        for (run, numbers) in [("first", 0..1_200), ("second", 1_200..1_500)] {
            for number in numbers {
                let key = ["/a/k", "/a/", "/b/k", "/b/l", "/a", "/a0"][rng.roll(6)];
                let (revision, change) =
                    (i64::from(number / 3), RestoredChange { sub: number % 3, ..put(key, 4 << 10) });
                files.add(revision, change.clone()).expect("room");
                added.push((revision, change));
            }
            let (parts, destination) = (files.put(&destination, BACKUP, run).await.expect("room"), destination.clone());
            let read = tokio::task::spawn_blocking(move || {
                let read = |parts: &[Part]| {
                    read::versions(&destination, BACKUP, parts)
                        .and_then(Iterator::collect::<Result<Vec<_>>>)
                        .expect("readable")
                };
                assert_eq!((parts.len(), &*parts[0].from, &*parts[0].to), (3, "", ""));
                for part in parts[1..].chunks(1) {
                    let range = unhex(&part[0].from)..unhex(&part[0].to);
                    assert!(read(part).iter().all(|(_, change)| range.contains(key_of(change))));
                }
                read(&parts)
            });
            assert!(read.await.expect("no panic") == added, "{run}");
        }
    }

    #[tokio::test]
    async fn changes_that_the_disk_does_not_take_are_not_tried_again() {
        let path = tempfile::NamedTempFile::new().expect("room").into_temp_path();
        // Like on a full disk, nothing can be written to it.
        let file = ChangeFile::new(b"", File::open(&path).expect("it is there")).expect("nothing is written yet");
        let mut files = ChangeFiles { files: vec![file], ..ChangeFiles::new().expect("room") };
        files.add(2, RestoredChange::default()).expect("it is in memory");
        let destination = Destination::within(Arc::new(InMemory::new()));
        assert!(files.put(&destination, BACKUP, "run").await.expect_err("it cannot be written").is::<SpoolError>());
    }
}
