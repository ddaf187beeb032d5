//! Replaces a host's directory after it has lost or damaged data.
//!
//! If the log of a peer has lost votes or entries that the peer had acknowledged, it could help a second majority to decide differently
//! from the first one. If its data cannot be read, the peer can neither serve nor apply. So such a directory is set aside unchanged, and
//! none of its peers ever responds again: each leaves a tombstone in the new directory, and peer ids are never reused. Their regions are
//! asked to continue without them ([`crate::Host::lost_peers`]), and create new replicas, here or elsewhere, which receive all data from
//! the others.
//! This host takes none while another region still misses its peer: the old directory can come back only over an unused one
//! ([`restore_set_aside`]).
//!
//! ```text
//!  store/                             store/
//!    kv  log  snap  (DAMAGED)   ──►     kv (tombstones)   lost/ kv log snap   ──►   kv  log  snap
//!                                       until no region counts on the old peers any more
//! ```
//!
//! | step                            | after it, a crash finds            | redo                                  |
//! |---------------------------------|------------------------------------|---------------------------------------|
//! | new database below `anew.new`   | the old directory                  | everything: the damage is still there |
//! | renamed to `anew`               | `anew/kv`                          | [`finish`]                            |
//! | old parts moved to `lost`       | `anew/kv`                          | [`finish`]                            |
//! | new database moved to its place | the new directory, an empty `anew` | [`finish`]                            |
//!
//! The directory is not replaced if that would not help: if a region does not have enough other replicas, the directory is rejected and
//! stays unchanged. If all replicas are damaged, for example after a power failure with disks that report writes as synced too early, a
//! person can decide to continue with what is left by creating the file `ACCEPT-LOSS`. It is removed when that is done. A store's
//! replicas are then copies for a recovery to choose from ([`fences`]).

use std::fs;
use std::io;
use std::path::Path;

use braid_proto::id::StoreId;
use braid_proto::pb::{Peer, Region};
use braid_rows::{WriteBatch, WriteOptions};
use braid_world::durable::{self, sync_dir};
use prost::Message as _;

use crate::StateMachine;
use crate::admin::conf_change::{votes_new, votes_old};
use crate::config::HostConfig;
use crate::database::open_db;
use crate::error::OpenError;
use crate::meta::{CF_HOST, HostKey, PeerState, RegionState};
use crate::recovery::corruption::{DAMAGED, restart};

pub(crate) mod fences;
pub(crate) mod peer_records;

/// File that a person creates to continue with what is left.
const ACCEPT: &str = "ACCEPT-LOSS";
/// Directory for what was set aside.
pub const LOST: &str = "lost";
/// File in [`LOST`] which says that a recovery has continued without it, so that it may have writes that exist nowhere else.
const KEEP: &str = "KEEP";
/// Directory for copies that have lost a recovery. The state machine removes them in time.
pub const ASIDE: &str = "aside";
/// The new directory, complete.
const NEW: &str = "anew";
/// The new directory while it is being created.
const UNFINISHED: &str = "anew.new";
/// The parts that are set aside. The database is the last one, because it shows how far [`restore_set_aside`] came.
const PARTS: [&str; 4] = [DAMAGED, "snap", "log", "kv"];

/// What is known of a directory that cannot be used any more.
pub(crate) struct LostDataDir {
    pub what: String,
    /// The state of every region in the database.
    pub states: Vec<(u64, RegionState)>,
    /// Peers that have no region state, but may have voted: (region, peer).
    pub uninitialised_peers: Vec<(u64, u64)>,
    /// Incarnation of the last start.
    pub incarnation: u64,
}

/// The recorded damage, if the directory can be replaced because of it. Otherwise the host continues with the data that it can read, which
/// does no harm to others.
pub(crate) fn recorded_corruption(config: &HostConfig, states: &[(u64, RegionState)]) -> io::Result<Option<String>> {
    let path = config.dir.join(DAMAGED);
    let what = match fs::read(&path) {
        Ok(bytes) => String::from_utf8_lossy(&bytes).into_owned(),
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(None),
        Err(error) => return Err(error),
    };
    let Some(why) = replacement_blocker(config, states) else { return Ok(Some(what)) };
    let dir = config.dir.display();
    tracing::error!(what, why, %dir, "data is corrupt and cannot be rebuilt; requests that need it will fail");
    // Another start would only find the same damage.
    restart::forbid_restart();
    fs::remove_file(&path)?;
    Ok(None)
}

/// Whether damaged data was found since the host started.
pub(crate) fn has_recorded_corruption(dir: &Path) -> bool {
    dir.join(DAMAGED).exists()
}

/// Whether a person wants to continue with what is left.
pub(crate) fn accepts_loss(dir: &Path) -> bool {
    dir.join(ACCEPT).exists()
}

