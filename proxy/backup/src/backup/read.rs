//! Reads a chain of backups: a full one, and the changes after it.

use std::collections::{BTreeSet, HashMap};
use std::ops::ControlFlow;

use anyhow::{Context as _, Result, bail};
use braid_archive::chain::Chain;
use braid_archive::manifest::{Manifest, Part, unhex};
use braid_archive::merge::Merge;
use braid_archive::name::{Name, shown};
use braid_proto::pb::RestoredChange;
use braid_proto::text::counted;
use bytes::Bytes;

use super::moment::{self, Others};
use super::place::{Listing, Object, Place};
use super::planted::sabotage;
use super::size;
use super::whole::{self, Choice, CompleteChain};

/// The newest files are held in memory, up to this many bytes. That is more than `braid backup follow` replaces.
const HELD_BYTES: u64 = 64 << 20;

/// A moment to restore.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum Target {
    Newest,
    Revision(i64),
    /// Seconds since 1970.
    Time(i64),
}

/// A chain of backups that leads to a moment, in order.
pub struct Past {
    place: Place,
    /// The newest files, in memory because `braid backup follow` may replace and delete them while others are being read.
    held: LoadedFiles,
    pub links: Vec<(Name, Manifest)>,
    /// The requested revision. The last backup may go beyond it.
    pub revision: i64,
    /// The time of the moment; `None` if a revision was requested.
    pub time: Option<i64>,
}

type LoadedFiles = HashMap<(Name, String), Bytes>;

impl Past {
    /// Finds the chain among the backups of `cluster`. `None` is possible if there are backups of only one cluster.
    pub async fn find(place: Place, cluster: Option<u64>, target: Target) -> Result<Self> {
        let found = place.find().await?;
        let cluster = one_of(&found, cluster)?;
        match target {
            Target::Newest => Self::newest(place, cluster).await,
            Target::Revision(revision) => Self::to(place, cluster, &|whole| Chain::to(whole, revision)).await,
            Target::Time(time) => {
                let moment = moment::at(&place, cluster, time).await?;
                let past = Self::to(place, cluster, &|whole| chain_at(whole, moment.revision, time)).await?;
                Ok(Self { time: Some(moment.time), ..past })
            }
        }
    }

    /// The newest revision. Fails if the newest backup cannot be restored, because an older one may not be what the user wants.
    async fn newest(place: Place, cluster: u64) -> Result<Self> {
        let (choice, held) = choose_and_hold(&place, cluster, &Chain::to_newest).await?;
        let end = choice.chain.as_ref().and_then(|chain| chain.links.last()).map(|(last, _)| last.end());
        let is_newer = |name: &Name| end.is_none_or(|end| name.end().order() > end.order());
        let broken = choice.broken.iter().find(|(name, _)| is_newer(name)).map(|(name, why)| (*name, why.as_str()));
        let unlinked = choice.newest.filter(is_newer);
        sabotage!(GapOverlooked, let unlinked = None);
        if let Some((name, why)) = broken.or(unlinked.map(|name| (name, whole::UNLINKED))) {
            let instead = match end {
                Some(end) => format!("use --revision {} to restore the state at {}", end.revision, shown(end.time)),
                None => "no older one can be restored either".to_owned(),
            };
            bail!("the newest backup cannot be restored: {}: {why}; {instead}", place.shown(name));
        }
        Ok(Self { time: end.map(|end| end.time), ..Self::of(place, choice.chain, held)? })
    }

    /// The chain that `choose` picks from the complete backups of `cluster`.
    pub async fn to(place: Place, cluster: u64, choose: &dyn Fn(&[Name]) -> Option<Chain>) -> Result<Self> {
        let (choice, held) = choose_and_hold(&place, cluster, choose).await?;
        if let (None, Some((name, why))) = (&choice.chain, choice.broken.first()) {
            bail!("no full backup covers that point in time: {} cannot be restored: {why}", place.shown(*name));
        }
        Self::of(place, choice.chain, held)
    }

    fn of(place: Place, chain: Option<CompleteChain>, held: LoadedFiles) -> Result<Self> {
        let CompleteChain { links, revision } =
            chain.context("no full backup covers that point in time; see braid backup list")?;
        let compacted = links[0].1.compacted;
        if revision < compacted {
            bail!(
                "revision {revision} was compacted before the oldest backup that could include it, which starts at \
                 {compacted}"
            );
        }
        Ok(Self { place, held, links, revision, time: None })
    }

