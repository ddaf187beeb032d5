//! Finds the moment that a time means, and the leases, users, roles and settings of a moment.
//!
//! Those have no revisions. Backups have readings of them, and all backups around the moment count, not only those that its keys come from:
//!
//! - A time means the last moment before it that any backup knows, and that moment has its own reading.
//! - A revision lies between two readings. If they agree, that is the answer. Otherwise the restore says which one it takes: the last one
//!   that is not after the revision, but never one without authentication if another has it.

use std::cell::{Cell, RefCell};
use std::collections::{BTreeMap, BTreeSet};

use anyhow::{Context as _, Result, bail};
use braid_archive::chain::{around_revision, around_time, dated_after};
use braid_archive::manifest::{Manifest, Moment};
use braid_archive::name::{BackupName, format_time};
use braid_archive::timeline;
use braid_control::pb::user_change::Change;
use braid_control::pb::{MetadataContent, RestorePart, RestoredLease, UsersAndSettings};

use super::complete_chain::{self, ManifestCache, Selection};
use super::destination::{BackupCompleteness, Destination};
use super::injected_bugs::sabotage;
use super::metadata;

/// TTL in seconds of a lease that was granted and ended between two readings. Its client may still exist and renew it.
pub const UNKNOWN_TTL: i64 = 60;
/// The TTL that version 0.1.0 has stored for leases that had ended.
const ENDED_TTL: i64 = 1;
/// Backups before a revision that are tried for its leases and users. All older ones may be unreadable.
const EARLIER_MAX: usize = 6;

/// What is restored besides keys.
#[derive(Debug, Default)]
pub struct RestoredMetadata {
    pub users: UsersAndSettings,
    /// Why those may not be the moment's.
    doubt: Option<String>,
    /// The highest auth revision in the backups around the moment; 0 if they are from before 0.7.0.
    pub auth_revision: u64,
    /// See [`RestorePart::standby_secret`].
    pub standby_secret: String,
    /// Leases that are restored even without keys.
    leases: BTreeSet<i64>,
    /// The TTLs of those, and of others around the moment.
    pub ttls: BTreeMap<i64, i64>,
}

/// One reading in a backup.
#[derive(Clone, Copy)]
struct MetadataSample<'f> {
    backup: BackupName,
    moment: Moment,
    /// The backup's file, and the moment's position in its manifest.
    file: &'f RestorePart,
    position: usize,
}

/// The last moment up to `time` that a backup of `cluster` knows. Fails if a later one was probably in a backup that is lost, or
/// if a clock was wrong. Also returns a warning if the keys may have changed between the two.
pub async fn at(destination: &Destination, cluster: u64, time: i64) -> Result<(Moment, Option<String>)> {
    let listed = RefCell::new(Vec::new());
    let choose = |names: &[BackupName]| {
        listed.replace(names.to_vec());
        around_time(names, time)
    };
    let Selection { mut whole, broken, .. } = ManifestCache::default().pick(destination, cluster, choose).await?;
    let next = whole.iter().map(|(name, _)| *name).find(|name| name.time > time);
    sabotage!(NextBackupOnly, whole.retain(|(name, _)| name.time <= time || Some(*name) == next));
    let known = whole.iter().filter_map(|(name, manifest)| match name.time <= time {
        true => Some(name.end()),
        false => manifest.at(time),
    });
    let moment = known.max_by_key(|moment| moment.order()).with_context(|| match (broken.first(), next) {
        (Some((name, why)), _) => format!("{} cannot be restored: {why}", destination.shown(*name)),
        (None, Some(first)) => format!("the oldest backup is from {}", format_time(first.time)),
        (None, None) => "there is no backup".to_owned(),
    })?;
    let listed = listed.into_inner();
    must_be_dated_right(destination, &listed, moment).await?;
    let (revision, then, asked) = (moment.revision, format_time(moment.time), format_time(time));
    let instead = format!("use --revision {revision} to restore the state at {then}");
    let continues = |name: &BackupName| name.time > time && !name.is_full() && name.after <= revision;
    let is_covered = moment.time == time || whole.iter().any(|(name, _)| continues(name));
    let is_needed =
        |name: &BackupName| name.time <= time && name.end().order() > moment.order() || !is_covered && continues(name);
    if let Some((name, why)) = broken.iter().find(|(name, _)| is_needed(name)) {
        bail!("the backup for {asked} cannot be restored: {}: {why}; {instead}", destination.shown(*name));
    }
    match next {
        _ if is_covered => Ok(resolve(&whole, &listed, moment, time)),
        Some(next) if next.is_full() => Ok(resolve(&whole, &listed, moment, time)),
        Some(next) => bail!(
            "the backup for {asked} cannot be restored: the changes from revision {revision} to {} are missing; {instead}",
            next.after
        ),
        None => bail!(
            "the newest backup is from {then}, at revision {revision}, and does not cover {asked}; to restore it, \
             omit --at"
        ),
    }
}

