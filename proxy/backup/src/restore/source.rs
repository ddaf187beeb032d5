//! The backup to restore: a file in etcd's format, or a folder or bucket written by `braid backup`.

use std::fs::File;
use std::io::Read as _;
use std::ops::ControlFlow;
use std::panic::resume_unwind;
use std::path::Path;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::thread;

use anyhow::{Context as _, Result, bail, ensure};
use braid_archive::block::is_ours;
use braid_archive::manifest::{Part, unhex};
use braid_archive::name::shown;
use braid_proto::pb::user_change::Change;
use braid_proto::pb::{RestorePart, RestoredChange, RestoredTxn, UsersAndSettings};
use braid_proto::text::counted;
use braid_snapshot::saved::{Saved, Summary, Unusable};
use bytes::Bytes;
use tokio::runtime::Handle;

use crate::args::restore::RestoreArgs;
use crate::backup::full::has_keys;
use crate::backup::moment::Others;
use crate::backup::place::{Place, dest_around};
use crate::backup::read::{LiveLeases, Past, Target};

use super::by_key::ByKey;
use super::parts::Parts;
use super::sampler::Sample;

/// Groups of files that are read in parallel, and the bytes in each. Uncompressed, that is about the size of a region.
const GROUPS_AT_ONCE: usize = 4;
const GROUP_BYTES: u64 = 32 << 20;

/// Bytes that each group may hold in memory to sort its changes by key. A larger group is read several times, each time for some of its
/// keys. If that would take too many passes, it stays sorted by revision.
const SORTED_BYTES: u64 = 256 << 20;
const TIMES_READ_MAX: usize = 8;

/// Receives parts, from several threads.
pub type Take<'t> = &'t (dyn Fn(RestorePart) -> bool + Sync);

/// A backup.
pub enum Source {
    /// One file with the whole cluster at one revision.
    Etcds(Saved),
    /// Backups that can restore any moment.
    Own(Past, Box<Others>),
}

impl Source {
    /// Opens the backup that the command line names.
    pub async fn open(args: &RestoreArgs) -> Result<Self> {
        let path = Path::new(&args.backup);
        let target = match (args.revision, args.at) {
            (Some(revision), _) => Target::Revision(revision),
            (None, Some(time)) => Target::Time(time),
            (None, None) => Target::Newest,
        };
        if args.backup.starts_with("s3://") || path.is_dir() {
            let past = Past::find(Place::open(&args.backup, false)?, args.cluster, target).await;
            let past = match dest_around(&args.backup) {
                Some(dest) => past
                    .with_context(|| format!("this is a part of {dest}: specify that path, the DEST of braid backup")),
                None => past,
            }?;
            let time = past.time.or(past.is_at_an_end().then(|| past.last().time));
            let of = time.map_or_else(String::new, |time| format!(" of {}", shown(time)));
            crate::backup::say(format_args!(
                "restoring revision {}{of}, from {}",
                past.revision,
                counted(past.links.len(), "backup", "backups")
            ));
            let others = if args.keys().is_some() { Others::default() } else { past.others().await? };
            return Ok(Self::Own(past, Box::new(others)));
        }
        let (path, skip_hash) = (path.to_owned(), args.skip_hash_check);
        let saved = tokio::task::spawn_blocking(move || {
            let mut first = Vec::new();
            File::open(&path)?.take(32).read_to_end(&mut first)?;
            if is_ours(&first) {
                bail!(
                    "this is a single file of a braid backup: specify the whole backup directory, the DEST of braid \
                     backup"
                );
            }
            Ok(Saved::open(&path, skip_hash)?)
        });
        let saved = saved.await??;
        ensure!(
            target == Target::Newest,
            "a file in etcd's format has only one revision: --revision and --at are for backups made by braid backup"
        );
        Ok(Self::Etcds(saved))
    }

