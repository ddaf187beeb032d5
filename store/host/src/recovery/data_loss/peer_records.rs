//! Notes in the raft log about a host's peers, for a host whose database cannot be opened any more. Its directory can be replaced only if
//! it is known which peers are given up, and which other ones make up for them.
//!
//! The database is authoritative. Each change of a region, or of its peers, is noted in the log shortly after it is applied to the
//! database. So a note may be older than the database, or newer after a crash, but it never describes something that did not happen. An
//! older note is good enough: the region is found by its first key or its id, and is asked to continue without a peer that is named by its
//! id.
//!
//! Version 0.1.0 (508803b) did not write notes. Its directories get them at the first start of a later one.

use std::collections::BTreeMap;

use braid_proto::pb::Region;
use prost::Message as _;

use super::LostDataDir;
use crate::log::{LogError, LogOp, LogStore, LogWrite};
use crate::meta::{HOST_GROUP, PeerState, RegionState};

/// The note about a region that has a peer here.
pub(crate) fn of_region(region: &Region) -> LogOp {
    LogOp::PeerRecord(RegionState::normal(region.clone(), &[]).encode_to_vec())
}

/// The note about a peer that was destroyed or given up.
pub(crate) fn of_tombstone(state: &RegionState) -> Vec<u8> {
    let region = Region { id: state.region.as_ref().map_or(0, |region| region.id), ..Region::default() };
    let region = if state.missed { state.region.clone() } else { Some(region) };
    let grave = RegionState { region, own: state.own, missed: state.missed, ..RegionState::default() };
    RegionState { state: PeerState::Tombstone as i32, ..grave }.encode_to_vec()
}

/// Writes the note about this start of the host.
pub(crate) fn incarnation(log: &dyn LogStore, incarnation: u64) -> Result<(), LogError> {
    let mut write = LogWrite::default();
    write.push(HOST_GROUP, LogOp::PeerRecord(incarnation.to_be_bytes().to_vec()));
    log.write(write, false)
}

/// The note in a region's own group. It is not older than the region's tombstone, because destroying a peer cleans the group.
pub(crate) fn read(log: &dyn LogStore, region: u64) -> Option<RegionState> {
    RegionState::decode(&*log.peer_record(region)?).ok()
}

/// What a host has lost if its database cannot be read because of `what`.
///
/// # Errors
/// A region has no note, so it is unknown which peers it counts on. Or the host has none: this is not its log.
pub(crate) fn loss(log: &dyn LogStore, what: String) -> Result<LostDataDir, String> {
    let Some(last) = log.peer_record(HOST_GROUP).and_then(|note| note.try_into().ok()).map(u64::from_be_bytes) else {
        return Err(format!("{what}, and this host's regions cannot be determined from the raft log"));
    };
    let tombstones = log.tombstones().map_err(|error| error.to_string())?.into_iter();
    let decode = |(region, note): (u64, Vec<u8>)| Some((region, RegionState::decode(&*note).ok()?));
    let mut states: BTreeMap<u64, RegionState> = tombstones.filter_map(decode).collect();
    for region in log.regions().into_iter().filter(|region| *region != HOST_GROUP) {
        let state = log.raft_state(region).map_err(|error| error.to_string())?;
        match read(log, region) {
            Some(note) => _ = states.insert(region, note),
            // This peer has voted at most.
            None if log.span(region).is_none() && state.is_none_or(|state| state.commit == 0) => {}
            None => return Err(format!("{what}, and the other replicas of r{region} are unknown")),
        }
    }
    let states: Vec<(u64, RegionState)> = states.into_iter().collect();
    let blanks = uninitialised_peers(log, &states);
    // The note may be older than the last start.
    Ok(LostDataDir { what, states, uninitialised_peers: blanks, incarnation: last + crate::meta::INCARNATION_JUMP })
}

/// Peers that a message has created and that are missing in `states`: they may have voted.
pub(crate) fn uninitialised_peers(log: &dyn LogStore, states: &[(u64, RegionState)]) -> Vec<(u64, u64)> {
    let known = |region: u64, peer: u64| {
        let at = states.binary_search_by_key(&region, |(region, _)| *region);
        at.is_ok_and(|at| states[at].1.own.is_none_or(|own| own.id >= peer))
    };
    let voted = |region: u64| Some((region, log.raft_state(region).ok()??.peer_id));
    log.regions().into_iter().filter_map(voted).filter(|(region, peer)| !known(*region, *peer)).collect()
}