/// Fails if a backup saw the cluster before the revision of `moment`, but after its time. Nothing tells which of the two clocks was right.
async fn must_be_dated_right(destination: &Destination, names: &[BackupName], moment: Moment) -> Result<()> {
    let Some(earlier) = dated_after(names, moment, super::now()) else { return Ok(()) };
    match destination.state(earlier, &destination.files(earlier).await?).await? {
        BackupCompleteness::Complete(manifest) if manifest.cluster_revision() >= moment.revision => Ok(()),
        _ => bail!(
            "cannot tell which revision that time means, because the clock of a backup run was wrong: revision {} is \
             dated {}, but the earlier revision {} is dated {}; choose a --revision with braid backup list",
            moment.revision,
            format_time(moment.time),
            earlier.revision,
            format_time(earlier.time)
        ),
    }
}

/// The moment to restore for `time`, and a warning. `moment` is the last one before it in `around`. If its backup lagged behind, that
/// knows the cluster's revision at its time, which one of the `listed` backups may have.
fn resolve(
    around: &[(BackupName, Manifest)],
    listed: &[BackupName],
    moment: Moment,
    time: i64,
) -> (Moment, Option<String>) {
    let partial = around.iter().find(|(name, manifest)| manifest.is_partial && name.end().order() == moment.order());
    let Some((_, manifest)) = partial else { return (moment, doubt(around, moment, time)) };
    let (revision, asked, then) = (manifest.cluster_revision(), format_time(time), format_time(moment.time));
    if listed.iter().any(|name| !name.is_full() && name.after < revision && revision <= name.revision) {
        let why = format!(
            "no backup has recorded the revision at {asked}: revision {revision} of {then} is restored instead"
        );
        return (Moment { revision, read_by: None, ..moment }, (moment.time < time).then_some(why));
    }
    let why = format!(
        "no backup has recorded the revision at {asked}, because the backup lagged behind: revision {} of {then} is \
         restored instead, which was already outdated then",
        moment.revision
    );
    (moment, Some(why))
}

/// Why the keys at `time` may differ from those of `moment`, whose backup did not lag.
fn doubt(around: &[(BackupName, Manifest)], moment: Moment, time: i64) -> Option<String> {
    let moments = around.iter().flat_map(|(name, manifest)| {
        manifest.moments.iter().copied().chain([name.end()]).map(move |moment| (moment, name, manifest))
    });
    let later = moments.filter(|(later, ..)| later.time > time && later.revision >= moment.revision);
    let next = later.min_by_key(|(later, ..)| later.order());
    let restored = format!("revision {} of {} is restored instead", moment.revision, format_time(moment.time));
    let unknown = format!("no backup has recorded the revision at {}", format_time(time));
    let (next, name, manifest) = next.filter(|(next, ..)| moment.time < time && next.revision > moment.revision)?;
    let has_changes =
        around.iter().any(|(name, _)| !name.is_full() && (name.after..name.revision).contains(&moment.revision));
    let between = match name.is_full() && !has_changes && manifest.compacted > moment.revision + 1 {
        true => format!("the revisions before {} were compacted, and cannot be restored", manifest.compacted),
        false => "--revision restores those in between".to_owned(),
    };
    Some(format!(
        "{unknown}: {restored}. The cluster had revision {} by {}; {between}",
        next.revision,
        format_time(next.time)
    ))
}

impl RestoredMetadata {
    /// Those at `revision`, whose keys come from a chain that ends with `last`. `time` is that of a moment with this revision.
    pub async fn find(destination: &Destination, last: BackupName, revision: i64, time: Option<i64>) -> Result<Self> {
        Self::among(&files_around(destination, last, revision).await?, last, revision, time)
    }

    /// Those at `revision` by one backup alone, which is given with its file.
    pub fn within(backup: (BackupName, Manifest, RestorePart), revision: i64) -> Result<Self> {
        let name = backup.0;
        Self::among(&[backup], name, revision, (name.revision == revision).then_some(name.time))
    }