    pub fn last(&self) -> Name {
        self.links.last().map(|(name, _)| *name).expect("a chain has a link")
    }

    /// The leases, users, roles and settings of the moment.
    pub async fn others(&self) -> Result<Others> {
        Others::find(&self.place, self.last(), self.revision, self.time).await
    }

    /// The highest revision of any backup in the same place, of whichever cluster. Clients may have seen it.
    pub async fn highest_revision(&self) -> Result<i64> {
        Ok(self.place.find().await?.names().iter().map(|name| name.revision).fold(self.revision, i64::max))
    }

    /// Whether the last backup ends exactly at the requested revision.
    pub fn is_at_an_end(&self) -> bool {
        self.last().revision == self.revision
    }

    /// Passes every change to `take`, in order, until that breaks. Skips files without keys in `range`, which is etcd's `[start, end)`; an
    /// empty end means up to the last key. Blocks while it waits for files, so do not call it from async code. Returns whether it has
    /// read everything.
    pub fn read(
        &self,
        range: (&[u8], &[u8]),
        take: &mut dyn FnMut(i64, RestoredChange) -> ControlFlow<()>,
    ) -> Result<bool> {
        self.read_links(&self.links, 0, range, take)
    }

    /// The files of the full backup, in groups of about `bytes`. No key is in more than one group.
    pub fn full_groups(&self, bytes: u64) -> Vec<&[Part]> {
        groups(&self.links[0].1.files, bytes)
    }

    /// Like [`Self::read`], for one group.
    pub fn read_group(
        &self,
        group: &[Part],
        take: &mut dyn FnMut(i64, RestoredChange) -> ControlFlow<()>,
    ) -> Result<bool> {
        self.read_files(self.links[0].0, group, 0, (&[], &[]), take)
    }

    /// Like [`Self::read`], for the changes after the full backup, over all keys.
    pub fn read_after_full(&self, take: &mut dyn FnMut(i64, RestoredChange) -> ControlFlow<()>) -> Result<bool> {
        self.read_links(&self.links[1..], self.links[0].0.revision, (&[], &[]), take)
    }

    fn read_links(
        &self,
        links: &[(Name, Manifest)],
        mut done: i64,
        range: (&[u8], &[u8]),
        take: &mut dyn FnMut(i64, RestoredChange) -> ControlFlow<()>,
    ) -> Result<bool> {
        for (name, manifest) in links {
            if !self.read_files(*name, &manifest.files, done, range, take)? {
                return Ok(false);
            }
            done = name.revision;
        }
        Ok(true)
    }

    /// Reads the files of one backup as a single sequence. Changes up to `done` are skipped.
    fn read_files(
        &self,
        name: Name,
        files: &[Part],
        done: i64,
        range: (&[u8], &[u8]),
        take: &mut dyn FnMut(i64, RestoredChange) -> ControlFlow<()>,
    ) -> Result<bool> {
        let failed = || format!("{} cannot be read", self.place.shown(name));
        let files = files.iter().filter(|part| overlaps(part, range));
        let files = files.map(|part| {
            let held = self.held.get(&(name, part.name.clone()));
            let file =
                held.map_or_else(|| self.place.read(name, &part.name, part.bytes), |bytes| Object::of(bytes.clone()));
            (file, part.seal())
        });
        let mut changes = Merge::of(files).with_context(failed)?;
        while let Some((revision, change)) = changes.next_change().with_context(failed)? {
            // Backups may overlap. The rest of the last one is read in any case, because its checksum comes at the end.
            if revision > done && revision <= self.revision && take(revision, change).is_break() {
                return Ok(false);
            }
        }
        Ok(true)
    }
}

/// Groups neighbouring files until each group has `bytes`.
fn groups(mut files: &[Part], bytes: u64) -> Vec<&[Part]> {
    let mut groups = Vec::new();
    while !files.is_empty() {
        let mut sum = 0;
        let has_room = |file: &&Part| {
            let has_room = sum < bytes;
            sum += file.bytes;
            has_room
        };
        let (group, rest) = files.split_at(files.iter().take_while(has_room).count());
        groups.push(group);
        files = rest;
    }
    groups
}

