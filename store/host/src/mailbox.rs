//! What a raft worker receives: mail from outside, through a bounded mailbox that rejects mail when it is full, and notes from the host's
//! own threads, through a queue that never loses one (each thread has a limited number of them in transit per region).

use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicUsize, Ordering};
use std::time::Duration;

use braid_proto::pb::{LeaderCause, Peer, Region, RegionEpoch, SnapshotManifest};
use braid_world::world;
use bytes::Bytes;
use crossbeam_channel::{Receiver, Sender, TrySendError, bounded};
use raft::eraftpb::Message;

use crate::admin::conf_change::{AdminCallback, ChangeRejected, PeerChange};
use crate::admin::split::SplitSpec;
use crate::liveness::rounds::ConfirmCallback;
use crate::liveness::store_liveness::MonotonicTime;
use crate::log::peer_storage::ReadySnapshot;
use crate::meta::{ApplyState, Change, Force};
use crate::peer_handle::{PeerHandle, TransferCallback};
use crate::tasks::InstallSnapshotTask;
use crate::wakeup::Wakeup;
use crate::{ProposalCallback, ProposalOutcome, RegionMachine};

/// How long a worker waits for the end of a burst of proposals.
const BURST_WAIT_MAX: Duration = Duration::from_millis(2);

/// The bounded mailbox of one worker.
///
/// When its reader has ended, a channel keeps its content for as long as there are writers, and with it callbacks that somebody is waiting
/// for. So both sides empty a closed mailbox: the reader after closing it, and a writer if it finds the mailbox closed after writing.
/// Whichever comes last finds the mail.
pub(crate) struct WorkerMailbox {
    sender: Sender<WorkerMsgGuard>,
    receiver: Receiver<WorkerMsgGuard>,
    closed: AtomicBool,
    /// Bursts of proposals in progress, see [`crate::ProposalBurst`].
    bursts: AtomicUsize,
    wakeup: Arc<Wakeup>,
}

impl WorkerMailbox {
    pub fn new(capacity: usize, wakeup: Arc<Wakeup>) -> Self {
        let (sender, receiver) = bounded(capacity);
        Self { sender, receiver, closed: AtomicBool::new(false), bursts: AtomicUsize::new(0), wakeup }
    }

    /// Posts mail, or returns it because the mailbox is full or closed.
    pub fn post(&self, mail: WorkerMsg) -> Result<(), WorkerMsg> {
        if self.closed.load(Ordering::SeqCst) {
            return Err(mail);
        }
        let is_proposal = matches!(mail, WorkerMsg::Propose { .. });
        match self.sender.try_send(WorkerMsgGuard(Some(mail))) {
            Ok(()) => {
                if self.closed.load(Ordering::SeqCst) {
                    self.receiver.try_iter().for_each(drop);
                }
                if !is_proposal || self.bursts.load(Ordering::SeqCst) == 0 {
                    self.wakeup.notify();
                }
                Ok(())
            }
            Err(TrySendError::Full(mail) | TrySendError::Disconnected(mail)) => {
                metrics::counter!("braid_raft_mailbox_full_total").increment(1);
                Err(mail.open())
            }
        }
    }

    /// Proposals do not wake the worker until [`Self::end_burst`].
    pub fn begin_burst(&self) {
        self.bursts.fetch_add(1, Ordering::SeqCst);
    }

    /// Wakes the worker even if another burst continues, because bursts may overlap for ever.
    pub fn end_burst(&self) {
        self.bursts.fetch_sub(1, Ordering::SeqCst);
        if !self.sender.is_empty() {
            self.wakeup.notify();
        }
    }

    /// Lets the worker wait a moment for the rest of a burst. It has to look at all of its queues afterwards.
    pub fn await_burst(&self) {
        let mut until = None;
        while self.bursts.load(Ordering::SeqCst) > 0 && !self.sender.is_empty() && !world::is_simulated() {
            let now = MonotonicTime::monotonic();
            match until.get_or_insert(now.plus(BURST_WAIT_MAX)).since(now) {
                Duration::ZERO => return,
                left => self.wakeup.wait(Some(left)),
            }
        }
    }

    /// Notified when there is mail.
    pub fn wakeup(&self) -> &Arc<Wakeup> {
        &self.wakeup
    }

    pub fn receiver(&self) -> &Receiver<WorkerMsgGuard> {
        &self.receiver
    }

    /// Accepts no more mail, and rejects what is in the mailbox.
    pub fn close(&self) {
        self.closed.store(true, Ordering::SeqCst);
        self.receiver.try_iter().for_each(drop);
    }
}

/// A piece of mail in transit. If it is dropped unread, it is rejected, so that every request gets a response.
pub(crate) struct WorkerMsgGuard(Option<WorkerMsg>);

impl WorkerMsgGuard {
    pub fn open(mut self) -> WorkerMsg {
        self.0.take().expect("an envelope is opened once")
    }
}

