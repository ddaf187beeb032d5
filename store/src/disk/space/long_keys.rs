//! Limits how many long keys a store takes.
//!
//! RocksDB keeps the first and the last key of every file in memory, in several copies. A file has room for only a few keys of a megabyte
//! (`engine::file_cuts`), so such keys take about as much memory as disk, and take it again at each start. Once these *border keys* have
//! their share of the memory, the store's leaders reject puts of long keys. Other puts, reads, deletes and restores continue.

use std::path::Path;
use std::sync::atomic::{AtomicBool, Ordering};

use braid_proto::error::EtcdStatus;
use braid_proto::key::KeyRange;
use braid_rows::LiveFile;
use braid_store_core::eval::EvalRequest;
use braid_store_core::pipeline::Command;
use braid_world::resource_limits;
use tonic::Code;

/// A key is long above this length, as a client sends it.
const SHORT_KEY_BYTES_MAX: usize = 4 << 10;
/// Long border keys may take one part in so many of the memory, counted once. RocksDB and listings of the files have about five copies,
/// and deleting the keys adds files of history.
const MEMORY_SHARE: u64 = 64;

/// The error for a put of a long key while a store has too many.
pub const TOO_MANY_LONG_KEYS: EtcdStatus = EtcdStatus {
    code: Code::ResourceExhausted,
    message: "braid: a store has no memory for more keys of over 4 KiB: use shorter keys, delete such keys and compact, or \
              give the stores more memory",
};

/// Whether the long border keys had their share when the files were last listed.
#[derive(Default)]
pub struct LongKeyLimit {
    is_reached: AtomicBool,
}

impl LongKeyLimit {
    /// Takes a new listing of all files.
    pub fn update(&self, files: &[LiveFile]) {
        self.update_with(files, || resource_limits::memory(Path::new("/")).unwrap_or(u64::MAX));
    }

    fn update_with(&self, files: &[LiveFile], memory: impl FnOnce() -> u64) {
        let keys = files.iter().flat_map(|file| [&file.start_key, &file.end_key]).flatten();
        let bytes: u64 = keys.filter(|key| is_long(key)).map(|key| key.len() as u64).sum();
        let is_reached = bytes > 0 && bytes >= memory() / MEMORY_SHARE;
        match (self.is_reached.swap(is_reached, Ordering::Relaxed), is_reached) {
            (false, true) => {
                tracing::warn!(bytes, "long keys have used up their memory: rejecting puts of keys over 4 KiB")
            }
            (true, false) => tracing::info!(bytes, "accepting puts of keys over 4 KiB again"),
            _ => {}
        }
    }

    /// Whether the limit is reached, and `command` may put a long key.
    pub fn rejects(&self, command: &Command) -> bool {
        let puts_long_key = |request: &EvalRequest| {
            let writes_long_key = |(keys, writes): &(KeyRange, bool)| *writes && is_long(&keys.start);
            request.has_puts() && request.accesses().iter().any(writes_long_key)
        };
        self.is_reached.load(Ordering::Relaxed)
            && match command {
                Command::Evaluate(request) => puts_long_key(request),
                Command::LastAgent(txn) => puts_long_key(&txn.request),
                Command::Lock(lock) => {
                    lock.puts && lock.ranges.iter().any(|keys| keys.exclusive && is_long(&keys.start))
                }
                _ => false,
            }
    }
}

/// `key` is an internal key, which begins with a tag of one byte.
fn is_long(key: &[u8]) -> bool {
    key.len() > 1 + SHORT_KEY_BYTES_MAX
}

#[cfg(test)]
mod tests {
    use braid_proto::etcd::etcdserverpb::{DeleteRangeRequest, PutRequest};
    use braid_proto::key::user_key;
    use braid_proto::pb::{LockRange, LockRequest};

    use super::*;

    #[test]
    fn only_puts_of_long_keys_are_rejected_and_only_while_such_keys_have_their_share() {
        let file = |key_bytes| LiveFile {
            column_family_name: String::new(),
            name: String::new(),
            size: 1,
            level: 0,
            start_key: Some(vec![0; key_bytes]),
            end_key: Some(vec![1; key_bytes]),
            num_entries: 2,
            num_deletions: 0,
        };
        let put = |bytes| {
            Command::Evaluate(EvalRequest::Put(PutRequest { key: vec![1; bytes].into(), ..Default::default() }))
        };
        let lock = |puts| {
            let ranges = vec![LockRange { start: user_key(&[1; 4_097]), end: user_key(&[2]), exclusive: true }];
            Command::Lock(LockRequest { ranges, puts, ..LockRequest::default() })
        };
        let delete = EvalRequest::DeleteRange(DeleteRangeRequest { key: vec![1; 4_097].into(), ..Default::default() });
        let (limit, commands) =
            (LongKeyLimit::default(), [put(4_097), lock(true), put(4_096), lock(false), Command::Evaluate(delete)]);
        let rejected = |files: &[LiveFile]| {
            limit.update_with(files, || MEMORY_SHARE * 20_000);
            commands.each_ref().map(|command| limit.rejects(command))
        };
        assert_eq!(rejected(&[file(5_000), file(5_000)]), [true, true, false, false, false]);
        assert_eq!(rejected(&[file(5_000), file(4_000), file(4_000)]), [false; 5]);
    }
}
