//! Peers that a person has brought back with `ACCEPT-LOSS`. They may have forgotten votes and entries, so any two of them could elect a
//! leader that lacks what a third has applied. So a fenced peer neither sends nor takes raft messages. It is only a copy: either its region
//! continues from it ([`crate::recovery::unsafe_recovery`]), which ends the fence, or the region removes it, and it is set aside.
//!
//! The fences are in the file `FENCED`, which is written once, and removed by a start that finds none in effect.

use std::collections::BTreeMap;
use std::path::Path;
use std::{fs, io};

use braid_common::file_checksum;
use braid_proto::id::StoreId;
use braid_proto::pb::Region;
use braid_world::durable;
use prost::Message;

use crate::log::{LogStore, each_after};
use crate::meta::{AdminEntry, StoredRegion};
use crate::recovery::unsafe_recovery::spans_recovery;

const FILE: &str = "FENCED";

#[derive(Clone, PartialEq, Message)]
pub(crate) struct Fences {
    /// By region.
    #[prost(btree_map = "uint64, message", tag = "1")]
    pub regions: BTreeMap<u64, Fence>,
    /// Whether rows may be missing too, and not only the end of the log.
    #[prost(bool, tag = "2")]
    pub lacks_rows: bool,
}

#[derive(Clone, PartialEq, Message)]
pub(crate) struct Fence {
    /// The peer here is fenced if it is one of these.
    #[prost(uint64, repeated, tag = "1")]
    peers: Vec<u64>,
    /// The region's configuration at that time.
    #[prost(uint64, tag = "2")]
    conf_ver: u64,
}

impl Fences {
    pub fn open(dir: &Path, host: StoreId, regions: &[StoredRegion]) -> io::Result<Self> {
        let fences = match fs::read(dir.join(FILE)) {
            Ok(bytes) => Self::parse(&bytes).map_err(|error| {
                io::Error::other(format!(
                    "{FILE} is damaged ({error}): delete it, create the file ACCEPT-LOSS, and restart"
                ))
            })?,
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(Self::default()),
            Err(error) => return Err(error),
        };
        if regions.iter().any(|found| fences.is_fenced(&found.region, host)) {
            return Ok(fences);
        }
        fs::remove_file(dir.join(FILE)).map(|()| Self::default())
    }

    fn parse(file: &[u8]) -> io::Result<Self> {
        Self::decode(file_checksum::verify_message(file)?).map_err(io::Error::other)
    }

    /// Fences every peer that is not the only one of its region, and the peers that splits in their logs will create.
    pub fn fence_all(&mut self, dir: &Path, log: &dyn LogStore, regions: &[StoredRegion]) -> io::Result<()> {
        for StoredRegion { region, apply, .. } in regions.iter().filter(|found| found.region.peers.len() > 1) {
            let conf_ver = region.region_epoch().conf_ver;
            self.regions
                .insert(region.id, Fence { peers: region.peers.iter().map(|peer| peer.id).collect(), conf_ver });
            let read = each_after(log, region.id, apply.applied_index, |entry| {
                if let Ok(Some(AdminEntry::Split(split))) = AdminEntry::decode(&entry.context, &entry.data) {
                    self.regions.insert(split.child_id, Fence { peers: split.child_peer_ids, conf_ver });
                }
            });
            read.map_err(|error| io::Error::other(error.to_string()))?;
        }
        durable::replace(dir, FILE, "FENCED.new", &file_checksum::seal_message(&self.encode_to_vec()))
    }

    /// Whether the peer of `region` on `host` is fenced.
    pub fn is_fenced(&self, region: &Region, host: StoreId) -> bool {
        self.regions.get(&region.id).is_some_and(|fence| {
            region.peer_on(host).is_some_and(|own| fence.peers.contains(&own.id))
                && !spans_recovery(fence.conf_ver, region.region_epoch().conf_ver)
        })
    }
}
