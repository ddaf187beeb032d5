//! Recognises damaged data while a host runs, and records it for the next start ([`crate::recovery::data_loss`]).

use std::path::Path;
use std::{fmt, fs};

use crate::error::fatal;

pub(crate) mod restart;

pub use restart::{allow_restart, may_restart, restart_process};

/// File that records damage found while the host was running. The next start then replaces the directory.
pub(crate) const DAMAGED: &str = "DAMAGED";

/// Whether a failed read or write of RocksDB means that the disk has damaged data. Exhausted resources do not, because that passes. Nor
/// does data that was read correctly but makes no sense, because it is the same on every replica.
pub fn is_corruption(why: &str) -> bool {
    ["Corruption: ", "Input/output error", "No such file"].iter().any(|sign| why.contains(sign))
}

/// Whether a read failed because the process ran out of something. The data may be intact.
pub(crate) fn is_resource_exhausted(why: &str) -> bool {
    ["Too many open files", "Cannot allocate memory"].iter().any(|sign| why.contains(sign))
}

/// Whether `why` means that the database in `kv` is damaged. A missing file of a raft snapshot next to it says nothing about the database.
pub(crate) fn is_corruption_of(kv: &Path, why: &str) -> bool {
    let snapshots = kv.with_file_name("snap");
    let is_elsewhere = why.contains("No such file") && why.contains(&*snapshots.to_string_lossy());
    is_corruption(why) && !is_elsewhere
}

/// Records that the database in `kv` is damaged, if `what` means that. The next start then replaces the directory, if there are enough
/// other replicas.
pub fn record_corruption(kv: &Path, what: &str) {
    if !is_corruption_of(kv, what) {
        return;
    }
    let path = kv.with_file_name(DAMAGED);
    let note = path.display();
    tracing::error!(%what, %note, "data is corrupt; local replicas will be rebuilt from other replicas at the next start");
    if let Err(error) = fs::write(&path, what) {
        tracing::error!(%error, %note, "failed to record the corruption");
    }
}

/// Call this before ending the process because of `what`. If that is damage to the database in `kv`, it is recorded, because the next start
/// would fail in the same way. The process then restarts itself, if it may.
pub fn restart_if_corrupt(kv: &Path, what: &str) {
    record_corruption(kv, what);
    if is_corruption_of(kv, what) {
        restart_process();
    }
}

/// What an operator can do if the process ends because of `why`, as the end of a sentence. Empty unless the database in `kv` is damaged.
pub fn corruption_advice(kv: &Path, why: &str) -> String {
    if !is_corruption_of(kv, why) {
        return String::new();
    }
    format!(
        "; if the next start cannot rebuild the data from other replicas, replace the data directory with an intact copy or, to accept \
         the loss of the damaged file, create {} and restart",
        kv.with_file_name("ACCEPT-LOSS").display()
    )
}

/// Ends the process because `what` cannot be done with the database in `kv`. Damage is recorded.
pub(crate) fn fatal_for_data(kv: &Path, what: fmt::Arguments<'_>, why: &str) -> ! {
    restart_if_corrupt(kv, why);
    fatal(format_args!("{what}: {why}{}", corruption_advice(kv, why)))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn what_ran_out_is_no_damage_and_neither_is_what_every_replica_has() {
        assert!(is_corruption("latest cannot be read: Corruption: block checksum mismatch: stored = 1, computed = 2"));
        assert!(!is_corruption("the record of k is damaged: it does not decode"));
        assert!(is_corruption("IO error: While pread offset 0 len 9: /x/000012.sst: Input/output error"));
        assert!(is_corruption("IO error: No such file or directory: While open a file for random read: /x/000012.sst"));
        let of_the_data = |why| is_corruption_of(Path::new("/x/kv"), why);
        assert!(of_the_data(
            "IO error: No such file or directory: While open a file for random read: /x/kv/000012.sst"
        ));
        assert!(!of_the_data("/x/snap/in-1/0.sst: No such file or directory (os error 2)"));
        assert!(of_the_data("/x/snap/in-1/0.sst: Input/output error (os error 5)"), "it is the same disk");
        let files = "IO error: While open a file for random read: /x/000012.sst: Too many open files";
        assert!(!is_corruption(files) && is_resource_exhausted(files));
        assert!(!is_corruption("IO error: No space left on device: While appending to file: /x/000012.log"));
    }
}
