//! Reads a chain of backups: a full one, and the changes after it.

use std::collections::{BTreeSet, HashMap, VecDeque};
use std::panic::resume_unwind;
use std::sync::atomic::{AtomicUsize, Ordering};
use std::thread;

use anyhow::{Context as _, Result, bail};
use braid_archive::block::{ArchiveReader, FileDigest};
use braid_archive::chain::BackupChain;
use braid_archive::manifest::{Manifest, Part, unhex};
use braid_archive::merge::ArchiveMerger;
use braid_archive::name::{BackupName, format_time};
use braid_archive::order::{ChangeOrder, NewestFilter};
use braid_proto::pb::{BackupBlock, RestoredChange};
use braid_proto::text::counted;
use braid_world::world;
use bytes::Bytes;
use futures::stream::{self, StreamExt as _, TryStreamExt as _};
use tokio::runtime::Handle;

use super::complete_chain::{self, ChainChoice, CompleteChain};
use super::destination::{BackupListing, Destination, ObjectReader};
use super::full::has_keys;
use super::injected_bugs::sabotage;
use super::point_in_time::{self, RestoredMetadata};
use super::{size, warn};
use crate::sort::{RUN_BYTES, Sorter, VersionIter};

/// Small files are read together, up to this many bytes and files, so that their requests overlap.
const GROUP_BYTES: u64 = 8 << 20;
const GROUP_FILES: usize = 16;
/// Groups that are read in parallel.
const GROUPS_AT_ONCE: usize = 4;
/// Incremental backups that are requested ahead of the one being read.
const LINKS_AHEAD: usize = 8;

/// The newest files are held in memory, up to this many bytes. That is more than `braid backup follow` replaces.
const HELD_BYTES: u64 = 64 << 20;
/// Those that are requested in parallel.
const HELD_AT_ONCE: usize = 16;

/// A moment to restore.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum RestorePoint {
    Newest,
    Revision(i64),
    /// Seconds since 1970.
    Time(i64),
}

/// A chain of backups that leads to a moment, in order.
pub struct ChainReader {
    destination: Destination,
    /// The newest files, in memory because `braid backup follow` may replace and delete them while others are being read.
    held: LoadedFiles,
    pub links: Vec<(BackupName, Manifest)>,
    /// The requested revision. The last backup may go beyond it.
    pub revision: i64,
    /// The time of the moment; `None` if a revision was requested.
    pub time: Option<i64>,
}

/// The context of an error in the files of a backup.
#[derive(Clone, Debug, thiserror::Error)]
#[error("{shown} cannot be read")]
pub struct UnreadableBackup {
    pub name: BackupName,
    shown: String,
}

/// etcd's `[start, end)`. An empty end means up to the last key.
type KeyBounds<'k> = (&'k [u8], &'k [u8]);
pub const ALL_KEYS: KeyBounds<'static> = (&[], &[]);

type LoadedFiles = HashMap<(BackupName, String), Bytes>;

impl ChainReader {
    /// Finds the chain among the backups of `cluster`. `None` is possible if there are backups of only one cluster.
    pub async fn find(destination: Destination, cluster: Option<u64>, target: RestorePoint) -> Result<Self> {
        Self::find_range(destination, cluster, target, ALL_KEYS).await
    }

    /// Like [`Self::find`], but leaves out the files that have no keys in `range`. The remaining files may have other keys too.
    pub async fn find_range(
        destination: Destination,
        cluster: Option<u64>,
        target: RestorePoint,
        range: KeyBounds<'_>,
    ) -> Result<Self> {
        let found = destination.find().await?;
        let cluster = one_of(&found, cluster)?;
        match target {
            RestorePoint::Newest => Self::newest(destination, cluster, range).await,
            RestorePoint::Revision(revision) => {
                Self::to(destination, cluster, range, &|whole| BackupChain::to(whole, revision)).await
            }
            RestorePoint::Time(time) => {
                let (moment, doubt) = point_in_time::at(&destination, cluster, time).await?;
                let past =
                    Self::to(destination, cluster, range, &|whole| chain_at(whole, moment.revision, time)).await?;
                doubt.into_iter().for_each(warn);
                Ok(Self { time: Some(moment.time), ..past })
            }
        }
    }