fn overlaps(part: &Part, (start, end): (&[u8], &[u8])) -> bool {
    let (from, to) = (unhex(&part.from), unhex(&part.to));
    (to.is_empty() || &to[..] > start) && (end.is_empty() || &from[..] < end)
}

/// The cluster to restore: `cluster`, or the only one. With several, the newest is often the empty cluster that is to be filled.
fn one_of(found: &Listing, cluster: Option<u64>) -> Result<u64> {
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
            shown(last.time),
            last.revision,
            size(bytes),
            counted(of_it.count(), "backup", "backups")
        )
    };
    let all: String = clusters.iter().map(of_it).collect();
    bail!("there are backups of {} clusters here; choose one with:{all}", clusters.len());
}

/// Chooses a chain, and reads the files of its newest backups into memory, up to [`HELD_BYTES`].
async fn choose_and_hold(
    place: &Place,
    cluster: u64,
    choose: &dyn Fn(&[Name]) -> Option<Chain>,
) -> Result<(Choice, LoadedFiles)> {
    for _ in 0..whole::LISTED_AGAIN {
        let choice = whole::chain(place, cluster, choose).await?;
        let links = choice.chain.as_ref().map_or(&[][..], |chain| &chain.links[..]);
        if let Some(held) = hold(place, links).await? {
            return Ok((choice, held));
        }
    }
    bail!(whole::TOO_FAST)
}

/// Returns `None` if one of the files was deleted after the choice.
async fn hold(place: &Place, links: &[(Name, Manifest)]) -> Result<Option<LoadedFiles>> {
    let (mut held, mut bytes) = (HashMap::new(), 0);
    for (name, manifest) in links.iter().rev().filter(|(name, _)| !name.is_full()) {
        bytes += manifest.files.iter().map(|part| part.bytes).sum::<u64>();
        if bytes > HELD_BYTES {
            break;
        }
        for part in &manifest.files {
            let Some(file) = place.get_if_there(*name, &part.name).await? else { return Ok(None) };
            held.insert((*name, part.name.clone()), file);
        }
    }
    Ok(Some(held))
}

/// The chain for `revision` as it was at `time`. Later backups of the same revision may be of another history.
fn chain_at(whole: &[Name], revision: i64, time: i64) -> Option<Chain> {
    let is_later =
        |name: &Name| (name.is_full() || name.is_without_keys()) && name.revision == revision && name.time > time;
    let then: Vec<Name> = whole.iter().copied().filter(|name| !is_later(name)).collect();
    let exact = Chain::to(&then, revision).filter(|chain| chain.end().revision == revision);
    exact.or_else(|| Chain::to(whole, revision))
}

/// The leases of live keys. Keys whose lease has ended since the backup must not stay for ever.
#[derive(Default)]
pub struct LiveLeases(HashMap<Bytes, i64>);

impl LiveLeases {
    /// Records a change. It must be newer than all earlier ones.
    pub fn take(&mut self, change: &RestoredChange) {
        let Some(kv) = &change.kv else { return };
        if kv.lease != 0 && !change.deleted {
            self.0.insert(kv.key.clone(), kv.lease);
        } else if !self.0.is_empty() {
            self.0.remove(&kv.key);
        }
    }

    /// Adds the records of `other`, which are about other keys.
    pub fn join(&mut self, other: Self) {
        self.0.extend(other.0);
    }

    /// The ids of the leases, without duplicates.
    pub fn ids(&self) -> std::collections::BTreeSet<i64> {
        self.0.values().copied().collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn small_files_are_read_together_and_none_is_left_out() {
        let part = |bytes| Part { name: String::new(), bytes, check: 0, from: String::new(), to: String::new() };
        let sizes = |files: &[Part]| -> Vec<Vec<u64>> {
            groups(files, 10).into_iter().map(|group| group.iter().map(|file| file.bytes).collect()).collect()
        };
        assert_eq!(sizes(&[3, 7, 30, 1, 2].map(part)), [vec![3, 7], vec![30], vec![1, 2]]);
        assert!(sizes(&[]).is_empty());
    }
}
