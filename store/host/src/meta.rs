//! What a host stores besides entries and the regions' data: the exact bytes of each key, in both engines.
//!
//! RocksDB, column family `host`:
//!
//! | key                          | value                                                                             |
//! |------------------------------|-----------------------------------------------------------------------------------|
//! | `01`                         | unused: [`Ident`] is in the file `IDENT`                                          |
//! | `02`                         | incarnation, u64 big endian                                                       |
//! | `10` region id (u64 BE) `01` | [`RegionState`], protobuf                                                         |
//! | `10` region id (u64 BE) `02` | [`ApplyState`], fixed 33 bytes                                                    |
//! | `10` region id (u64 BE) `03` | [`RaftState`] from a raft snapshot, fixed 33 bytes; only while it is installed    |
//!
//! Formats grow by adding fields, which older directories lack: a region whose state has no `frozen` is not frozen.
//!
//! raft-engine, group = region id: the entries, and two keys. `s` has the [`RaftState`]. `r` has a copy of what the database says about the
//! peer, as far as a host needs it that has lost its database ([`crate::recovery::data_loss::peer_records`]). Group 0 has such a note about
//! the host itself, and under `t` region id (u64 BE) the note about each region's last destroyed peer. Directories written up to 0.5.0
//! have those under the region's `r`. Each start copies them from the database to group 0.
//!
//! Single keys are never deleted there, because a deleted key may come back after a purge; groups are only cleaned as a whole.

use braid_proto::id::RegionId;
use braid_proto::pb::{Peer, Region, RegionEpoch, SnapshotManifest};
use bytes::Bytes;
use prost::Message;
use raft::eraftpb::HardState;

use crate::admin::merge::Frozen;

/// Column family of the keys above.
pub const CF_HOST: &str = "host";
/// Format of the directory: of everything above, and of what the program's state machines store in it. Increased with every change that is
/// incompatible with older data or older programs.
///
/// | format | what is new                                                                                            |
/// |--------|--------------------------------------------------------------------------------------------------------|
/// | 2      | transactions over regions and their rows, ends of history rows, records of leases and their index      |
/// | 3      | changes of peers in the log, tombstones of removed peers                                               |
pub const FORMAT: u32 = 3;
/// A region's log begins after this index and term. They are not 0, because a peer at index 0 has nothing and needs a snapshot. So a new
/// child of a split cannot be mistaken for an empty peer.
pub const INITIAL_INDEX: u64 = 5;
/// See [`INITIAL_INDEX`].
pub const INITIAL_TERM: u64 = 5;
pub const RAFT_STATE_KEY: &[u8] = b"s";
pub const NOTE_KEY: &[u8] = b"r";
pub const TOMBSTONE_PREFIX: &[u8] = b"t";
/// The group of the raft log that belongs to no region.
pub const HOST_GROUP: u64 = 0;

/// A key of column family `host`.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum HostKey {
    /// `01`, not used any more.
    Ident,
    /// `02`
    Incarnation,
    /// `10 <region> 01`
    RegionState(u64),
    /// `10 <region> 02`
    ApplyState(u64),
    /// `10 <region> 03`
    SnapshotRaftState(u64),
}

const REGION: u8 = 0x10;

impl HostKey {
    pub fn encode(self) -> Vec<u8> {
        let (region, kind) = match self {
            HostKey::Ident => return vec![0x01],
            HostKey::Incarnation => return vec![0x02],
            HostKey::RegionState(region) => (region, 1),
            HostKey::ApplyState(region) => (region, 2),
            HostKey::SnapshotRaftState(region) => (region, 3),
        };
        let mut key = Vec::with_capacity(10);
        key.push(REGION);
        key.extend_from_slice(&region.to_be_bytes());
        key.push(kind);
        key
    }

    pub fn decode(bytes: &[u8]) -> Option<Self> {
        match bytes {
            [0x01] => Some(HostKey::Ident),
            [0x02] => Some(HostKey::Incarnation),
            [REGION, id @ .., kind] => {
                let region = u64::from_be_bytes(id.try_into().ok()?);
                match kind {
                    1 => Some(HostKey::RegionState(region)),
                    2 => Some(HostKey::ApplyState(region)),
                    3 => Some(HostKey::SnapshotRaftState(region)),
                    _ => None,
                }
            }
            _ => None,
        }
    }

    /// The first key of all regions' keys, and the first key after them.
    pub fn regions() -> (Vec<u8>, Vec<u8>) {
        (vec![REGION], vec![REGION + 1])
    }
}

