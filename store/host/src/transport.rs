//! Frames and raft snapshots between hosts: over gRPC, or directly within one process.
//!
//! ```text
//!  raft worker ── send ──► LocalRegistry: the target is in this process ────────────────────────────────► Inbound::receive
//!                    └──► RaftConnection (one per domain, sender, target): bounded queue ── Stream RPC ──► RaftService ──┘
//!  raft worker ── send_snapshot ──► rate limit ── Snapshot RPC ──► files checked and synced ──► Inbound
//! ```
//!
//! 1. A raft connection has one `Stream` call that stays open. The request body reads directly from the queue, so messages that have
//!    accumulated while the connection was busy are sent as one frame, in order. Frames above [`FRAME_BYTES`] are divided between messages.
//! 2. Senders never wait. If the queue is full, or the host is unknown or could not be reached just now, the frame is dropped, and the
//!    sender is told. Raft repeats what is lost. Connections are made again by themselves, after pauses that grow to half a second.
//! 3. A receiver accepts a frame only if cluster, domain and host are its own, because addresses are reused.
//! 4. Snapshots have their own connections, so that they never delay heartbeats.
//! 5. For each host that frames are sent to, it is recorded whether it is reached and heard (`reachability`). So both sides notice if the
//!    connection between two hosts is broken.
//! 6. A connection without frames for a minute is closed, because its hosts no longer share a region. The next frame opens another.
//!
//! Deliberately absent: retries of frames, knowledge of raft beyond "the data of a snapshot message is a manifest".

mod address_book;
mod client;
mod connection;
mod local;
mod reachability;
mod receive_snapshot;
mod send_snapshot;
mod service;
mod snapshot_files;
#[cfg(test)]
mod tests;

use braid_proto::pb::Domain;

pub use address_book::AddressBook;
pub use client::GrpcTransport;
pub use local::LocalRegistry;
pub use reachability::HostContact;
pub use service::RaftService;

/// Largest gRPC message sent or accepted. An entry is at most a few MiB; one message of many entries stays far below this limit.
pub const MESSAGE_BYTES_MAX: usize = 64 << 20;
/// Larger frames are divided between messages.
pub const FRAME_BYTES: usize = 4 << 20;
/// Most snapshots that a process receives at a time.
pub const SNAPSHOTS_AT_ONCE: usize = 4;

const _: () = assert!(FRAME_BYTES * 4 <= MESSAGE_BYTES_MAX);

/// The name of a host in log and error messages.
pub(crate) fn name(domain: Domain, host: u64) -> String {
    match domain {
        Domain::Placement => format!("placement member {host:x}"),
        Domain::Store => format!("store s{host}"),
    }
}