    /// Its name for people.
    pub fn called(&self) -> &'static str {
        match self {
            Self::Etcds(_) => "file",
            Self::Own(..) => "backup",
        }
    }

    /// What the backup does not know about its moment. `leases` are the ids of those that [`Self::read`] has passed on.
    pub fn doubts(&self, leases: &[i64]) -> Vec<String> {
        match self {
            Self::Etcds(_) => Vec::new(),
            Self::Own(_, others) => others.doubts(leases),
        }
    }

    /// Passes everything to `take` until that returns false, with the changes of each key in order. Blocks while it waits for files.
    pub fn read(&self, take: Take<'_>) -> Result<Summary> {
        match self {
            Self::Etcds(saved) => Ok(saved.read(&mut |part| take(part))?),
            Self::Own(past, others) => read(past, others, None, take),
        }
    }

    /// The same, sorted by key as far as possible. `sample` must be from this backup.
    pub fn read_by_key(&self, sample: &Sample, take: Take<'_>) -> Result<Summary> {
        match self {
            Self::Etcds(saved) => {
                let all_fit = sample.divide((&[], &[]), GROUPS_AT_ONCE as u64 * SORTED_BYTES).is_empty();
                if all_fit { read_saved_by_key(saved, take) } else { self.read(take) }
            }
            Self::Own(past, others) => read(past, others, Some(sample), take),
        }
    }

    /// Passes every change of the keys in `[start, end)` to `take`, in order. An empty `end` means up to the last key.
    pub fn changes(&self, (start, end): (&[u8], &[u8]), take: &mut dyn FnMut(i64, RestoredChange)) -> Result<()> {
        let mut take = |revision, change: RestoredChange| {
            let key = change.kv.as_ref().map_or(&[][..], |kv| &kv.key[..]);
            if key >= start && (end.is_empty() || key < end) {
                take(revision, change);
            }
        };
        match self {
            Self::Etcds(saved) => {
                saved.read(&mut |part| {
                    let changes = |txn: RestoredTxn| txn.changes.into_iter().map(move |change| (txn.revision, change));
                    part.txns.into_iter().flat_map(changes).for_each(|(revision, change)| take(revision, change));
                    true
                })?;
            }
            Self::Own(past, _) => {
                past.read((start, end), &mut |revision, change| {
                    take(revision, change);
                    ControlFlow::Continue(())
                })?;
            }
        }
        Ok(())
    }
}

/// What was read, apart from the changes that were passed on.
#[derive(Default)]
struct ReadSummary {
    changes: u64,
    leased: LiveLeases,
}

/// Passes changes on in parts.
struct Reader<'t> {
    take: Take<'t>,
    parts: Parts,
    seen: ReadSummary,
}

impl<'t> Reader<'t> {
    fn new(take: Take<'t>) -> Self {
        Self { take, parts: Parts::default(), seen: ReadSummary::default() }
    }

    fn see(&mut self, change: &RestoredChange) {
        self.seen.changes += 1;
        self.seen.leased.take(change);
    }

    fn change(&mut self, revision: i64, change: RestoredChange) -> ControlFlow<()> {
        self.see(&change);
        match self.parts.add(revision, change).is_none_or(self.take) {
            true => ControlFlow::Continue(()),
            false => ControlFlow::Break(()),
        }
    }

    /// Passes on the rest.
    fn end(&mut self) -> Result<()> {
        match std::mem::take(&mut self.parts).rest().is_none_or(self.take) {
            true => Ok(()),
            false => Err(Unusable::GivenUp.into()),
        }
    }
}

fn read_saved_by_key(saved: &Saved, take: Take<'_>) -> Result<Summary> {
    let (mut by_key, mut others) = (ByKey::default(), Vec::new());
    let summary = saved.read(&mut |part| {
        for RestoredTxn { revision, changes } in part.txns {
            changes.into_iter().for_each(|change| by_key.add(revision, change));
        }
        if !(part.leases.is_empty() && part.users.is_empty()) {
            others.push(RestorePart { txns: Vec::new(), ..part });
        }
        true
    })?;
    if by_key.hand_on(take) && others.into_iter().all(take) { Ok(summary) } else { Err(Unusable::GivenUp.into()) }
}