    /// The newest revision. Fails if the newest backup cannot be restored, because an older one may not be what the user wants.
    async fn newest(destination: Destination, cluster: u64, range: KeyBounds<'_>) -> Result<Self> {
        let (choice, held) = choose_and_hold(&destination, cluster, range, &BackupChain::to_newest).await?;
        let end = choice.chain.as_ref().and_then(|chain| chain.links.last()).map(|(last, _)| last.end());
        let is_newer = |name: &BackupName| end.is_none_or(|end| name.end().order() > end.order());
        let broken = choice.broken.iter().find(|(name, _)| is_newer(name)).map(|(name, why)| (*name, why.as_str()));
        let unlinked = choice.newest.filter(is_newer);
        sabotage!(GapOverlooked, let unlinked = None);
        if let Some((name, why)) = broken.or(unlinked.map(|name| (name, complete_chain::UNLINKED))) {
            let instead = match end {
                Some(end) => {
                    format!("use --revision {} to restore the state at {}", end.revision, format_time(end.time))
                }
                None => "no older one can be restored either".to_owned(),
            };
            bail!("the newest backup cannot be restored: {}: {why}; {instead}", destination.shown(name));
        }
        Ok(Self { time: end.map(|end| end.time), ..Self::of(destination, choice.chain, held)? })
    }

    /// The chain that `choose` picks from the complete backups of `cluster`.
    pub async fn to(
        destination: Destination,
        cluster: u64,
        range: KeyBounds<'_>,
        choose: &dyn Fn(&[BackupName]) -> Option<BackupChain>,
    ) -> Result<Self> {
        let (choice, held) = choose_and_hold(&destination, cluster, range, choose).await?;
        if let (None, Some((name, why))) = (&choice.chain, choice.broken.first()) {
            bail!("no full backup covers that point in time: {} cannot be restored: {why}", destination.shown(*name));
        }
        Self::of(destination, choice.chain, held)
    }

    fn of(destination: Destination, chain: Option<CompleteChain>, held: LoadedFiles) -> Result<Self> {
        let CompleteChain { links, revision } =
            chain.context("no full backup covers that point in time; see braid backup list")?;
        let compacted = links[0].1.compacted;
        if revision < compacted {
            bail!(
                "revision {revision} was compacted before the oldest backup that could include it, which starts at \
                 {compacted}"
            );
        }
        Ok(Self { destination, held, links, revision, time: None })
    }

    /// Backups that the caller has chosen. Without a full one, they can only continue a cluster that has the changes before them.
    pub fn of_links(destination: Destination, mut links: Vec<(BackupName, Manifest)>, revision: i64) -> Self {
        links.iter_mut().for_each(|(_, manifest)| manifest.drop_repeated_keys());
        Self { destination, held: LoadedFiles::new(), links, revision, time: None }
    }

    pub fn last(&self) -> BackupName {
        self.links.last().map(|(name, _)| *name).expect("a chain has a link")
    }

    /// The leases, users, roles and settings of the moment.
    pub async fn metadata(&self) -> Result<RestoredMetadata> {
        RestoredMetadata::find(&self.destination, self.last(), self.revision, self.time).await
    }

    /// The highest revision of any backup in the same place, of whichever cluster. Clients may have seen it.
    pub async fn highest_revision(&self) -> Result<i64> {
        Ok(self.destination.find().await?.names().iter().map(|name| name.revision).fold(self.revision, i64::max))
    }

    /// Whether the last backup ends exactly at the requested revision.
    pub fn is_at_an_end(&self) -> bool {
        self.last().revision == self.revision
    }