/// Removes the files that led to continuing with what is left, once that is done.
pub(crate) fn loss_accepted(dir: &Path) -> io::Result<()> {
    for file in [DAMAGED, ACCEPT] {
        remove(&dir.join(file))?;
    }
    sync_dir(dir)
}

pub(crate) fn is_set_aside(dir: &Path) -> bool {
    dir.join(LOST).join("kv").exists()
}

/// Why the directory cannot be replaced; `None`: it can.
pub(crate) fn replacement_blocker(config: &HostConfig, states: &[(u64, RegionState)]) -> Option<String> {
    let (host, lost) = (StoreId(config.host_id), config.dir.join(LOST));
    let mut live = states.iter().filter_map(|(_, state)| live_region(state));
    match live.find(|region| !has_quorum_without(&region.peers, host)) {
        Some(region) => Some(format!("{} cannot be rebuilt from other replicas", region.region_id())),
        None if lost.exists() && states.iter().any(|(_, state)| lost_peer(state).is_some()) => {
            Some(format!("{} still contains previously quarantined data", lost.display()))
        }
        None => None,
    }
}

/// Sets the directory aside and creates a new one, in which its peers are given up. Fails if that would not help.
pub(crate) fn begin(config: &HostConfig, machine: &dyn StateMachine, loss: &LostDataDir) -> Result<(), OpenError> {
    let (dir, host) = (&config.dir, StoreId(config.host_id));
    if let Some(why) = replacement_blocker(config, &loss.states) {
        return Err(OpenError::Lost { dir: dir.clone(), what: loss.what.clone(), why });
    }
    let io = |error| OpenError::io(dir, error);
    // If something is still there, no region misses it any more.
    discard(&dir.join(LOST)).map_err(io)?;
    let unfinished = dir.join(UNFINISHED);
    remove(&unfinished).map_err(io)?;
    fs::create_dir(&unfinished).map_err(io)?;
    {
        let db = open_db(config, &unfinished.join("kv"), machine)?;
        let cf = db.cf_handle(CF_HOST).expect("opened with the database");
        let mut batch = WriteBatch::new();
        for (id, state) in &loss.states {
            if let Some(grave) = lost_peer_state(state, host) {
                batch.put_cf(cf, HostKey::RegionState(*id).encode(), grave.encode_to_vec());
            }
        }
        // After the tombstones of earlier peers of the same regions, which these replace.
        for (region, peer) in &loss.uninitialised_peers {
            let (region, own) = (Region { id: *region, ..Region::default() }, Peer::voter(*peer, host.0));
            let key = HostKey::RegionState(region.id).encode();
            batch.put_cf(cf, key, RegionState::tombstone(region, own, false).encode_to_vec());
        }
        batch.put_cf(cf, HostKey::Incarnation.encode(), loss.incarnation.to_be_bytes());
        db.write_opt(batch, &WriteOptions { sync: true }).map_err(|error| OpenError::engine(dir, error))?;
    }
    let moved = || -> io::Result<()> {
        sync_dir(&unfinished)?;
        fs::rename(&unfinished, dir.join(NEW))?;
        sync_dir(dir)?;
        finish(dir)
    };
    moved().map_err(io)?;
    tracing::error!(
        what = loss.what,
        replicas = loss.states.iter().filter(|(_, state)| live_region(state).is_some()).count(),
        lost = %dir.join(LOST).display(),
        "acknowledged data is lost or unreadable; local replicas are offline and will be rebuilt from other replicas"
    );
    Ok(())
}

/// Finishes what a crash interrupted.
pub(crate) fn finish(dir: &Path) -> io::Result<()> {
    remove(&dir.join(UNFINISHED))?;
    let (new, lost) = (dir.join(NEW), dir.join(LOST));
    if !new.exists() {
        // If the database is there and not here, taking it back was interrupted after the log was moved, or a person wants it back now.
        // Otherwise the new database is lost, and the peers that were given up must not return.
        let takes_back = is_set_aside(dir) && (accepts_loss(dir) || !lost.join("log").exists());
        return if takes_back && !dir.join("kv").exists() { restore_set_aside(dir) } else { Ok(()) };
    }
    if new.join("kv").exists() {
        durable::create_dir(&lost)?;
        for part in PARTS {
            let (from, to) = (dir.join(part), lost.join(part));
            if from.exists() && !to.exists() {
                fs::rename(from, to)?;
            }
        }
        sync_dir(&lost)?;
        fs::rename(new.join("kv"), dir.join("kv"))?;
        sync_dir(dir)?;
    }
    remove(&new)
}

/// Puts back what was set aside, over a directory that has not been used yet. Can be repeated, because each part is moved as a whole.
pub(crate) fn restore_set_aside(dir: &Path) -> io::Result<()> {
    let lost = dir.join(LOST);
    for part in PARTS {
        if lost.join(part).exists() {
            discard(&dir.join(part))?;
            fs::rename(lost.join(part), dir.join(part))?;
        }
    }
    sync_dir(dir)?;
    discard(&lost)
}