/// The file that holds [`Ident`]. Written at the first start, before any region is created.
pub(crate) const IDENT: &str = "IDENT";

/// The owner of a directory. Written once, to the file `IDENT`, when the directory is new.
#[derive(Clone, PartialEq, Eq, Message)]
pub struct Ident {
    /// [`FORMAT`].
    #[prost(uint32, tag = "1")]
    pub format: u32,
    #[prost(uint64, tag = "2")]
    pub cluster_id: u64,
    /// A `pb::Domain`.
    #[prost(int32, tag = "3")]
    pub domain: i32,
    /// Id of the store or member.
    #[prost(uint64, tag = "4")]
    pub host_id: u64,
}

#[derive(Clone, Copy, Debug, PartialEq, Eq, prost::Enumeration)]
#[repr(i32)]
pub enum PeerState {
    /// Takes part.
    Normal = 0,
    /// A raft snapshot is being installed; its data is incomplete.
    Applying = 1,
    /// Removed for good; see [`crate::destroy`].
    Tombstone = 2,
}

/// A region as this host's peer has applied it.
#[derive(Clone, PartialEq, Message)]
pub struct RegionState {
    #[prost(message, optional, tag = "1")]
    pub region: Option<Region>,
    /// Whether its data is complete.
    #[prost(enumeration = "PeerState", tag = "2")]
    pub state: i32,
    /// While `Applying`: the directory of the snapshot's files, below the host's `snap/`.
    #[prost(string, tag = "3")]
    pub snapshot_dir: String,
    /// While `Applying`: the contents of that directory.
    #[prost(message, optional, tag = "4")]
    pub manifest: Option<SnapshotManifest>,
    /// While `Applying`: the region as it was before, whose data has to be deleted. `None` if the peer had nothing. For a `Tombstone`: the
    /// region whose data has to be deleted. `None` if nothing is left of it.
    #[prost(message, optional, tag = "5")]
    pub replaced: Option<Region>,
    /// For a `Tombstone`: the peer, which never comes back.
    #[prost(message, optional, tag = "6")]
    pub own: Option<Peer>,
    /// If `Normal`: what the region is frozen for. `None` if it is not frozen.
    #[prost(message, optional, tag = "7")]
    pub frozen: Option<FrozenFor>,
    /// Ids of the regions that this one has absorbed, and of those that they had absorbed; see [`crate::admin::merge::absorbed`]. If a host
    /// has a peer of one of them, it is left over, no matter what ranges the regions have now.
    #[prost(uint64, repeated, tag = "8")]
    pub absorbed: Vec<u64>,
    /// For a `Tombstone`: the peer was given up together with its directory ([`crate::recovery::data_loss`]), and its region may still
    /// count on it.
    #[prost(bool, tag = "9")]
    pub missed: bool,
    /// For a `Tombstone`: the peer has lost a recovery, so its data is set aside before it is deleted.
    #[prost(bool, tag = "10")]
    pub aside: bool,
}

/// How [`Frozen`] is stored.
#[derive(Clone, Copy, PartialEq, Eq, Message)]
pub struct FrozenFor {
    /// The region that is to absorb this one.
    #[prost(uint64, tag = "1")]
    pub target: u64,
    /// The epoch at which it may do so.
    #[prost(message, optional, tag = "2")]
    pub epoch: Option<RegionEpoch>,
}

impl From<Frozen> for FrozenFor {
    fn from(frozen: Frozen) -> Self {
        Self { target: frozen.target.0, epoch: Some(frozen.epoch) }
    }
}

impl From<FrozenFor> for Frozen {
    fn from(stored: FrozenFor) -> Self {
        Self { target: RegionId(stored.target), epoch: stored.epoch.unwrap_or_default() }
    }
}

impl RegionState {
    /// The remains of a removed peer. `data`: its data still has to be deleted.
    pub fn tombstone(region: Region, own: Peer, data: bool) -> Self {
        let replaced = data.then(|| region.clone());
        Self {
            region: Some(region),
            state: PeerState::Tombstone as i32,
            replaced,
            own: Some(own),
            ..Default::default()
        }
    }

    /// A region that takes part, and the regions that it has absorbed.
    pub fn normal(region: Region, absorbed: &[u64]) -> Self {
        Self {
            region: Some(region),
            state: PeerState::Normal as i32,
            absorbed: absorbed.to_vec(),
            ..Default::default()
        }
    }
}