    /// Passes changes to `take` that yield the restored state if they are applied in that order. Blocks, like the other reads.
    pub fn read(&self, take: &mut dyn FnMut(i64, RestoredChange)) -> Result<()> {
        for group in self.full_groups() {
            let mut newest = NewestFilter::default();
            for version in self.read_group(group)? {
                let (revision, change) = version?;
                if newest.accept(revision, &change) {
                    take(revision, change);
                }
            }
        }
        self.read_increments(0, &mut |revision, change| {
            take(revision, change);
            Ok(())
        })
    }

    /// See [`groups`].
    pub fn full_groups(&self) -> Vec<&[Part]> {
        groups(&self.links[0].1)
    }

    /// The versions in files of the full backup, up to the restored revision.
    pub fn read_group(&self, group: &[Part]) -> Result<VersionIter> {
        let (full, last) = (self.links[0].0, self.revision);
        let all = versions(&self.destination, full, group)?;
        if full.revision <= last {
            return Ok(all);
        }
        let kept = all.filter(move |version| !matches!(version, Ok((revision, _)) if *revision > last));
        // Few may be left of each block, and would keep all of it in memory.
        Ok(Box::new(kept.map(|version| version.map(|(revision, change)| (revision, copied(change))))))
    }

    /// The same in key order.
    pub fn read_group_by_key(&self, group: &[Part]) -> Result<VersionIter> {
        match self.links[0].1.order() {
            ChangeOrder::Key => self.read_group(group),
            ChangeOrder::Revision => Sorter::new(ChangeOrder::Key, RUN_BYTES).sort(self.read_group(group)?),
        }
    }

    /// Passes the blocks in files of the full backup to `take`, as they are stored.
    pub fn read_blocks(&self, group: &[Part], take: &mut dyn FnMut(BackupBlock) -> Result<()>) -> Result<()> {
        let name = self.links[0].0;
        let failed = || UnreadableBackup { name, shown: self.destination.shown(name) };
        let files: Vec<_> = group.iter().map(|part| self.destination.read(name, &part.name, part.bytes)).collect();
        for (file, part) in files.into_iter().zip(group) {
            let mut reader = ArchiveReader::begin(file).with_context(failed)?;
            while let Some(block) = reader.next_block().with_context(failed)? {
                take(block)?;
            }
            reader.must_match(part.seal()).with_context(failed)?;
        }
        Ok(())
    }

    /// Passes the changes after both the full backup and the revision `after` to `take`, as they happened.
    pub fn read_increments(&self, after: i64, take: &mut dyn FnMut(i64, RestoredChange) -> Result<()>) -> Result<()> {
        let open = |(name, manifest): &(BackupName, Manifest)| {
            let file = |part: &Part| match self.held.get(&(*name, part.name.clone())) {
                Some(bytes) => (ObjectReader::of(bytes.clone()), part.seal()),
                None => (self.destination.read(*name, &part.name, part.bytes), part.seal()),
            };
            (*name, manifest.files.iter().filter(|part| has_keys(part)).map(file).collect::<Vec<_>>())
        };
        let mut links = self.links.iter().filter(|(name, _)| !name.is_full() && name.revision > after).map(open);
        let mut opened: VecDeque<_> = links.by_ref().take(LINKS_AHEAD).collect();
        let mut done = if self.links[0].0.is_full() { after.max(self.links[0].0.revision) } else { after };
        while let Some((name, files)) = opened.pop_front() {
            opened.extend(links.next());
            for version in merge(&self.destination, name, files)? {
                let (revision, change) = version?;
                // Backups may overlap. The rest of the last one is read in any case, because its checksum comes at the end.
                if revision > done && revision <= self.revision {
                    take(revision, change)?;
                }
            }
            done = name.revision;
        }
        Ok(())
    }
}