/// Removes what was set aside, once no region counts on the peers that were given up.
pub(crate) fn clear(dir: &Path) {
    let lost = dir.join(LOST);
    if !lost.exists() {
        return;
    }
    let kept = dir.join(ASIDE).join(format!("folder-{}", braid_world::world::unix_ms()));
    let cleared = match lost.join(KEEP).exists() {
        true => durable::create_dir(&dir.join(ASIDE)).and_then(|()| fs::rename(&lost, kept)),
        false => discard(&lost),
    };
    match cleared {
        Ok(()) => tracing::info!(lost = %lost.display(), "all regions have removed the replicas lost on this host"),
        Err(error) => tracing::warn!(lost = %lost.display(), %error, "failed to remove quarantined data"),
    }
}

/// Has [`clear`] move what was set aside to [`ASIDE`], instead of removing it.
pub(crate) fn keep(dir: &Path) {
    if is_set_aside(dir)
        && let Err(error) = fs::write(dir.join(LOST).join(KEEP), "")
    {
        tracing::warn!(dir = %dir.display(), %error, "failed to mark the corrupt replicas for retention");
    }
}

/// Records that the database is about to be rebuilt, and may lack rows then.
pub(crate) fn note_salvage(dir: &Path, what: &str) -> io::Result<()> {
    fs::write(dir.join(DAMAGED), what)
}

/// Moves a log that cannot be read at all out of the way of a new one.
pub(crate) fn set_log_aside(dir: &Path) -> io::Result<()> {
    let aside = dir.join("log.damaged");
    remove(&aside)?;
    fs::rename(dir.join("log"), aside)?;
    sync_dir(dir)
}

/// The region of a peer that takes part, or is about to.
pub(crate) fn live_region(state: &RegionState) -> Option<&Region> {
    state.region.as_ref().filter(|_| state.state() != PeerState::Tombstone)
}

/// A peer that was given up, and its region as it was then.
pub(crate) fn lost_peer(state: &RegionState) -> Option<(Region, Peer)> {
    let grave = state.state() == PeerState::Tombstone && state.missed;
    state.region.clone().filter(|_| grave).zip(state.own)
}

/// Whether the other voters of a region with these peers can decide without the one on `host`.
pub fn has_quorum_without(peers: &[Peer], host: StoreId) -> bool {
    has_quorum_among(peers, |store| store != host)
}

/// Whether the voters of a region with these peers can decide if only those on stores that are `available` take part.
pub(crate) fn has_quorum_among(peers: &[Peer], available: impl Fn(StoreId) -> bool) -> bool {
    [votes_new, votes_old].into_iter().all(|votes| {
        let voters = peers.iter().filter(|peer| votes(peer));
        voters.clone().filter(|peer| available(StoreId(peer.store_id))).count() > voters.count() / 2
    })
}

/// What remains of a peer in the new directory.
fn lost_peer_state(state: &RegionState, host: StoreId) -> Option<RegionState> {
    let Some(region) = live_region(state) else {
        return Some(RegionState { replaced: None, ..state.clone() });
    };
    let own = *region.peer_on(host)?;
    Some(RegionState { missed: true, ..RegionState::tombstone(region.clone(), own, false) })
}

/// Removes a part of the directory atomically: after a crash it is still complete, or [`finish`] removes the rest.
fn discard(part: &Path) -> io::Result<()> {
    let unfinished = part.with_file_name(UNFINISHED);
    remove(&unfinished)?;
    match fs::rename(part, &unfinished) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
        renamed => renamed.and_then(|()| remove(&unfinished)),
    }
}

/// Removes a file or a directory, if it is there.
fn remove(path: &Path) -> io::Result<()> {
    let removed = if path.is_dir() { fs::remove_dir_all(path) } else { fs::remove_file(path) };
    match removed {
        Err(error) if error.kind() == io::ErrorKind::NotFound => Ok(()),
        removed => removed,
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_region_goes_on_where_the_others_are_a_majority() {
        let voters = |count: u64| (1..=count).map(|id| Peer::voter(10 + id, id)).collect::<Vec<_>>();
        let goes_on = |peers: &[Peer]| has_quorum_without(peers, StoreId(1));
        assert_eq!([1, 2, 3, 4, 5].map(|count| goes_on(&voters(count))), [false, false, true, true, true]);
        assert!(goes_on(&[Peer::learner(11, 1), Peer::voter(12, 2)]), "a learner is not missed");
        // Voters 1 and 2 before the change, 2, 3 and 4 after it.
        let changing = |peer: Peer| Peer { changing: true, ..peer };
        let joint = [
            changing(Peer::learner(11, 1)),
            Peer::voter(12, 2),
            changing(Peer::voter(13, 3)),
            changing(Peer::voter(14, 4)),
        ];
        assert!(!goes_on(&joint));
    }
}
