//! The file `JOURNAL` in a database's directory, with what only its `MANIFEST` knows otherwise. Nothing but a salvage relies on it.
//!
//! | line                                          | meaning                                                                     |
//! |-----------------------------------------------|-----------------------------------------------------------------------------|
//! | `family <id> <name> .`                        | the id by which write-ahead logs name a column family                       |
//! | `file <bytes> <crc> <family> <sequence> .`    | an ingested file, known by its size and its end, because RocksDB renames it |
//!
//! Later lines win, and lines that a crash has cut off are ignored.

use std::collections::{BTreeMap, BTreeSet};
use std::fs::{self, File, OpenOptions};
use std::io::{self, Write as _};
use std::os::unix::fs::FileExt as _;
use std::path::Path;

use crc32c::crc32c;
use parking_lot::Mutex;

use super::files;
use crate::backend::RocksBackend;

const FILE: &str = "JOURNAL";
/// The end of a file has its properties, with an id of its writer.
const END_BYTES: u64 = 4 << 10;
/// Whenever the journal has grown by this much, files that no longer exist are dropped from it.
const TIDY_BYTES: u64 = 64 << 10;

/// Held while a journal is written.
static WRITING: Mutex<()> = Mutex::new(());

/// The size of a file, and the checksum of its end.
pub(crate) type SstFingerprint = (u64, u32);

/// Where and when the rows of a file were added.
#[derive(Clone, PartialEq)]
pub(super) struct Ingestion {
    pub family: String,
    /// Above that of all earlier writes to its keys, and below that of all later ones.
    pub sequence: u64,
}

#[derive(Clone, Default, PartialEq)]
pub(super) struct IngestJournal {
    pub families: BTreeMap<u8, String>,
    ingested: BTreeMap<SstFingerprint, Ingestion>,
}

impl IngestJournal {
    pub fn read(dir: &Path) -> io::Result<Self> {
        let mut journal = Self::default();
        match fs::read(dir.join(FILE)) {
            Ok(bytes) => String::from_utf8_lossy(&bytes).lines().for_each(|line| _ = journal.add(line)),
            Err(error) if error.kind() == io::ErrorKind::NotFound => {}
            Err(error) => return Err(error),
        }
        Ok(journal)
    }

    /// `None` if `file` was not ingested, or cannot be read.
    pub fn ingestion_of(&self, file: &Path) -> Option<&Ingestion> {
        self.ingested.get(&fingerprint(file).ok()?)
    }

    fn add(&mut self, line: &str) -> Option<()> {
        // What follows the dot is left of a later write that was torn.
        match line.split_once(" .")?.0.split(' ').collect::<Vec<_>>()[..] {
            ["family", id, name] => _ = self.families.insert(id.parse().ok()?, name.to_owned()),
            ["file", bytes, crc, family, sequence] => {
                let ingestion = Ingestion { family: family.to_owned(), sequence: sequence.parse().ok()? };
                self.ingested.insert((bytes.parse().ok()?, crc.parse().ok()?), ingestion);
            }
            _ => return None,
        }
        Some(())
    }
}

pub(crate) fn fingerprint(path: &Path) -> io::Result<SstFingerprint> {
    let file = File::open(path)?;
    let bytes = file.metadata()?.len();
    let mut end = vec![0; bytes.min(END_BYTES) as usize];
    file.read_exact_at(&mut end, bytes.saturating_sub(END_BYTES))?;
    Ok((bytes, crc32c(&end)))
}

/// Records files that were just ingested, before anything else is written to their keys. On a full disk the callers repeat the whole
/// ingestion, from originals that they still have.
pub(crate) fn record_ingested(db: &RocksBackend, family: usize, ingested: &[SstFingerprint]) -> io::Result<()> {
    let ingestion = Ingestion { family: db.names[family].clone(), sequence: db.db.latest_sequence_number() };
    let lines: String = ingested.iter().map(|file| line(*file, &ingestion)).collect();
    let writing = WRITING.lock();
    let mut file = OpenOptions::new().create(true).append(true).open(db.db.path().join(FILE))?;
    let before = file.metadata()?.len();
    file.write_all(lines.as_bytes())?;
    drop(writing);
    file.sync_data()?;
    if before == 0 || before % TIDY_BYTES + lines.len() as u64 >= TIDY_BYTES { tidy(db) } else { Ok(()) }
}

/// Records the families, and forgets files that are gone.
pub(crate) fn tidy(db: &RocksBackend) -> io::Result<()> {
    let (_writing, dir) = (WRITING.lock(), db.db.path());
    let before = IngestJournal::read(dir)?;
    let families = db.names.iter().enumerate().map(|(at, name)| (id_of(db.family(at)), name.clone())).collect();
    let mut now = IngestJournal { families, ..before.clone() };
    let sizes: BTreeSet<u64> = files(dir)?.iter().filter_map(|file| Some(file.metadata().ok()?.len())).collect();
    now.ingested.retain(|(bytes, _), _| sizes.contains(bytes));
    if now == before {
        return Ok(());
    }
    let families = now.families.iter().map(|(id, name)| format!("\nfamily {id} {name} ."));
    let text: String = families.chain(now.ingested.iter().map(|(file, ingestion)| line(*file, ingestion))).collect();
    let new = dir.join("JOURNAL.new");
    let mut file = File::create(&new)?;
    file.write_all(text.as_bytes())?;
    file.sync_data()?;
    fs::rename(new, dir.join(FILE))
}

fn line((bytes, crc): SstFingerprint, Ingestion { family, sequence }: &Ingestion) -> String {
    format!("\nfile {bytes} {crc} {family} {sequence} .")
}

/// RocksDB tells it only in a batch, after 12 bytes of header and the kind of the write. The default family has the key's length there.
fn id_of(family: &rocksdb::ColumnFamily) -> u8 {
    let mut batch = rocksdb::WriteBatch::default();
    batch.delete_cf(family, b"");
    batch.data()[13]
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_line_that_is_cut_anywhere_or_ends_in_garbage_is_ignored_and_costs_no_other() {
        let dir = tempfile::tempdir().expect("a folder");
        for seed in 0..20_u8 {
            let draw = |at: u8| crc32c(&[seed, at]);
            let all = [0, 1, 2].map(|at: u8| {
                let ingestion = Ingestion { family: "rows".to_owned(), sequence: draw(at + 3).into() };
                ((u64::from(at), draw(at)), ingestion)
            });
            let [before, torn, after] = all.clone().map(|(file, ingestion)| line(file, &ingestion).into_bytes());
            let garbage: Vec<u8> = (0..seed).flat_map(|at| draw(at).to_le_bytes()).collect();
            for cut in 0..torn.len() {
                let bytes = [&before[..], &torn[..cut], &garbage[..], &after[..]].concat();
                fs::write(dir.path().join(FILE), bytes).expect("written");
                let read = IngestJournal::read(dir.path()).expect("read").ingested;
                assert!(read == BTreeMap::from([all[0].clone(), all[2].clone()]), "seed {seed}, cut at {cut}");
            }
        }
    }
}
