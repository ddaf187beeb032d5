//! Sorts versions of keys by revision on disk. Memory holds one run, or a page of each run while they are merged.
//!
//! ```text
//!  add ─► run in memory ─ full ─► sorted ─► tier 0: up to 32 runs ─ full ─► merged into one ─► tier 1: up to 32 ─► ...
//! ```
//!
//! A run consists of two files, heads and bodies, because the size of the output has to be computed before it is written, and that requires
//! only the heads. The files have no name, so nothing is left behind, however the process ends. A single run stays in memory.

use std::cmp::Reverse;
use std::collections::{BinaryHeap, HashSet};
use std::fs::File;
use std::io::{self, BufReader, BufWriter, Read, Seek, SeekFrom, Write};
use std::path::PathBuf;

use braid_common::free_space;
use braid_proto::etcd::mvccpb::KeyValue;
use braid_proto::pb::KeyVersion;
use braid_world::durable::{BYTES_PER_SYNC, BulkWriter};
use braid_world::world;
use prost::Message;

use super::schema::RevisionKey;

/// Size of a run in memory, unless the caller has less.
pub const RUN_BYTES: usize = 32 << 20;
/// Number of runs that are merged at a time.
const RUNS_MERGED: usize = 32;
/// Bytes per read or write.
const BUFFER: usize = 128 << 10;
pub const MERGE_BYTES: usize = RUNS_MERGED * 2 * BUFFER;
/// Bytes of a file that are freed at a time.
const FREED_BYTES: u64 = 4 << 20;
/// Size of a head in a file.
const HEAD: usize = 29;

/// Everything about a version except its key and value.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct VersionHeader {
    /// When it was written.
    pub place: RevisionKey,
    /// Revision of the change that replaced it; 0 if it is live.
    pub until: i64,
    /// Size of its body.
    pub bytes: u32,
}

impl VersionHeader {
    /// Whether reads and watches can return it after compaction at `compacted`.
    pub fn is_shown_from(self, compacted: i64) -> bool {
        match self.place.deleted {
            true => self.place.revision >= compacted,
            false => self.until == 0 || self.until > compacted,
        }
    }

    fn encode(self) -> [u8; HEAD] {
        let mut out = [0; HEAD];
        out[..8].copy_from_slice(&self.place.revision.to_le_bytes());
        out[8..16].copy_from_slice(&self.place.sub.to_le_bytes());
        out[16..24].copy_from_slice(&self.until.to_le_bytes());
        out[24..28].copy_from_slice(&self.bytes.to_le_bytes());
        out[28] = self.place.deleted.into();
        out
    }

    fn decode(bytes: &[u8; HEAD]) -> Self {
        let number = |at: usize| i64::from_le_bytes(std::array::from_fn(|byte| bytes[at + byte]));
        let place = RevisionKey { revision: number(0), sub: number(8), deleted: bytes[28] != 0 };
        Self { place, until: number(16), bytes: u32::from_le_bytes(std::array::from_fn(|byte| bytes[24 + byte])) }
    }
}

/// Accepts versions in any order.
pub struct Spool {
    dir: SpoolDir,
    memory: MemoryRun,
    run_bytes: usize,
    tiers: Vec<Vec<SpoolRun>>,
    leases: HashSet<i64>,
}

#[derive(Default)]
struct MemoryRun {
    /// With the positions of their bodies.
    heads: Vec<(VersionHeader, usize)>,
    bodies: Vec<u8>,
}

impl MemoryRun {
    fn sort(&mut self) {
        self.heads.sort_unstable_by_key(|(head, _)| head.place);
    }

    fn versions(&self) -> impl Iterator<Item = (VersionHeader, &[u8])> {
        self.heads.iter().map(|&(head, begin)| (head, &self.bodies[begin..begin + head.bytes as usize]))
    }
}

struct SpoolDir {
    path: PathBuf,
    /// Space to be left free on its disk.
    free_bytes_kept: u64,
}

/// All versions, sorted.
pub struct Spooled {
    /// Empty, unless there are no `runs`.
    memory: MemoryRun,
    runs: Vec<SpoolRun>,
    leases: HashSet<i64>,
    floor: i64,
}

/// A sorted run.
struct SpoolRun {
    heads: File,
    bodies: File,
}

impl Drop for SpoolRun {
    /// Frees the space in steps: with the mount option `discard`, other writes wait while the disk discards a large extent.
    fn drop(&mut self) {
        let steps = self.bodies.metadata().map_or(0, |file| file.len() / FREED_BYTES);
        _ = (1..=steps).rev().try_for_each(|step| self.bodies.set_len(step * FREED_BYTES));
    }
}

impl Spool {
    /// An empty spool with its files in `path`, whose disk a store may be using.
    pub fn new(path: PathBuf) -> Self {
        let dir = SpoolDir { path, free_bytes_kept: free_space::SPOOL_LEAVES };
        Self { dir, memory: MemoryRun::default(), run_bytes: RUN_BYTES, tiers: Vec::new(), leases: HashSet::new() }
    }

