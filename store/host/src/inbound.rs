//! Where a host receives frames and raft snapshots from the transport.
//!
//! Frames from another cluster, or for another kind of host or another host, are rejected here. Requests for support and rounds are
//! answered here, on the transport's thread: neither needs a raft worker. Asking for support does, so that a host with a stuck worker loses
//! its leaders. Messages are also decoded here, to save the worker's time.

use std::path::{Path, PathBuf};
use std::sync::{Arc, Weak};

use braid_proto::id::RegionId;
use braid_proto::pb::{RaftFrame, RaftMessage, Region, SnapshotManifest};
use braid_world::rate_limiter::ByteRateLimiter;
use prost::Message as _;
use raft::eraftpb::{Message, MessageType};

use crate::context::HostContext;
use crate::liveness::store_liveness::MonotonicTime;
use crate::mailbox::{InboundMessage, IncomingSnapshot, SnapshotDir, WorkerMsg};
use crate::transport::name;
use crate::{Inbound, SpaceReservation, parse};

/// The receiver for a host's transport. It can outlive the host, and then drops everything.
pub(crate) struct HostInbound {
    pub core: Weak<HostContext>,
    pub snap_dir: PathBuf,
    pub snapshot_pace: Arc<ByteRateLimiter>,
}

impl HostInbound {
    /// The host, if the frame is meant for it.
    fn admit(&self, frame: &RaftFrame) -> Option<Arc<HostContext>> {
        let core = self.core.upgrade()?;
        let wrong = if frame.cluster_id != core.cluster_id.0 {
            "another cluster"
        } else if frame.domain != core.domain as i32 {
            "another kind of host"
        } else if frame.to_host != core.env.host_id {
            "another host"
        } else {
            return Some(core);
        };
        metrics::counter!("braid_raft_frames_misdirected_total").increment(1);
        tracing::warn!(
            from = name(frame.domain(), frame.from_host),
            to = name(frame.domain(), frame.to_host),
            "received a raft frame for {wrong}; check the addresses"
        );
        None
    }
}

impl Inbound for HostInbound {
    fn receive(&self, frame: RaftFrame) {
        let Some(core) = self.admit(&frame) else { return };
        let (host, incarnation) = (frame.from_host, frame.from_incarnation);
        handle_support(&core, &frame);
        if frame.messages.is_empty() {
            return;
        }
        let takes_entries = core.disk_space.allowance().takes_entries;
        let mut inbound_messages: Vec<Vec<InboundMessage>> = Vec::new();
        inbound_messages.resize_with(core.worker_senders.len(), || {
            Vec::with_capacity(frame.messages.len() / core.worker_senders.len())
        });
        for message in frame.messages {
            if let Some(inbound_message) = open(message) {
                let lost = match inbound_message.message.get_msg_type() {
                    // Raft snapshots have files, and arrive separately.
                    MessageType::MsgSnapshot => true,
                    // As if the message were lost: the leader sends it again.
                    MessageType::MsgAppend => !takes_entries && !inbound_message.message.get_entries().is_empty(),
                    _ => false,
                };
                if !lost {
                    inbound_messages[core.worker_of(inbound_message.region)].push(inbound_message);
                }
            }
        }
        for (post, inbound_messages) in core
            .worker_senders
            .iter()
            .zip(inbound_messages)
            .filter(|(_, inbound_messages)| !inbound_messages.is_empty())
        {
            // If the mailbox is full, messages are lost, and raft repeats them.
            _ = post.mailbox.post(WorkerMsg::Messages { host, incarnation, letters: inbound_messages });
        }
    }

    fn reserve_snapshot_space(&self, bytes: u64) -> Result<SpaceReservation, String> {
        self.core
            .upgrade()
            .map_or_else(|| Err("the host has stopped".to_owned()), |core| core.disk_space.reserve(bytes))
    }

    fn receive_snapshot(&self, frame: RaftFrame, dir: PathBuf) {
        let dir = SnapshotDir::received(dir);
        let Some(core) = self.admit(&frame) else { return };
        let (host, incarnation) = (frame.from_host, frame.from_incarnation);
        let inbound_message = frame.messages.into_iter().next().and_then(open);
        let Some(inbound_message) = inbound_message
            .filter(|inbound_message| inbound_message.message.get_msg_type() == MessageType::MsgSnapshot)
        else {
            tracing::warn!(from = name(core.domain, host), "rejected a raft snapshot without a raft message");
            return;
        };
        let data: bytes::Bytes = inbound_message.message.get_snapshot().data.clone();
        let Ok(manifest) = SnapshotManifest::decode(data) else {
            tracing::warn!(from = name(core.domain, host), "rejected a raft snapshot with an unreadable manifest");
            return;
        };
        let parcel = IncomingSnapshot { host, incarnation, inbound: inbound_message, manifest, dir };
        // If the mailbox is full, the snapshot counts as lost: its files are removed, and raft sends another one.
        _ = core.senders_of(parcel.inbound.region).mailbox.post(WorkerMsg::Snapshot(Box::new(parcel)));
    }

    fn snapshot_dir(&self) -> &Path {
        &self.snap_dir
    }

    fn snapshot_pace(&self) -> Arc<ByteRateLimiter> {
        Arc::clone(&self.snapshot_pace)
    }
}

/// Handles what a frame says about support, and responds to its request and its round in one frame.
fn handle_support(core: &HostContext, frame: &RaftFrame) {
    let (table, host, incarnation) = (&core.env.support, frame.from_host, frame.from_incarnation);
    let support = frame.support.and_then(|it| table.on_frame(host, incarnation, &it, MonotonicTime::monotonic()));
    let round_response = (frame.round != 0).then(|| table.on_round(host, incarnation, frame.round));
    if support.is_some() || round_response.is_some() {
        core.transport.send(RaftFrame { support, round_response, ..core.frame(host) });
    }
    if let Some(response) = &frame.round_response {
        table.on_round_response(host, incarnation, response);
        core.rounds.on_response(host, MonotonicTime::monotonic());
    }
}

fn open(message: RaftMessage) -> Option<InboundMessage> {
    let (from, to) = (message.from?, message.to?);
    let shape = message.epoch.map(|epoch| Region {
        id: message.region_id,
        start: message.start,
        end: message.end,
        epoch: Some(epoch),
        peers: Vec::new(),
    });
    match parse::bounded::<Message>(&message.message) {
        Ok(decoded) => {
            Some(InboundMessage { region: message.region_id, to, from, shape, gone: message.gone, message: decoded })
        }
        Err(error) => {
            tracing::warn!(region = %RegionId(message.region_id), %error, "dropped an undecodable raft message");
            None
        }
    }
}
