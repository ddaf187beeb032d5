//! The gate in front of a member's host: decides which messages of the group reach it.
//!
//! Only messages for the peer in this directory pass. The host creates a peer when it receives a message for it, and a peer that is created
//! like that has no past: it would vote again. So the host must not create a peer that belongs to another directory of this member, neither
//! while this directory is new, nor when it is an old one that comes back.

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, Ordering};

use braid_host::{ByteRateLimiter, Inbound};
use braid_proto::pb::{RaftFrame, RaftMessage};

/// No message passes.
const CLOSED: u64 = 0;
/// 1 if this process's member takes part in the group, 0 while it is waiting to.
const TAKES_PART: &str = "braid_placement_takes_part";

/// Keeps messages for other peers away from the host. Closed at first.
pub struct InboundFilter {
    inner: Arc<dyn Inbound>,
    /// The peer whose messages pass, or [`CLOSED`].
    admits: AtomicU64,
}

impl InboundFilter {
    /// A closed gate in front of `inner`.
    pub fn new(inner: Arc<dyn Inbound>) -> Self {
        metrics::gauge!(TAKES_PART).set(0.0);
        Self { inner, admits: AtomicU64::new(CLOSED) }
    }

    /// The member takes part as this peer, whose messages pass.
    pub fn open(&self, peer: u64) {
        self.admits.store(peer, Ordering::Release);
        metrics::gauge!(TAKES_PART).set(1.0);
    }

    /// The member does not take part yet, or no longer. Messages for this peer pass, so that it can catch up; 0: none pass.
    pub fn admit_only(&self, peer: u64) {
        self.admits.store(peer, Ordering::Release);
        metrics::gauge!(TAKES_PART).set(0.0);
    }

    /// Removes the messages that may not pass. Returns whether the frame may pass.
    fn passes(&self, frame: &mut RaftFrame) -> bool {
        let admits = self.admits.load(Ordering::Acquire);
        let for_it = |message: &RaftMessage| message.to.is_some_and(|to| to.id == admits);
        frame.messages.retain(for_it);
        admits != CLOSED
    }
}

impl Inbound for InboundFilter {
    fn receive(&self, mut frame: RaftFrame) {
        if self.passes(&mut frame) {
            self.inner.receive(frame);
        }
    }

    fn receive_snapshot(&self, mut frame: RaftFrame, dir: PathBuf) {
        if self.passes(&mut frame) && !frame.messages.is_empty() {
            return self.inner.receive_snapshot(frame, dir);
        }
        if let Err(error) = std::fs::remove_dir_all(&dir) {
            tracing::warn!(dir = %dir.display(), %error, "failed to delete the files of a rejected raft snapshot; the next start removes them");
        }
    }

    fn snapshot_dir(&self) -> &Path {
        self.inner.snapshot_dir()
    }

    fn snapshot_pace(&self) -> Arc<ByteRateLimiter> {
        self.inner.snapshot_pace()
    }
}

#[cfg(test)]
mod tests {
    use braid_proto::pb::Peer;
    use parking_lot::Mutex;

    use super::*;

    const NOTHING: [usize; 0] = [];

    #[derive(Default)]
    struct Host(Mutex<Vec<usize>>);

    impl Inbound for Host {
        fn receive(&self, frame: RaftFrame) {
            self.0.lock().push(frame.messages.len());
        }

        fn receive_snapshot(&self, frame: RaftFrame, _: PathBuf) {
            self.0.lock().push(100 + frame.messages.len());
        }

        fn snapshot_dir(&self) -> &Path {
            Path::new("")
        }

        fn snapshot_pace(&self) -> Arc<ByteRateLimiter> {
            Arc::new(ByteRateLimiter::new(0))
        }
    }

    #[test]
    fn only_messages_for_the_own_peer_pass() {
        let host = Arc::new(Host::default());
        let gate = InboundFilter::new(Arc::clone(&host) as Arc<dyn Inbound>);
        let to = |ids: &[u64]| {
            let message = |id: &u64| RaftMessage { to: Some(Peer::voter(*id, 1)), ..Default::default() };
            RaftFrame { messages: ids.iter().map(message).collect(), ..Default::default() }
        };
        let snapshot = || tempfile::tempdir().expect("a folder").keep();
        let seen = |what: &dyn Fn()| {
            what();
            std::mem::take(&mut *host.0.lock())
        };
        assert_eq!(seen(&|| gate.receive(to(&[3]))), NOTHING);
        let dir = snapshot();
        assert_eq!(seen(&|| gate.receive_snapshot(to(&[3]), dir.clone())), NOTHING);
        assert!(!dir.exists(), "the files of a refused snapshot are deleted");
        gate.admit_only(104);
        // A frame of support between hosts has no messages, and passes.
        assert_eq!(seen(&|| gate.receive(to(&[]))), [0]);
        assert_eq!(seen(&|| gate.receive(to(&[3, 104, 4]))), [1]);
        assert_eq!(seen(&|| gate.receive_snapshot(to(&[3]), snapshot())), NOTHING);
        assert_eq!(seen(&|| gate.receive_snapshot(to(&[104]), snapshot())), [101]);
        gate.open(104);
        assert_eq!(seen(&|| gate.receive(to(&[3, 104, 107]))), [1], "messages for other peers are still refused");
    }
}