/// How far a peer has applied its log. Written in the same batch as the applied data.
///
/// Invariant: `truncated_index <= applied_index <= committed`. After a restart, the applied index is also a commit index that the peer
/// can be sure of. The one in the log may be lower or higher.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub struct ApplyState {
    /// Highest applied index. Inclusive.
    pub applied_index: u64,
    /// Term of the entry there.
    pub applied_term: u64,
    /// Highest index that may have been removed from the log. Inclusive. The same on all replicas, because an entry sets it.
    pub truncated_index: u64,
    /// Term of the entry there.
    pub truncated_term: u64,
}

impl ApplyState {
    /// The state of a region without any writes.
    pub const INITIAL: Self = Self::at(INITIAL_INDEX, INITIAL_TERM);

    /// The state of a peer that has exactly the data at (`index`, `term`), and no log before it.
    pub const fn at(index: u64, term: u64) -> Self {
        Self { applied_index: index, applied_term: term, truncated_index: index, truncated_term: term }
    }

    /// `01`, then the four fields, u64 little endian.
    pub fn encode(&self) -> [u8; 33] {
        encode_fixed([self.applied_index, self.applied_term, self.truncated_index, self.truncated_term])
    }

    pub fn decode(bytes: &[u8]) -> Option<Self> {
        let [applied_index, applied_term, truncated_index, truncated_term] = decode_fixed(bytes)?;
        Some(Self { applied_index, applied_term, truncated_index, truncated_term })
    }
}

/// What raft must not forget. Also stored for uninitialised peers: without it, a peer could vote twice in one term.
#[derive(Clone, Copy, Debug, PartialEq, Eq, Default)]
pub struct RaftState {
    /// The peer that this belongs to. Later peers of the same region on this host do not inherit it.
    pub peer_id: u64,
    /// Newest term seen.
    pub term: u64,
    /// The peer that got this one's vote in `term`; 0 if none did.
    pub vote: u64,
    /// Highest index that was known to be committed when this was written. May lag.
    pub commit: u64,
}

impl RaftState {
    /// `01`, then the four fields, u64 little endian.
    pub fn encode(&self) -> [u8; 33] {
        encode_fixed([self.peer_id, self.term, self.vote, self.commit])
    }

    pub fn decode(bytes: &[u8]) -> Option<Self> {
        let [peer_id, term, vote, commit] = decode_fixed(bytes)?;
        Some(Self { peer_id, term, vote, commit })
    }

    pub fn hard_state(&self) -> HardState {
        HardState { term: self.term, vote: self.vote, commit: self.commit, ..Default::default() }
    }
}

const FIXED: u8 = 1;

fn encode_fixed(fields: [u64; 4]) -> [u8; 33] {
    let mut bytes = [0; 33];
    bytes[0] = FIXED;
    for (slot, field) in bytes[1..].chunks_exact_mut(8).zip(fields) {
        slot.copy_from_slice(&field.to_le_bytes());
    }
    bytes
}

fn decode_fixed(bytes: &[u8]) -> Option<[u64; 4]> {
    let rest = bytes.strip_prefix(&[FIXED])?;
    if rest.len() != 32 {
        return None;
    }
    let mut fields = [0; 4];
    for (field, slot) in fields.iter_mut().zip(rest.chunks_exact(8)) {
        *field = u64::from_le_bytes(slot.try_into().ok()?);
    }
    Some(fields)
}

/// An entry that the host itself applies. The first byte of the raft entry's context says which one it is. Entries without a context belong
/// to the state machine.
#[derive(Clone, Debug, PartialEq)]
pub enum AdminEntry {
    /// Truncate the log.
    Compact(Compact),
    Split(Split),
    /// Change the peers. This entry has raft's own type for such changes, see [`crate::admin::conf_change`].
    Change(Change),
    /// Freeze the region until its neighbour absorbs it. For this one and the next three, see [`crate::admin::merge`].
    Freeze(Freeze),
    /// End the freeze.
    Thaw(Thaw),
    /// Absorb the neighbour.
    Merge(Merge),
    Bump(Bump),
    /// Continue with a single peer, see [`crate::recovery::unsafe_recovery`].
    Force(Force),
}

/// The region is frozen for `target`.
#[derive(Clone, PartialEq, Message)]
pub struct Freeze {
    /// The region's epoch when this was proposed. If it is different when this is applied, the entry is rejected.
    #[prost(uint64, tag = "1")]
    pub conf_ver: u64,
    /// See `conf_ver`.
    #[prost(uint64, tag = "2")]
    pub version: u64,
    /// The region that is to absorb this one, at the epoch at which it may do so.
    #[prost(message, optional, tag = "3")]
    pub target: Option<Region>,
}

