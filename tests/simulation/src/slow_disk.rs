//! A store with a slow disk. Its raft worker takes no mail while it writes the log, so everything that arrives meanwhile is handled in one
//! round: for example a raft snapshot together with the entries that follow it.
//!
//! Writes take no time in a simulation, so the mail is held back in front of the host instead. The store's own proposals are not delayed.

use std::collections::BTreeSet;
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use braid_host::{ByteRateLimiter, Inbound, SpaceReservation};
use braid_proto::pb::{RaftFrame, RaftMessage};
use braid_world::world;
use bytes::Bytes;
use prost::Message;
use tokio::sync::mpsc::{UnboundedReceiver, UnboundedSender, unbounded_channel};
use tokio::time::sleep;

/// Wraps `host`, whose rounds then take between half of `write` and all of it.
pub fn wrap(host: Arc<dyn Inbound>, write: Duration) -> Arc<dyn Inbound> {
    let (waiting, mail) = unbounded_channel();
    tokio::spawn(deliver(mail, Arc::clone(&host), write));
    Arc::new(SlowDisk { host, waiting })
}

struct SlowDisk {
    host: Arc<dyn Inbound>,
    /// Holds what arrives during one round.
    waiting: UnboundedSender<SlowDiskInput>,
}

enum SlowDiskInput {
    Messages(RaftFrame),
    Snapshot(RaftFrame, PathBuf),
}

/// The only field of raft's message that is needed here.
#[derive(Message)]
struct Append {
    #[prost(bytes = "bytes", repeated, tag = "7")]
    entries: Vec<Bytes>,
}

impl Inbound for SlowDisk {
    fn receive(&self, mut frame: RaftFrame) {
        let messages = std::mem::take(&mut frame.messages);
        if !messages.is_empty() {
            // Sending fails only while the process is ending.
            _ = self.waiting.send(SlowDiskInput::Messages(RaftFrame {
                messages,
                support: None,
                round: 0,
                round_response: None,
                ..frame.clone()
            }));
        }
        // The transport answers requests for support and confirmation itself, without the worker.
        self.host.receive(frame);
    }

    fn reserve_snapshot_space(&self, bytes: u64) -> Result<SpaceReservation, String> {
        self.host.reserve_snapshot_space(bytes)
    }

    fn receive_snapshot(&self, frame: RaftFrame, dir: PathBuf) {
        _ = self.waiting.send(SlowDiskInput::Snapshot(frame, dir));
    }

    fn snapshot_dir(&self) -> &Path {
        self.host.snapshot_dir()
    }

    fn snapshot_pace(&self) -> Arc<ByteRateLimiter> {
        self.host.snapshot_pace()
    }
}

async fn deliver(mut mail: UnboundedReceiver<SlowDiskInput>, host: Arc<dyn Inbound>, write: Duration) {
    let mut round = Vec::new();
    while mail.recv_many(&mut round, usize::MAX).await > 0 {
        let mut snapshots = BTreeSet::new();
        for mail in round.drain(..) {
            match mail {
                SlowDiskInput::Snapshot(frame, dir) => {
                    snapshots.extend(frame.messages.iter().map(|message| message.region_id));
                    host.receive_snapshot(frame, dir);
                }
                SlowDiskInput::Messages(frame) => {
                    if frame
                        .messages
                        .iter()
                        .any(|message| snapshots.contains(&message.region_id) && has_entries(message))
                    {
                        tracing::debug!("entries have waited behind a raft snapshot");
                    }
                    host.receive(frame);
                }
            }
        }
        sleep(write.mul_f64(0.5 + (world::random_u64() % 500) as f64 / 1_000.0)).await;
    }
}

fn has_entries(message: &RaftMessage) -> bool {
    Append::decode(&message.message[..]).is_ok_and(|append| !append.entries.is_empty())
}