impl Drop for WorkerMsgGuard {
    fn drop(&mut self) {
        if let Some(mail) = self.0.take() {
            mail.reject();
        }
    }
}

/// Mail from outside.
pub(crate) enum WorkerMsg {
    /// Raft messages of one frame.
    Messages { host: u64, incarnation: u64, letters: Vec<InboundMessage> },
    /// A raft snapshot has arrived completely.
    Snapshot(Box<IncomingSnapshot>),
    /// A data entry.
    Propose { region: u64, term: u64, data: Bytes, done: ProposalCallback },
    /// Anything else for one peer.
    Command { region: u64, command: PeerCommand },
}

/// A decoded raft message, with what the receiver needs to check it.
pub(crate) struct InboundMessage {
    pub region: u64,
    pub to: Peer,
    pub from: Peer,
    /// Epoch of the sender's region. Messages that may create a peer also contain its range.
    pub shape: Option<Region>,
    /// Not a raft message: the region has no peer `to` any more.
    pub gone: bool,
    pub message: Message,
}

impl InboundMessage {
    /// Configuration of the sender; 0: unknown.
    pub fn conf_ver(&self) -> u64 {
        self.shape.as_ref().map_or(0, |shape| shape.region_epoch().conf_ver)
    }
}

pub(crate) struct IncomingSnapshot {
    pub host: u64,
    pub incarnation: u64,
    pub inbound: InboundMessage,
    pub manifest: SnapshotManifest,
    pub dir: SnapshotDir,
}

/// The directory of a received snapshot. Dropping this removes the directory, unless the decision to install the snapshot was made.
#[derive(Default)]
pub(crate) struct SnapshotDir {
    path: PathBuf,
    remove_on_drop: bool,
}

impl SnapshotDir {
    /// A directory that no region depends on yet.
    pub fn received(path: PathBuf) -> Self {
        Self { path, remove_on_drop: true }
    }

    pub fn path(&self) -> &Path {
        &self.path
    }

    /// From now on the region depends on the files. They are removed after the installation, if necessary at the next start.
    pub fn keep(&mut self) {
        self.remove_on_drop = false;
    }
}

impl Drop for SnapshotDir {
    fn drop(&mut self) {
        if self.remove_on_drop
            && let Err(error) = std::fs::remove_dir_all(&self.path)
        {
            tracing::warn!(dir = %self.path.display(), %error, "cannot remove a rejected snapshot");
        }
    }
}

pub(crate) enum PeerCommand {
    Split { term: u64, spec: SplitSpec, done: ProposalCallback },
    // Without a cause, it ends as soon as the target is ready.
    Transfer { term: u64, to: u64, cause: Option<LeaderCause>, done: TransferCallback },
    Confirm { term: u64, done: ConfirmCallback },
    Change { term: u64, epoch: RegionEpoch, change: PeerChange, done: AdminCallback },
    MergeStep { term: u64, reshape: Box<MergeCommand>, done: AdminCallback },
    UnsafeRecover { force: Box<Force>, done: AdminCallback },
    Campaign,
}

/// A step of a merge, see [`crate::admin::merge`].
#[derive(Debug)]
pub(crate) enum MergeCommand {
    /// Freeze the region for this target.
    Freeze(Region),
    /// Thaw the region. The host adds the proof that this is allowed when it checks the step.
    Thaw(Option<Region>),
    /// Absorb this frozen source.
    Merge(Region),
    /// Increase the version of the region, which is at this epoch.
    Bump(RegionEpoch),
}

impl PeerCommand {
    /// Responds to a command that will not be executed.
    pub fn reject(self, why: &str) {
        match self {
            PeerCommand::Split { done, .. } => done(ProposalOutcome::Dropped),
            PeerCommand::Transfer { done, .. } => done(Err(why.to_owned())),
            PeerCommand::Confirm { done, .. } => done(false),
            PeerCommand::Change { done, .. }
            | PeerCommand::MergeStep { done, .. }
            | PeerCommand::UnsafeRecover { done, .. } => done(Err(ChangeRejected::NotNow(why.to_owned()))),
            PeerCommand::Campaign => {}
        }
    }
}

impl WorkerMsg {
    /// Responds to mail that will not be read.
    pub fn reject(self) {
        match self {
            WorkerMsg::Messages { .. } | WorkerMsg::Snapshot(_) => {}
            WorkerMsg::Propose { done, .. } => done(ProposalOutcome::Dropped),
            WorkerMsg::Command { command, .. } => command.reject("the raft worker is overloaded or stopped"),
        }
    }
}

/// A new peer for the worker: its state is durable, its machine is open, and its handle is in the table.
pub(crate) struct NewPeer {
    pub handle: PeerHandle,
    pub machine: Arc<dyn RegionMachine>,
    pub apply: ApplyState,
    pub origin: PeerOrigin,
}