/// The target of the freeze has left its epoch without absorbing this region.
#[derive(Clone, PartialEq, Message)]
pub struct Thaw {
    /// The target at a later epoch.
    #[prost(message, optional, tag = "1")]
    pub proof: Option<Region>,
}

/// The region absorbs `source`.
#[derive(Clone, PartialEq, Message)]
pub struct Merge {
    /// The region's epoch for which the source is frozen. If it is different when this is applied, the entry is rejected.
    #[prost(message, optional, tag = "1")]
    pub epoch: Option<RegionEpoch>,
    /// The source, as it was frozen.
    #[prost(message, optional, tag = "2")]
    pub source: Option<Region>,
}

/// Increases the region's version by one.
#[derive(Clone, PartialEq, Eq, Message)]
pub struct Bump {
    /// The epoch that the region is to leave. If it is different when this is applied, the entry is rejected.
    #[prost(message, optional, tag = "1")]
    pub epoch: Option<RegionEpoch>,
}

/// The region continues from the copy of one peer, which becomes its only peer.
#[derive(Clone, PartialEq, Message)]
pub struct Force {
    #[prost(uint64, tag = "1")]
    pub peer: u64,
    /// The lowest epoch that the region has afterwards. If its configuration is already that new, the entry is rejected.
    #[prost(message, optional, tag = "2")]
    pub epoch: Option<RegionEpoch>,
    /// If there are any, the region ends here, and these continue with its data.
    #[prost(message, repeated, tag = "3")]
    pub pieces: Vec<Region>,
}

/// Everything up to `index` may be removed from the log.
#[derive(Clone, PartialEq, Eq, Message)]
pub struct Compact {
    /// Inclusive.
    #[prost(uint64, tag = "1")]
    pub index: u64,
    /// Term of the entry at `index`.
    #[prost(uint64, tag = "2")]
    pub term: u64,
}

/// The child takes `[key, end)`.
#[derive(Clone, PartialEq, Eq, Message)]
pub struct Split {
    /// First key of the child.
    #[prost(bytes = "bytes", tag = "1")]
    pub key: Bytes,
    #[prost(uint64, tag = "2")]
    pub child_id: u64,
    /// The child's peers, in the order of the parent's.
    #[prost(uint64, repeated, tag = "3")]
    pub child_peer_ids: Vec<u64>,
    /// The parent's version when this was proposed. If it is different when this is applied, the entry is rejected.
    #[prost(uint64, tag = "4")]
    pub version: u64,
}

/// Exactly one of: add, remove, change of voters, leave.
#[derive(Clone, PartialEq, Eq, Message)]
pub struct Change {
    /// The region's epoch when this was proposed. If it is different when this is applied, the entry is rejected.
    #[prost(uint64, tag = "1")]
    pub conf_ver: u64,
    /// See `conf_ver`.
    #[prost(uint64, tag = "2")]
    pub version: u64,
    /// New learner.
    #[prost(message, optional, tag = "3")]
    pub add: Option<Peer>,
    /// Learner to remove, by id; 0 if none.
    #[prost(uint64, tag = "4")]
    pub remove: u64,
    /// Learners that become voters, by id.
    #[prost(uint64, repeated, tag = "5")]
    pub promote: Vec<u64>,
    /// Voters that become learners, by id.
    #[prost(uint64, repeated, tag = "6")]
    pub demote: Vec<u64>,
    /// The change of voters is complete: leave the joint configuration.
    #[prost(bool, tag = "7")]
    pub leave: bool,
}

impl AdminEntry {
    /// The context and the data of the raft entry.
    pub fn encode(&self) -> (Bytes, Bytes) {
        match self {
            AdminEntry::Compact(compact) => (Bytes::from_static(&[1]), compact.encode_to_vec().into()),
            AdminEntry::Split(split) => (Bytes::from_static(&[2]), split.encode_to_vec().into()),
            AdminEntry::Change(change) => (Bytes::from_static(&[3]), change.encode_to_vec().into()),
            AdminEntry::Freeze(freeze) => (Bytes::from_static(&[4]), freeze.encode_to_vec().into()),
            AdminEntry::Thaw(thaw) => (Bytes::from_static(&[5]), thaw.encode_to_vec().into()),
            AdminEntry::Merge(merge) => (Bytes::from_static(&[6]), merge.encode_to_vec().into()),
            AdminEntry::Bump(bump) => (Bytes::from_static(&[7]), bump.encode_to_vec().into()),
            AdminEntry::Force(force) => (Bytes::from_static(&[8]), force.encode_to_vec().into()),
        }
    }