    pub fn with_runs_of(self, run_bytes: usize) -> Self {
        Self { run_bytes, ..self }
    }

    pub fn add(&mut self, versions: Vec<KeyVersion>) -> io::Result<()> {
        for KeyVersion { kv, sub, deleted, until } in versions {
            let mut kv = kv.unwrap_or_default();
            let place = RevisionKey { revision: kv.mod_revision, sub: sub.into(), deleted };
            if deleted {
                kv = KeyValue { key: kv.key, ..KeyValue::default() };
            } else if until == 0 && kv.lease != 0 {
                self.leases.insert(kv.lease);
            }
            let MemoryRun { heads, bodies } = &mut self.memory;
            let (begin, bytes) = (bodies.len(), kv.encoded_len());
            let bytes = u32::try_from(bytes).map_err(|_| io::Error::other("a value exceeds 4 GiB"))?;
            kv.encode(bodies).map_err(io::Error::other)?;
            heads.push((VersionHeader { place, until, bytes }, begin));
            if bodies.len() + heads.len() * size_of::<(VersionHeader, usize)>() >= self.run_bytes {
                self.end_run()?;
            }
        }
        Ok(())
    }

    pub fn finish(mut self) -> io::Result<Spooled> {
        if self.tiers.is_empty() {
            self.memory.sort();
            return Ok(Spooled { memory: self.memory, runs: Vec::new(), leases: self.leases, floor: 0 });
        }
        self.end_run()?;
        let mut runs: Vec<SpoolRun> = self.tiers.into_iter().flatten().collect();
        while runs.len() > RUNS_MERGED {
            let merged = merge(&self.dir, runs.drain(..RUNS_MERGED).collect())?;
            runs.push(merged);
        }
        Ok(Spooled { memory: MemoryRun::default(), runs, leases: self.leases, floor: 0 })
    }

    fn end_run(&mut self) -> io::Result<()> {
        if self.memory.heads.is_empty() {
            return Ok(());
        }
        self.memory.sort();
        let mut run = SpoolRunWriter::begin(&self.dir, self.memory.bodies.len() as u64)?;
        self.memory.versions().try_for_each(|(head, body)| run.add(head, body))?;
        self.memory.heads.clear();
        self.memory.bodies.clear();
        let mut run = run.finish()?;
        for tier in 0.. {
            if tier == self.tiers.len() {
                self.tiers.push(Vec::new());
            }
            self.tiers[tier].push(run);
            if self.tiers[tier].len() < RUNS_MERGED {
                break;
            }
            run = merge(&self.dir, std::mem::take(&mut self.tiers[tier]))?;
        }
        Ok(())
    }
}

impl Spooled {
    /// Records that versions that were replaced at or before `floor` may be missing.
    pub fn above(self, floor: i64) -> Self {
        Self { floor, ..self }
    }

    /// See [`Self::above`].
    pub fn floor(&self) -> i64 {
        self.floor
    }

    /// Leases of live keys.
    pub fn leases(&self) -> HashSet<i64> {
        self.leases.clone()
    }

    /// Visits all versions in order. Without `bodies`, only the lengths of their bodies are certain to be correct.
    pub fn for_each(
        &mut self,
        bodies: bool,
        mut visit: impl FnMut(VersionHeader, &[u8]) -> io::Result<()>,
    ) -> io::Result<()> {
        self.memory.versions().try_for_each(|(head, body)| visit(head, body))?;
        let (mut rows, mut body) = (RunMerger::of(&mut self.runs)?, Vec::new());
        while let Some(head) = rows.next()? {
            if bodies {
                rows.body(&mut body)?;
            } else {
                body.resize(head.bytes as usize, 0);
            }
            visit(head, &body)?;
        }
        Ok(())
    }
}

struct SpoolRunWriter {
    heads: BufWriter<BulkWriter>,
    bodies: BufWriter<BulkWriter>,
}

impl SpoolRunWriter {
    fn begin(SpoolDir { path, free_bytes_kept }: &SpoolDir, bytes: u64) -> io::Result<Self> {
        let free = world::disk(path)?.available;
        if free < free_bytes_kept.saturating_add(bytes) {
            let what = format!(
                "not enough space to sort it in {}: the disk has {} MiB free, of which {} MiB are reserved; free some \
                 space, or use a machine with more",
                path.display(),
                free >> 20,
                free_bytes_kept >> 20
            );
            return Err(io::Error::new(io::ErrorKind::StorageFull, what));
        }
        let file = || tempfile::tempfile_in(path).map(|file| BufWriter::with_capacity(BUFFER, BulkWriter::new(file)));
        Ok(Self { heads: file()?, bodies: file()? })
    }

    fn add(&mut self, head: VersionHeader, body: &[u8]) -> io::Result<()> {
        self.heads.write_all(&head.encode())?;
        self.bodies.write_all(body)
    }

