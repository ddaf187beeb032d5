//! A network between hosts in one process. Frames arrive at once, on the sender's thread; each snapshot has its own thread or task.

use std::collections::HashMap;
use std::sync::Arc;
use std::sync::atomic::{AtomicU64, AtomicUsize, Ordering};

use braid_proto::pb::{RaftFrame, RaftMessage};
use braid_world::world;
use parking_lot::{Mutex, RwLock};
use protobuf::Message as _;
use raft::eraftpb::{Message, MessageType};

use crate::{Inbound, SnapshotStream, Transport};

/// Called for each raft message that was delivered.
pub type Watch = Box<dyn Fn(u64, u64, &Message) + Send + Sync>;

/// Decides about each raft message. If it returns false, the message is dropped.
pub type Filter = Box<dyn Fn(u64, u64, &Message) -> bool + Send + Sync>;

#[derive(Default)]
pub struct Net {
    hosts: RwLock<HashMap<u64, Arc<dyn Inbound>>>,
    /// Cut connections (from, to).
    cut: Mutex<Vec<(u64, u64)>>,
    filter: RwLock<Option<Filter>>,
    watch: RwLock<Option<Watch>>,
    /// Messages of this type are held back here.
    late: Mutex<Option<(MessageType, Vec<RaftFrame>)>>,
    /// If a test locks it, all senders block.
    pub gate: RwLock<()>,
    pub snapshots_sent: AtomicUsize,
    /// How many snapshots fail before one is delivered.
    pub snapshots_to_fail: AtomicUsize,
    /// The snapshots of this host are never read; they are in `held`, with their callbacks.
    pub holds_snapshots_of: AtomicU64,
    pub held: Mutex<Vec<(SnapshotStream, Box<dyn Send>)>>,
}

impl Net {
    pub fn attach(&self, host: u64, inbound: Arc<dyn Inbound>) {
        self.hosts.write().insert(host, inbound);
    }

    pub fn detach(&self, host: u64) {
        self.hosts.write().remove(&host);
    }

    /// Cuts a host off from all others, in both directions.
    pub fn isolate(&self, host: u64) {
        let mut cut = self.cut.lock();
        for other in (1..10).filter(|other| *other != host) {
            cut.extend([(host, other), (other, host)]);
        }
    }

    /// `host` receives nothing.
    pub fn cut_to(&self, host: u64) {
        self.cut.lock().extend((1..10).map(|other| (other, host)));
    }

    /// Nothing from `host` is received.
    pub fn cut_from(&self, host: u64) {
        self.cut.lock().extend((1..10).map(|other| (host, other)));
    }

    /// Connects all hosts again. The filter stays.
    pub fn reconnect(&self) {
        self.cut.lock().clear();
    }

    pub fn heal(&self) {
        self.reconnect();
        *self.filter.write() = None;
    }

    /// Filters every raft message.
    pub fn filter(&self, filter: Filter) {
        *self.filter.write() = Some(filter);
    }

    /// Holds back messages of one type until [`Self::deliver_late`].
    pub fn delay(&self, kind: MessageType) {
        *self.late.lock() = Some((kind, Vec::new()));
    }

    /// How many frames are held back.
    pub fn late(&self) -> usize {
        self.late.lock().as_ref().map_or(0, |(_, frames)| frames.len())
    }

    /// Delivers everything that was held back, even over cut connections.
    pub fn deliver_late(&self) {
        let frames = self.late.lock().take().map(|(_, frames)| frames).unwrap_or_default();
        for frame in frames {
            let inbound = self.hosts.read().get(&frame.to_host).cloned();
            inbound.into_iter().for_each(|inbound| inbound.receive(frame.clone()));
        }
    }

    fn keep_late(&self, frame: &mut RaftFrame) {
        let mut late = self.late.lock();
        let Some((kind, frames)) = &mut *late else { return };
        let kept = |message: &mut RaftMessage| is(&Message::parse_from_bytes(&message.message).unwrap(), *kind);
        let kept: Vec<RaftMessage> = frame.messages.extract_if(.., kept).collect();
        if !kept.is_empty() {
            frames.push(RaftFrame { messages: kept, ..frame.clone() });
        }
    }

    /// Calls `watch` for every raft message, once its receiver has it.
    pub fn after(&self, watch: Watch) {
        *self.watch.write() = Some(watch);
    }

    fn passes(&self, from: u64, to: u64, message: &RaftMessage) -> bool {
        let filter = self.filter.read();
        let Some(filter) = &*filter else { return true };
        filter(from, to, &Message::parse_from_bytes(&message.message).unwrap())
    }

    fn inbound_of(&self, from: u64, to: u64) -> Option<Arc<dyn Inbound>> {
        if self.cut.lock().contains(&(from, to)) {
            return None;
        }
        self.hosts.read().get(&to).cloned()
    }
}

/// The network as one host uses it.
pub struct Port(pub Arc<Net>);

impl Transport for Port {
    fn send(&self, mut frame: RaftFrame) -> bool {
        drop(self.0.gate.read());
        let Some(inbound) = self.0.inbound_of(frame.from_host, frame.to_host) else { return false };
        let (from, to) = (frame.from_host, frame.to_host);
        self.0.keep_late(&mut frame);
        frame.messages.retain(|message| self.0.passes(from, to, message));
        let messages = frame.messages.clone();
        inbound.receive(frame);
        if let Some(watch) = &*self.0.watch.read() {
            messages.iter().for_each(|m| watch(from, to, &Message::parse_from_bytes(&m.message).unwrap()));
        }
        true
    }

    fn send_snapshot(
        &self,
        frame: RaftFrame,
        mut data: SnapshotStream,
        done: Box<dyn FnOnce(Result<(), String>) + Send>,
    ) {
        if self.0.holds_snapshots_of.load(Ordering::Acquire) == frame.from_host {
            return self.0.held.lock().push((data, Box::new(done)));
        }
        let fail = self.0.snapshots_to_fail.fetch_update(Ordering::AcqRel, Ordering::Acquire, |n| n.checked_sub(1));
        let inbound = self.0.inbound_of(frame.from_host, frame.to_host).filter(|_| fail.is_err());
        let net = Arc::clone(&self.0);
        let deliver = move || {
            let Some(inbound) = inbound else { return done(Err("not reachable".to_owned())) };
            done(data.save(frame, inbound.snapshot_dir()).map(|(frame, dir)| {
                net.snapshots_sent.fetch_add(1, Ordering::AcqRel);
                inbound.receive_snapshot(frame, dir.keep());
            }));
        };
        match world::is_simulated() {
            true => drop(world::off_thread(deliver)),
            false => drop(std::thread::spawn(deliver)),
        }
    }
}

/// Whether a message has this type.
pub fn is(message: &Message, kind: MessageType) -> bool {
    message.get_msg_type() == kind
}

/// Whether this is not a raft message, but tells a peer that it was removed.
pub fn dismisses(message: &Message) -> bool {
    is(message, MessageType::MsgHup) && message.from == 0
}