/// How a peer was created. This decides whether it campaigns at once.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub(crate) enum PeerOrigin {
    /// It existed before this start of the process.
    Restarted,
    /// Created with its region.
    Created,
    /// Child of a split on the parent's leader: campaigns at once.
    SplitLeader,
    /// Child of a split elsewhere: waits for its election timeout.
    SplitFollower,
}

/// What applied entries changed, other than data.
#[derive(Default)]
pub(crate) struct ApplyEffects {
    /// Index and term up to which the log is truncated.
    pub truncated: Option<(u64, u64)>,
    /// A split or a freeze was applied, or rejected.
    pub reshaped: bool,
    /// Changes of peers that were accepted, in order.
    pub changes: Vec<Change>,
}

/// Notes from the host's own threads.
pub(crate) enum TaskResult {
    Create(Box<NewPeer>),
    /// The apply thread applied up to `index`.
    Applied {
        region: u64,
        peer: u64,
        index: u64,
        bytes: usize,
        effect: ApplyEffects,
    },
    /// The intent to install a snapshot is durable.
    IntentWritten(Box<InstallSnapshotTask>),
    /// The data of an installed snapshot is complete.
    Installed {
        region: u64,
        peer: u64,
        machine: Arc<dyn RegionMachine>,
        apply: ApplyState,
    },
    /// A snapshot for a follower is ready, or could not be made.
    Generated {
        region: u64,
        peer: u64,
        to: u64,
        result: Result<Box<ReadySnapshot>, String>,
    },
    /// A snapshot was sent, or not.
    Sent {
        region: u64,
        peer: u64,
        to: u64,
        result: Result<(), String>,
    },
    /// The transport did not accept a frame with messages for this peer.
    Unreachable {
        region: u64,
        peer: u64,
        to: u64,
    },
    /// The peer is to be destroyed if its region's configuration is no newer than `conf_ver`.
    Destroy {
        region: u64,
        peer: u64,
        conf_ver: u64,
    },
    /// The tombstone of a peer is written, or the peer stays after all. `data`: the region whose data it still has.
    Tombstoned {
        region: u64,
        peer: u64,
        buried: bool,
        data: Option<Box<Region>>,
    },
    /// The data of a destroyed peer is deleted.
    Cleared {
        region: u64,
    },
    /// The peer gives up its leadership in this term: on request, or because it had to reject a proposal.
    StepDown {
        region: u64,
        term: u64,
    },
    /// Data up to here is durable in the database, so the log can be deleted.
    Compact {
        region: u64,
        peer: u64,
        index: u64,
    },
    /// Old entries of this region pin log files.
    ForceCompact {
        region: u64,
        /// An old entry of this or another region is unreadable.
        is_log_damaged: bool,
    },
    Stop,
}

#[cfg(test)]
mod tests {
    use std::sync::mpsc;

    use super::*;

    fn question(tell: &mpsc::Sender<ProposalOutcome>) -> WorkerMsg {
        let tell = tell.clone();
        let done: ProposalCallback = Box::new(move |outcome| tell.send(outcome).unwrap());
        WorkerMsg::Propose { region: 1, term: 1, data: Bytes::new(), done }
    }

    #[test]
    fn received_files_go_until_somebody_cannot_do_without_them() {
        let parent = tempfile::tempdir().expect("a folder");
        let received = |name| {
            let path = parent.path().join(name);
            std::fs::create_dir(&path).expect("room");
            SnapshotDir::received(path)
        };
        drop(received("refused"));
        let mut decided = received("decided");
        decided.keep();
        drop(decided);
        let left: Vec<_> = std::fs::read_dir(parent.path()).expect("there").map(|it| it.unwrap().file_name()).collect();
        assert_eq!(left, ["decided"]);
    }

    #[test]
    fn a_closed_box_refuses_what_lies_in_it_and_what_comes() {
        let (sender, receiver) = mpsc::channel();
        let mail = WorkerMailbox::new(2, Arc::default());
        assert!(mail.post(question(&sender)).is_ok() && mail.post(question(&sender)).is_ok());
        assert!(mail.post(question(&sender)).is_err(), "full");
        mail.close();
        assert_eq!(receiver.try_iter().collect::<Vec<_>>(), [ProposalOutcome::Dropped; 2]);
        assert!(mail.post(question(&sender)).is_err(), "closed");
    }

    #[test]
    fn whoever_writes_while_the_box_closes_gets_an_answer() {
        for _ in 0..2000 {
            let (sender, receiver) = mpsc::channel();
            let mail = Arc::new(WorkerMailbox::new(4, Arc::default()));
            let writer = std::thread::spawn({
                let mail = Arc::clone(&mail);
                move || mail.post(question(&sender)).is_ok()
            });
            mail.close();
            let posted = writer.join().unwrap();
            // The mailbox itself still exists, as it does while there are handles.
            assert_eq!(receiver.try_iter().count(), usize::from(posted));
        }
    }
}