/// Detaches a change from the block or response that it would otherwise keep in memory.
pub fn copied(mut change: RestoredChange) -> RestoredChange {
    if let Some(kv) = &mut change.kv {
        (kv.key, kv.value) = (Bytes::copy_from_slice(&kv.key), Bytes::copy_from_slice(&kv.value));
    }
    change
}

/// Reads files of one backup as a single sequence, in their order.
pub fn versions(destination: &Destination, name: BackupName, files: &[Part]) -> Result<VersionIter> {
    merge(
        destination,
        name,
        files.iter().map(|part| (destination.read(name, &part.name, part.bytes), part.seal())).collect(),
    )
}

fn merge(destination: &Destination, name: BackupName, files: Vec<(ObjectReader, FileDigest)>) -> Result<VersionIter> {
    let failed = UnreadableBackup { name, shown: destination.shown(name) };
    let mut merge = ArchiveMerger::of(files).with_context(|| failed.clone())?;
    Ok(Box::new(std::iter::from_fn(move || merge.next_change().with_context(|| failed.clone()).transpose())))
}

/// Calls `read` for several groups at a time, until one fails. Returns the results in the order of the groups.
pub fn in_parallel<T: Send>(groups: &[&[Part]], read: impl Fn(&[Part]) -> Result<T> + Sync) -> Result<Vec<T>> {
    if world::is_simulated() {
        return groups.iter().map(|group| read(group)).collect();
    }
    let (next, runtime) = (AtomicUsize::new(0), Handle::current());
    let work = || {
        let (_runtime, mut results) = (runtime.enter(), Vec::new());
        loop {
            let at = next.fetch_add(1, Ordering::Relaxed);
            let Some(group) = groups.get(at) else { return results };
            results.push((at, read(group).inspect_err(|_| next.store(groups.len(), Ordering::Relaxed))));
        }
    };
    let mut results: Vec<(usize, Result<T>)> = thread::scope(|scope| {
        let threads: Vec<_> = (0..GROUPS_AT_ONCE.min(groups.len())).map(|_| scope.spawn(work)).collect();
        threads.into_iter().flat_map(|thread| thread.join().unwrap_or_else(|panic| resume_unwind(panic))).collect()
    });
    results.sort_by_key(|(at, _)| *at);
    results.into_iter().map(|(_, result)| result).collect()
}

/// The files with keys, in groups of neighbours. No key of a full backup is in more than one group.
pub fn groups(manifest: &Manifest) -> Vec<&[Part]> {
    let mut groups = Vec::new();
    for mut files in manifest.files.split(|part| !has_keys(part)) {
        while !files.is_empty() {
            let mut sum = 0;
            let has_room = |file: &&Part| {
                let has_room = sum < GROUP_BYTES;
                sum += file.bytes;
                has_room
            };
            let (group, rest) = files.split_at(files.iter().take(GROUP_FILES).take_while(has_room).count());
            groups.push(group);
            files = rest;
        }
    }
    groups
}

fn overlaps(part: &Part, (start, end): KeyBounds<'_>) -> bool {
    let (from, to) = (unhex(&part.from), unhex(&part.to));
    (to.is_empty() || &to[..] > start) && (end.is_empty() || &from[..] < end)
}

/// The cluster to restore: `cluster`, or the only one. With several, the newest is often the empty cluster that is to be filled.
pub fn one_of(found: &BackupListing, cluster: Option<u64>) -> Result<u64> {
    let finished = found.finished();
    let clusters: BTreeSet<u64> = finished.iter().map(|name| name.cluster).collect();
    if let Some(cluster) = cluster {
        return clusters
            .get(&cluster)
            .copied()
            .with_context(|| format!("there is no backup of cluster {cluster:016x} here"));
    }
    let clusters: Vec<u64> = clusters.into_iter().collect();
    match clusters[..] {
        [] => bail!("there is no complete backup here (incomplete: {})", found.unfinished().len()),
        [only] => return Ok(only),
        _ => {}
    }
    let of_it = |cluster: &u64| {
        let of_it = finished.iter().filter(|name| name.cluster == *cluster);
        let last = of_it.clone().max_by_key(|name| (name.revision, name.time)).expect("it has a backup");
        let bytes: u64 = of_it.clone().flat_map(|name| found.files(*name).values()).sum();
        format!(
            "\n  --cluster {cluster:016x}   last backed up {} at revision {}; {} in {}",
            format_time(last.time),
            last.revision,
            size(bytes),
            counted(of_it.count(), "backup", "backups")
        )
    };
    let all: String = clusters.iter().map(of_it).collect();
    bail!("there are backups of {} clusters here; choose one with:{all}", clusters.len());
}