    fn finish(self) -> io::Result<SpoolRun> {
        let file = |file: BufWriter<BulkWriter>| file.into_inner().map_err(io::IntoInnerError::into_error);
        let run = SpoolRun { heads: file(self.heads)?.file, bodies: file(self.bodies)?.file };
        // The unsynced ends of many runs would add up. Only the last run is small.
        if run.bodies.metadata()?.len() > BYTES_PER_SYNC as u64 {
            world::sync(&run.heads)?;
            world::sync(&run.bodies)?;
        }
        Ok(run)
    }
}

fn merge(dir: &SpoolDir, mut runs: Vec<SpoolRun>) -> io::Result<SpoolRun> {
    let bytes = runs.iter().map(|run| run.bodies.metadata().map(|file| file.len())).sum::<io::Result<u64>>()?;
    let mut merged = SpoolRunWriter::begin(dir, bytes)?;
    let mut body = Vec::new();
    let mut rows = RunMerger::of(&mut runs)?;
    while let Some(head) = rows.next()? {
        rows.body(&mut body)?;
        merged.add(head, &body)?;
    }
    merged.finish()
}

/// Merges sorted runs.
struct RunMerger<'r> {
    runs: Vec<(BufReader<&'r File>, BufReader<&'r File>)>,
    /// The next head of each run, sorted by place.
    next: BinaryHeap<Reverse<(RevisionKey, usize)>>,
    heads: Vec<Option<VersionHeader>>,
    /// Run and size of the body that has not been read yet.
    body: Option<(usize, u32)>,
}

impl<'r> RunMerger<'r> {
    fn of(runs: &'r mut [SpoolRun]) -> io::Result<Self> {
        for run in &mut *runs {
            run.heads.seek(SeekFrom::Start(0))?;
            run.bodies.seek(SeekFrom::Start(0))?;
        }
        let reader = |file| BufReader::with_capacity(BUFFER, file);
        let count = runs.len();
        let runs = runs.iter().map(|run| (reader(&run.heads), reader(&run.bodies))).collect();
        let mut merge = Self { runs, next: BinaryHeap::new(), heads: vec![None; count], body: None };
        (0..count).try_for_each(|run| merge.advance(run))?;
        Ok(merge)
    }

    fn next(&mut self) -> io::Result<Option<VersionHeader>> {
        let Some(Reverse((_, run))) = self.next.pop() else { return Ok(None) };
        let head = self.heads[run].take();
        self.body = head.map(|head| (run, head.bytes));
        self.advance(run)?;
        Ok(head)
    }

    /// Reads the body of the last version. Either all bodies must be read, or none.
    fn body(&mut self, body: &mut Vec<u8>) -> io::Result<()> {
        let Some((run, bytes)) = self.body.take() else { return Ok(()) };
        body.resize(bytes as usize, 0);
        self.runs[run].1.read_exact(body)
    }

    fn advance(&mut self, run: usize) -> io::Result<()> {
        let mut head = [0; HEAD];
        match self.runs[run].0.read_exact(&mut head) {
            Ok(()) => {
                let head = VersionHeader::decode(&head);
                self.next.push(Reverse((head.place, run)));
                self.heads[run] = Some(head);
                Ok(())
            }
            Err(error) if error.kind() == io::ErrorKind::UnexpectedEof => Ok(()),
            Err(error) => Err(error),
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn versions_come_out_in_order_with_their_bodies_however_many_runs_there_are() {
        for has_files in [true, false] {
            let dir = tempfile::tempdir().expect("a folder");
            // A single run needs no directory.
            let mut spool = Spool::new(if has_files { dir.path().into() } else { dir.path().join("missing") });
            let total = 70 * 40;
            for run in 0..70_i64 {
                let version = |n: i64| {
                    let revision = (n * 70 + run) * 7_919 % total + 1;
                    let kv =
                        KeyValue { key: revision.to_string().into(), mod_revision: revision, ..KeyValue::default() };
                    KeyVersion { kv: Some(kv), sub: 3, deleted: revision % 5 == 0, until: 0 }
                };
                spool.add((0..40).map(version).collect()).expect("room");
                if has_files && run < 69 {
                    spool.end_run().expect("room");
                }
            }
            let mut spooled = spool.finish().expect("room");
            assert_eq!(std::fs::read_dir(dir.path()).expect("a folder").count(), 0, "no file has a name");
            let [sized, whole] = [false, true].map(|bodies| {
                let mut rows = Vec::new();
                let read = spooled.for_each(bodies, |head, body| {
                    rows.push((head, body.to_vec()));
                    Ok(())
                });
                read.expect("it can be read");
                assert_eq!(rows.len() as i64, total);
                rows
            });
            for ((revision, (head, body)), (sized_head, sized_body)) in (1_i64..).zip(whole).zip(sized) {
                assert_eq!((sized_head, sized_body.len()), (head, body.len()));
                let kv = KeyValue::decode(&body[..]).expect("a key");
                assert_eq!((head.place.revision, head.place.deleted), (revision, revision % 5 == 0));
                assert_eq!(
                    (kv.key, kv.mod_revision),
                    (revision.to_string().into(), if revision % 5 == 0 { 0 } else { revision })
                );
            }
        }
    }
}