    fn among(
        files: &[(BackupName, Manifest, RestorePart)],
        last: BackupName,
        revision: i64,
        time: Option<i64>,
    ) -> Result<Self> {
        let mut all: Vec<MetadataSample<'_>> =
            files.iter().flat_map(|(name, manifest, file)| samples(*name, manifest, file)).collect();
        // Within one second, `last` counts, because `create` compares the cluster with that.
        all.sort_by_key(|sample| (sample.moment.order(), sample.backup == last));
        let mut others = choose(&all, revision, time).context("the backup was deleted while it was being read")?;
        let mut secrets = files.iter().map(|(_, _, file)| &file.standby_secret);
        others.standby_secret = secrets.find(|secret| !secret.is_empty()).cloned().unwrap_or_default();
        others.auth_revision = files.iter().map(|(_, _, file)| file.auth_revision).max().unwrap_or_default();
        sabotage!(ShortLeases, {
            let left = all.last().map(MetadataSample::leases).unwrap_or_default();
            others.ttls.iter_mut().filter(|(id, _)| !left.contains_key(*id)).for_each(|(_, ttl)| *ttl = ENDED_TTL);
        });
        Ok(others)
    }

    /// Whether the lease is restored even without keys.
    pub fn has_lease(&self, id: i64) -> bool {
        self.leases.contains(&id)
    }

    /// The leases to grant again. `used` are those of live keys, which would otherwise stay for ever.
    pub fn leases(&self, used: &BTreeSet<i64>) -> Vec<RestoredLease> {
        let ttl = |id: i64| self.ttls.get(&id).copied().unwrap_or(UNKNOWN_TTL);
        self.leases.union(used).map(|&id| RestoredLease { id, ttl: ttl(id), ..RestoredLease::default() }).collect()
    }

    /// All of it, for a standby. That grants the leases which are not the moment's only if they have keys.
    pub fn content(&self) -> MetadataContent {
        let (UsersAndSettings { users, settings }, leases) = (self.users.clone(), self.leases(&BTreeSet::new()));
        let part = RestorePart { leases, users, settings, auth_revision: self.auth_revision, ..RestorePart::default() };
        let others = self.ttls.iter().filter(|(id, _)| !self.has_lease(**id));
        let leases_if_attached = others.map(|(&id, &ttl)| RestoredLease { id, ttl, keys: Vec::new() }).collect();
        MetadataContent { part: Some(part), leases_if_attached }
    }

    /// What the backups do not know about the moment, whose leases have these ids.
    pub fn doubts(&self, leases: &[i64]) -> Vec<String> {
        let unknown = leases.iter().filter(|id| !self.ttls.contains_key(*id)).count();
        let leases = (unknown > 0).then(|| {
            format!(
                "{unknown} leases with keys ended before a backup recorded their TTL: they get {UNKNOWN_TTL} seconds"
            )
        });
        self.doubt.iter().cloned().chain(leases).collect()
    }
}

impl MetadataSample<'_> {
    fn users(&self) -> UsersAndSettings {
        sabotage!(LaterUsers, return timeline::users_at(self.file, usize::MAX));
        timeline::users_at(self.file, self.position)
    }

    fn has_authentication(&self) -> bool {
        self.users().users.iter().any(|user| matches!(user.change, Some(Change::Enable(_))))
    }

    fn leases(&self) -> BTreeMap<i64, i64> {
        let mut leases = timeline::leases_at(self.file, self.position);
        leases.retain(|_, ttl| self.moment.read_by.is_some() || *ttl != ENDED_TTL);
        leases
    }

    fn shown(&self) -> String {
        format!("{} (revision {})", format_time(self.moment.time), self.moment.revision)
    }
}

/// The backups around `revision`, with what they have besides keys. Damaged ones are left out, unless that is `last`.
async fn files_around(
    destination: &Destination,
    last: BackupName,
    revision: i64,
) -> Result<Vec<(BackupName, Manifest, RestorePart)>> {
    let mut checked = ManifestCache::default();
    'listing: for _ in 0..complete_chain::LISTED_AGAIN {
        let oldest = Cell::new(None);
        let choose = |names: &[BackupName]| {
            let first = names.partition_point(|name| name.revision < revision).saturating_sub(EARLIER_MAX);
            oldest.set(oldest.get().or(names.get(first).map(|name| name.revision)));
            around_revision(&names[names.partition_point(|name| Some(name.revision) < oldest.get())..], revision)
        };
        let picked = checked.pick(destination, last.cluster, choose).await?;
        let mut files = Vec::new();
        for (name, manifest) in picked.whole {
            match metadata::of(destination, name, &manifest).await? {
                None => continue 'listing,
                Some(Ok(file)) => files.push((name, manifest, file)),
                Some(Err(why)) if name == last => bail!("{} cannot be read: {why}", destination.shown(name)),
                Some(Err(why)) => super::say(format_args!("ignored {}: {why}", destination.shown(name))),
            }
        }
        return Ok(files);
    }
    bail!(complete_chain::TOO_FAST)
}