/// Chooses a chain, keeps only its files for `range`, and reads the files of its newest backups into memory, up to [`HELD_BYTES`].
async fn choose_and_hold(
    destination: &Destination,
    cluster: u64,
    range: KeyBounds<'_>,
    choose: &dyn Fn(&[BackupName]) -> Option<BackupChain>,
) -> Result<(ChainChoice, LoadedFiles)> {
    for _ in 0..complete_chain::LISTED_AGAIN {
        let mut choice = complete_chain::chain(destination, cluster, choose).await?;
        let links = choice.chain.as_mut().map_or(&mut [][..], |chain| &mut chain.links[..]);
        for (_, manifest) in &mut *links {
            manifest.drop_repeated_keys();
            manifest.files.retain(|part| overlaps(part, range));
        }
        if let Some(held) = hold(destination, links).await? {
            return Ok((choice, held));
        }
    }
    bail!(complete_chain::TOO_FAST)
}

/// Returns `None` if one of the files was deleted after the choice.
async fn hold(destination: &Destination, links: &[(BackupName, Manifest)]) -> Result<Option<LoadedFiles>> {
    let (mut files, mut bytes) = (Vec::new(), 0);
    for (name, manifest) in links.iter().rev().filter(|(name, _)| !name.is_full()) {
        bytes += manifest.files.iter().map(|part| part.bytes).sum::<u64>();
        if bytes > HELD_BYTES {
            break;
        }
        files.extend(manifest.files.iter().filter(|part| has_keys(part)).map(|part| (*name, part.name.clone())));
    }
    let get = |(backup, name): (BackupName, String)| async move {
        anyhow::Ok(destination.get_if_exists(backup, &name).await?.map(|file| ((backup, name), file)))
    };
    let loaded: Vec<_> = stream::iter(files).map(get).buffer_unordered(HELD_AT_ONCE).try_collect().await?;
    Ok(loaded.into_iter().collect())
}

/// The chain for `revision` as it was at `time`. Later backups of the same revision may be of another history.
fn chain_at(whole: &[BackupName], revision: i64, time: i64) -> Option<BackupChain> {
    let is_later =
        |name: &BackupName| (name.is_full() || name.is_without_keys()) && name.revision == revision && name.time > time;
    let then: Vec<BackupName> = whole.iter().copied().filter(|name| !is_later(name)).collect();
    let exact = BackupChain::to(&then, revision).filter(|chain| chain.end().revision == revision);
    exact.or_else(|| BackupChain::to(whole, revision))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn small_files_are_read_together_and_none_is_left_out() {
        let sizes = |mib: &[u64]| -> Vec<Vec<u64>> {
            let files = mib.iter().map(|mib| Part { bytes: mib << 20, ..Part::default() }).collect();
            let manifest = Manifest { files, ..Manifest::default() };
            groups(&manifest).into_iter().map(|group| group.iter().map(|file| file.bytes >> 20).collect()).collect()
        };
        assert_eq!(sizes(&[3, 7, 30, 1, 2]), [vec![3, 7], vec![30], vec![1, 2]]);
        assert_eq!(sizes(&[0; GROUP_FILES + 1]).len(), 2);
        assert!(sizes(&[]).is_empty());
    }
}