    /// Decodes a raft entry. `None` if it is not an entry of the host itself, an error if it cannot be decoded.
    pub fn decode(context: &[u8], data: &Bytes) -> Result<Option<Self>, String> {
        let wrong = |error: prost::DecodeError| format!("host entry: {error}");
        match context {
            [] => Ok(None),
            [1] => Ok(Some(AdminEntry::Compact(Compact::decode(data.clone()).map_err(wrong)?))),
            [2] => Ok(Some(AdminEntry::Split(Split::decode(data.clone()).map_err(wrong)?))),
            [3] => Ok(Some(AdminEntry::Change(Change::decode(data.clone()).map_err(wrong)?))),
            [4] => Ok(Some(AdminEntry::Freeze(Freeze::decode(data.clone()).map_err(wrong)?))),
            [5] => Ok(Some(AdminEntry::Thaw(Thaw::decode(data.clone()).map_err(wrong)?))),
            [6] => Ok(Some(AdminEntry::Merge(Merge::decode(data.clone()).map_err(wrong)?))),
            [7] => Ok(Some(AdminEntry::Bump(Bump::decode(data.clone()).map_err(wrong)?))),
            [8] => Ok(Some(AdminEntry::Force(Force::decode(data.clone()).map_err(wrong)?))),
            other => Err(format!("host entry of unknown kind {other:?}")),
        }
    }
}

/// How far the incarnation jumps when an older directory is used again: others ignore a host whose incarnation is lower than before.
pub(crate) const INCARNATION_JUMP: u64 = 1 << 20;

/// A region of the directory, with its validated apply state.
pub(crate) struct StoredRegion {
    pub region: Region,
    pub apply: ApplyState,
    pub frozen: Option<Frozen>,
    pub absorbed: Vec<u64>,
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn keys_and_values_read_back() {
        for key in [
            HostKey::Ident,
            HostKey::Incarnation,
            HostKey::RegionState(7),
            HostKey::ApplyState(u64::MAX),
            HostKey::SnapshotRaftState(1 << 40),
        ] {
            assert_eq!(HostKey::decode(&key.encode()), Some(key));
        }
        assert_eq!(HostKey::RegionState(258).encode(), [0x10, 0, 0, 0, 0, 0, 0, 1, 2, 1]);
        assert_eq!(HostKey::decode(&[0x10, 1, 2]), None);
        let apply = ApplyState { applied_index: 9, applied_term: 7, truncated_index: 6, truncated_term: 5 };
        assert_eq!(ApplyState::decode(&apply.encode()), Some(apply));
        assert_eq!(ApplyState::decode(&apply.encode()[..32]), None);
        let raft = RaftState { peer_id: 1, term: 2, vote: 3, commit: u64::MAX };
        assert_eq!(RaftState::decode(&raft.encode()), Some(raft));
    }

    #[test]
    fn host_entries_read_back_and_unknown_ones_are_refused() {
        let split = AdminEntry::Split(Split { key: "k".into(), child_id: 3, child_peer_ids: vec![4, 5], version: 2 });
        let (context, data) = split.encode();
        assert_eq!(AdminEntry::decode(&context, &data), Ok(Some(split)));
        let epoch = Some(RegionEpoch { conf_ver: 3, version: 4 });
        let region = Some(Region { id: 8, epoch, ..Region::default() });
        for admin in [
            AdminEntry::Freeze(Freeze { conf_ver: 1, version: 2, target: region.clone() }),
            AdminEntry::Thaw(Thaw { proof: region.clone() }),
            AdminEntry::Merge(Merge { epoch, source: region }),
            AdminEntry::Bump(Bump { epoch }),
            AdminEntry::Force(Force { peer: 3, epoch, pieces: Vec::new() }),
        ] {
            let (context, data) = admin.encode();
            assert_eq!(AdminEntry::decode(&context, &data), Ok(Some(admin)));
        }
        assert_eq!(AdminEntry::decode(&[], &data), Ok(None));
        assert!(AdminEntry::decode(&[9], &data).is_err());
        assert!(AdminEntry::decode(&[2], &Bytes::from_static(&[0xff])).is_err());
    }
}