/// The readings in a backup. Version 0.1.0 has made a single one, after writing the keys.
fn samples<'f>(backup: BackupName, manifest: &Manifest, file: &'f RestorePart) -> Vec<MetadataSample<'f>> {
    let read = manifest.moments.iter().copied().enumerate().filter(|(_, moment)| moment.read_by.is_some());
    let all: Vec<MetadataSample<'f>> =
        read.map(|(position, moment)| MetadataSample { backup, moment, file, position }).collect();
    if all.is_empty() { vec![MetadataSample { backup, moment: backup.end(), file, position: usize::MAX }] } else { all }
}

/// Applies the rules of the module documentation to `all`, which are in order. `None` if there are none.
fn choose(all: &[MetadataSample<'_>], revision: i64, time: Option<i64>) -> Option<RestoredMetadata> {
    // The last reading that was complete before the revision, and the number of those that are not after the moment.
    let before = all.iter().rposition(|sample| sample.moment.read_by.unwrap_or(sample.moment.revision) < revision);
    let until = all.partition_point(|sample| sample.moment.order() <= (revision, time.unwrap_or(i64::MAX)));
    let own = match time {
        Some(time) => until.checked_sub(1).filter(|at| {
            let moment = all[*at].moment;
            moment.revision == revision && (moment.time == time || moment.read_by.is_some())
        }),
        None => all.iter().position(|sample| sample.moment.revision == revision),
    };
    let end = if own.is_some() { until } else { all.len().min(until + 1) };
    let preferred = own.or(time.and(until.checked_sub(1))).or(before).unwrap_or(0);
    // A full backup of 0.1.0 was read at its end, which may be long after its time. For the newest moment, that does no harm.
    let is_sharp = all.get(preferred)?.moment.read_by.is_some() || !all[preferred].backup.is_full();
    let begin = if time.is_some() { preferred } else { before.unwrap_or(0) };
    let possible = all.get(begin..end)?;
    let (first, last, preferred) = (possible.first()?, possible.last()?, &all[preferred]);
    let taken = [preferred].into_iter().chain(possible).find(|sample| sample.has_authentication()).unwrap_or(preferred);
    let users = taken.users();
    // A reading that began at the revision may have seen later changes. Only one that was complete by then rules them out.
    let is_complete = |sample: &MetadataSample<'_>| sample.moment.read_by.is_none_or(|read_by| read_by <= revision);
    let is_bounded = first.moment.revision <= revision
        && last.moment.revision >= revision
        && (time.is_some() || possible.iter().any(is_complete));
    let why = if possible.iter().any(|sample| sample.users() != users) {
        Some(format!("users, roles or settings were changed between {} and {}", first.shown(), last.shown()))
    } else if !is_bounded || own.is_none() && (before.is_none() || time.is_some()) {
        Some(format!("no backup has the users, roles and settings of revision {revision}"))
    } else if !is_sharp && own.is_some() && end < all.len() {
        Some(
            "an earlier version of braid made this full backup, and read users, roles and settings at its end"
                .to_owned(),
        )
    } else {
        None
    };
    let authentication = if taken.has_authentication() { "on" } else { "off" };
    // The time that was asked for may be well after the moment.
    let closed = all.get(end).filter(|next| time.is_some() && next.has_authentication() && !taken.has_authentication());
    let why = why.or_else(|| closed.map(|next| format!("authentication was on for the users of {}", next.shown())));
    let doubt = why.map(|why| {
        format!(
            "{why}: those backed up for {} are restored, with authentication {authentication}; check them before \
             clients connect",
            taken.shown()
        )
    });
    let kept = if own.is_some() { vec![preferred] } else { vec![first, last] };
    let leases = kept.into_iter().flat_map(|sample| sample.leases().into_keys()).collect();
    // If an id was granted twice, the later entry wins.
    let ttls =
        all[before.unwrap_or(0).min(begin)..end].iter().rev().chain([preferred]).flat_map(MetadataSample::leases);
    let mut others = RestoredMetadata { users, doubt, leases, ..RestoredMetadata::default() };
    others.ttls.extend(ttls);
    Some(others)
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_oldest_reading_is_in_doubt_if_it_ended_after_the_revision() {
        let (backup, file) = (BackupName { cluster: 1, time: 100, revision: 12, after: 0 }, RestorePart::default());
        let is_in_doubt = |read_by, time| {
            let moment = Moment { read_by: Some(read_by), ..backup.end() };
            choose(&[MetadataSample { backup, moment, file: &file, position: 0 }], 12, time).unwrap().doubt.is_some()
        };
        assert!(is_in_doubt(13, None));
        assert!(!is_in_doubt(12, None));
        assert!(!is_in_doubt(13, Some(100)));
    }
}