fn read(past: &Past, others: &Others, sample: Option<&Sample>, take: Take<'_>) -> Result<Summary> {
    let (compacted, has_delete) = (past.links[0].1.compacted, AtomicBool::new(false));
    let noting = |part: RestorePart| {
        if has_delete_at(&part, compacted) {
            has_delete.store(true, Ordering::Relaxed);
        }
        take(part)
    };
    let take: Take<'_> = &noting;
    let mut newer = Reader { seen: read_full(past, sample, take)?, ..Reader::new(take) };
    if !past.read_after_full(&mut |revision, change| newer.change(revision, change))? {
        return Err(Unusable::GivenUp.into());
    }
    newer.end()?;
    let mut summary = Summary { revision: past.revision, compacted, ..Summary::default() };
    summary.has_delete_at_compacted = has_delete.load(Ordering::Relaxed);
    summary.changes = newer.seen.changes;
    let UsersAndSettings { users, settings } = others.users.clone();
    summary.users = users.iter().filter(|user| matches!(user.change, Some(Change::AddUser(_)))).count() as u64;
    let leases = others.leases(&newer.seen.leased.ids());
    summary.leases = leases.len() as u64;
    let others =
        [RestorePart { leases, ..RestorePart::default() }, RestorePart { users, settings, ..RestorePart::default() }];
    if others.into_iter().all(take) { Ok(summary) } else { Err(Unusable::GivenUp.into()) }
}

fn has_delete_at(part: &RestorePart, revision: i64) -> bool {
    part.txns.iter().any(|txn| txn.revision == revision && txn.changes.iter().any(|change| change.deleted))
}

/// Some keys of a group of files.
struct Piece<'p> {
    group: &'p [Part],
    /// etcd's `[start, end)`. An empty end means up to the last key.
    start: Bytes,
    end: Bytes,
    by_key: bool,
}

impl Piece<'_> {
    fn has(&self, change: &RestoredChange) -> bool {
        let key = change.kv.as_ref().map_or(&[][..], |kv| &kv.key);
        key >= &self.start[..] && (self.end.is_empty() || key < &self.end[..])
    }
}

/// Divides `group` into pieces that are read one at a time.
fn pieces<'p>(group: &'p [Part], sample: Option<&Sample>) -> Vec<Piece<'p>> {
    let mut keys = group.iter().filter(|part| has_keys(part));
    let range = keys.next().map(|first| (unhex(&first.from), unhex(&keys.next_back().unwrap_or(first).to)));
    let mut cuts =
        sample.zip(range).map_or_else(Vec::new, |(sample, (start, end))| sample.divide((&start, &end), SORTED_BYTES));
    let by_key = sample.is_some() && cuts.len() < TIMES_READ_MAX;
    if !by_key {
        cuts.clear();
    }
    let starts = [Bytes::new()].into_iter().chain(cuts.iter().cloned());
    let ends = cuts.iter().cloned().chain([Bytes::new()]);
    starts.zip(ends).map(|(start, end)| Piece { group, start, end, by_key }).collect()
}

/// Reads the full backup, several groups of files in parallel. No two groups share keys, so they rarely share regions.
fn read_full(past: &Past, sample: Option<&Sample>, take: Take<'_>) -> Result<ReadSummary> {
    let groups = past.full_groups(GROUP_BYTES);
    let pieces: Vec<Piece<'_>> = groups.into_iter().flat_map(|group| pieces(group, sample)).collect();
    let (next, on) = (AtomicUsize::new(0), Handle::current());
    let some = || {
        let _on = on.enter();
        let mut reader = Reader::new(take);
        while let Some(piece) = pieces.get(next.fetch_add(1, Ordering::Relaxed)) {
            let mut by_key = ByKey::default();
            let read = past.read_group(piece.group, &mut |revision, change| {
                if !piece.has(&change) {
                    return ControlFlow::Continue(());
                }
                if !piece.by_key {
                    return reader.change(revision, change);
                }
                reader.see(&change);
                by_key.add(revision, change);
                ControlFlow::Continue(())
            });
            let read = read.and_then(|is_read| match is_read && by_key.hand_on(take) {
                true => Ok(()),
                false => Err(Unusable::GivenUp.into()),
            });
            // If one piece cannot be read, the others are not needed.
            read.inspect_err(|_| next.store(pieces.len(), Ordering::Relaxed))?;
            reader.end()?;
        }
        Ok(reader.seen)
    };
    let all: Vec<Result<ReadSummary>> = thread::scope(|scope| {
        let readers: Vec<_> = (0..GROUPS_AT_ONCE).map(|_| scope.spawn(some)).collect();
        readers.into_iter().map(|reader| reader.join().unwrap_or_else(|panic| resume_unwind(panic))).collect()
    });
    let mut whole = ReadSummary::default();
    for seen in all {
        let ReadSummary { changes, leased } = seen?;
        whole.changes += changes;
        whole.leased.join(leased);
    }
    Ok(whole)
}
