//! Reads a region for a raft snapshot, as fast as the transport takes it.
//!
//! The apply state, the region and its data are written in one batch, so one RocksDB snapshot has them as of the same entry. The rows are
//! encoded as SST files, which the receiver ingests unchanged. The files never reach this host's disk.
//!
//! Only iterators stay open during the copy. They pin the files that they read; a RocksDB snapshot would instead make every compaction
//! rewrite the rows of replicas that leave meanwhile.

use braid_proto::pb::{SnapshotChunk, SnapshotFile, SnapshotManifest};
use braid_rows::RawRowIterator;
use prost::Message as _;
use raft::eraftpb::Snapshot;

use crate::admin::conf_change::conf_state;
use crate::context::HostContext;
use crate::log::peer_storage::ReadySnapshot;
use crate::mailbox::TaskResult;
use crate::meta::{ApplyState, HostKey, PeerState, RegionState};
use crate::recovery::corruption::is_corruption_of;
use crate::snapshot_stream::{self, SnapshotSink};
use crate::tasks::{ApplyTask, BuildSnapshotTask};

/// Size at which the next file starts.
const FILE_BYTES_MAX: u64 = 64 << 20;

/// Gives raft the snapshot's message, and then feeds its stream to the end, at most `chunks_ahead` ahead of the transport.
pub(crate) fn generate(core: &HostContext, task: BuildSnapshotTask, chunks_ahead: usize) {
    let BuildSnapshotTask { region, peer, to, is_repair, permit } = task;
    let report_damage = |why: &String| {
        if is_corruption_of(core.db.path(), why) {
            core.schedule_apply(ApplyTask::Damaged { region, why: why.clone() });
        }
    };
    let (snapshot, source) = match RaftSnapshotBuilder::open(core, region, is_repair).inspect_err(report_damage) {
        Ok(opened) => opened,
        Err(why) => return core.notify_worker(region, TaskResult::Generated { region, peer, to, result: Err(why) }),
    };
    let (mut sink, stream, guard) = snapshot_stream::channel(permit, chunks_ahead);
    let result = Ok(Box::new(ReadySnapshot { to, snapshot, stream, guard, age: 0 }));
    core.notify_worker(region, TaskResult::Generated { region, peer, to, result });
    let manifest = source.send(&mut sink).inspect_err(report_damage);
    // If this fails, the transport has reported the end already.
    _ = sink.send(manifest.map(|manifest| SnapshotChunk { manifest: Some(manifest), ..SnapshotChunk::default() }));
}

/// A region as of one entry.
struct RaftSnapshotBuilder<'a> {
    core: &'a HostContext,
    /// Lists the files that are sent so far.
    manifest: SnapshotManifest,
    /// By column family.
    rows: Vec<(&'static str, RawRowIterator<'a>)>,
}

impl<'a> RaftSnapshotBuilder<'a> {
    /// Also returns raft's message, with a placeholder for the files.
    fn open(core: &'a HostContext, region: u64, is_repair: bool) -> Result<(Snapshot, Self), String> {
        let engine = core.db.snapshot();
        let read = |key: HostKey| engine.get_cf(core.cf_host(), key.encode()).map_err(|error| error.to_string());
        let state = read(HostKey::RegionState(region))?.ok_or("the region no longer exists")?;
        let state = RegionState::decode(&*state).map_err(|error| error.to_string())?;
        if state.state() != PeerState::Normal {
            return Err("the local replica is incomplete".to_owned());
        }
        if state.frozen.is_some() {
            return Err("the region is frozen".to_owned());
        }
        let apply = read(HostKey::ApplyState(region))?.and_then(|bytes| ApplyState::decode(&bytes));
        let apply = apply.ok_or("the apply state cannot be read")?;
        let region = state.region.ok_or("the region state is empty")?;
        let (mut rows, mut placeholder) = (Vec::new(), SnapshotFile { bytes: 1, ..SnapshotFile::default() });
        for range in core.machine.data_ranges(&region) {
            let cf = core.db.cf_handle(range.cf).ok_or_else(|| format!("no column family {}", range.cf))?;
            let mut options = range.read_options();
            options.set_snapshot(&engine);
            rows.push((range.cf, core.db.raw_iterator_cf_opt(cf, options)));
            placeholder.bytes += core.db.approximate_size_cf(cf, &range.start, range.upper_bound());
        }
        let mut snapshot = Snapshot::default();
        let meta = snapshot.mut_metadata();
        (meta.index, meta.term) = (apply.applied_index, apply.applied_term);
        meta.set_conf_state(conf_state(&region.peers));
        let mut manifest = SnapshotManifest {
            region: Some(region),
            files: vec![placeholder],
            // After the iterators are open: it covers all that compactions have dropped from their files.
            mark: core.machine.snapshot_mark(),
            absorbed: state.absorbed,
            is_repair,
            needs_no_index: true,
            series: core.machine.series(),
        };
        snapshot.data = manifest.encode_to_vec().into();
        manifest.files.clear();
        Ok((snapshot, Self { core, manifest, rows }))
    }

    fn send(mut self, sink: &mut SnapshotSink) -> Result<SnapshotManifest, String> {
        for (cf, mut rows) in std::mem::take(&mut self.rows) {
            rows.seek_to_first();
            while rows.valid() {
                self.send_file(cf, &mut rows, sink)?;
            }
            rows.status().map_err(|error| error.to_string())?;
        }
        Ok(self.manifest)
    }

    /// Leaves the iterator on the first row of the next file.
    fn send_file(&mut self, cf: &str, rows: &mut RawRowIterator<'_>, sink: &mut SnapshotSink) -> Result<(), String> {
        let (machine, file) = (&self.core.machine, self.manifest.files.len() as u32);
        let (mut bytes, mut sum) = (0, crc32fast::Hasher::new());
        let send = |data: Vec<u8>| {
            bytes += data.len() as u64;
            sum.update(&data);
            sink.send(Ok(SnapshotChunk { file, data: data.into(), ..SnapshotChunk::default() }))
        };
        self.core.db.stream_sst(&machine.file_options(cf), send, |table| {
            while !table.is_full(FILE_BYTES_MAX)
                && let Some((key, value)) = rows.item()
            {
                table.put(key, value)?;
                self.manifest.needs_no_index &= !machine.is_indexed(cf, value);
                rows.next();
            }
            Ok(())
        })?;
        self.manifest.files.push(SnapshotFile { cf: cf.to_owned(), bytes, crc32: sum.finalize() });
        Ok(())
    }
}
