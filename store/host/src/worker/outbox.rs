//! Outgoing messages: one frame for each host and pass, split if it is large. Raft snapshots are sent separately.

use std::collections::BTreeMap;

use braid_proto::pb::{RaftFrame, RaftMessage};

use super::{PeerEffects, RaftWorker, TaskResult};
use crate::metrics;
use crate::peer::OutgoingSnapshot;
use crate::wakeup::WakingSender;

/// Bytes of raft messages in one frame. Only a single larger message may exceed it.
const FRAME_BYTES_MAX: usize = 1 << 20;

impl RaftWorker {
    /// Sends what the pass has collected so far.
    pub(super) fn send(&mut self, effects: &mut PeerEffects) {
        if !effects.messages.is_empty() {
            metrics::sent(effects.messages.len());
        }
        let mut frames: BTreeMap<u64, Vec<RaftMessage>> = BTreeMap::new();
        let count = effects.messages.len();
        for (host, message) in effects.messages.drain(..) {
            // With few hosts, the first ones get most of the messages.
            let room = count / (frames.len() + 1);
            frames.entry(host).or_insert_with(|| Vec::with_capacity(room)).push(message);
        }
        for (host, messages) in frames {
            let mut part = Vec::with_capacity(messages.len());
            let mut bytes = 0;
            for message in messages {
                let size = message.message.len() + message.start.len() + message.end.len() + 64;
                if bytes + size > FRAME_BYTES_MAX && !part.is_empty() {
                    self.send_frame(host, std::mem::take(&mut part));
                    bytes = 0;
                }
                bytes += size;
                part.push(message);
            }
            self.send_frame(host, part);
        }
        for snapshot in effects.snapshots.drain(..) {
            self.send_snapshot(snapshot);
        }
    }

    fn send_frame(&self, host: u64, messages: Vec<RaftMessage>) {
        let mut lost: Vec<(u64, u64, u64)> = Vec::with_capacity(messages.len());
        for message in &messages {
            let (Some(from), Some(to)) = (message.from, message.to) else { continue };
            lost.push((message.region_id, from.id, to.id));
        }
        let frame = RaftFrame { messages, ..self.core.frame(host) };
        if self.core.transport.send(frame) {
            return;
        }
        ::metrics::counter!("braid_raft_frames_refused_total").increment(1);
        lost.dedup();
        for (region, peer, to) in lost {
            self.core.notify_worker(region, TaskResult::Unreachable { region, peer, to });
        }
    }

    fn send_snapshot(&self, snapshot: OutgoingSnapshot) {
        let OutgoingSnapshot { region, peer, to, host, message, stream } = snapshot;
        let frame = RaftFrame { messages: vec![message], ..self.core.frame(host) };
        let forgotten = Err("dropped by the transport".to_owned());
        let sent = SnapshotReport {
            task_results: self.core.senders_of(region).task_results.clone(),
            region,
            peer,
            to,
            result: forgotten,
        };
        let done = move |result: Result<(), String>| {
            let mut sent = sent;
            if result.is_ok() {
                ::metrics::counter!("braid_raft_snapshots_sent_total").increment(1);
            }
            sent.result = result;
            drop(sent);
        };
        self.core.transport.send_snapshot(frame, stream, Box::new(done));
    }
}

/// Reports to raft how sending a snapshot ended, even if the transport forgets the snapshot. Without a report, the follower would stay
/// paused for ever.
struct SnapshotReport {
    task_results: WakingSender<TaskResult>,
    region: u64,
    peer: u64,
    to: u64,
    result: Result<(), String>,
}

impl Drop for SnapshotReport {
    fn drop(&mut self) {
        // If the worker has ended, no report is needed.
        let result = std::mem::replace(&mut self.result, Ok(()));
        self.task_results.send(TaskResult::Sent { region: self.region, peer: self.peer, to: self.to, result });
    }
}
