//! Why a host does not open: one line for the person who starts the process.

use std::io;
use std::path::{Path, PathBuf};

use thiserror::Error;

/// Why a host's directory cannot be used. Nothing was changed in it.
#[derive(Debug, Error)]
pub enum OpenError {
    /// The directory was made by another cluster, or by another store or member of it.
    #[error(
        "{dir} belongs to {found}, not to {wanted}: point the process at its own data directory, or at an empty one"
    )]
    Foreign {
        dir: PathBuf,
        found: String,
        /// The host that wants to use it.
        wanted: String,
    },
    /// A running process has it open.
    #[error("{dir} is in use by another running process: stop that one first, or choose another data directory")]
    Locked { dir: PathBuf },
    /// The data in it is inconsistent or cannot be read.
    #[error(
        "{dir} is damaged ({what}): do not delete individual files; replace the directory with an intact copy \
         or, if other servers have its data, start with an empty data directory; otherwise restore a backup into a new cluster"
    )]
    Damaged { dir: PathBuf, what: String },
    /// Acknowledged data is missing or cannot be read, and other replicas do not make up for it.
    #[error(
        "{dir} is damaged ({what}), and {why}. It was not modified: replace it with an intact copy; or, to \
         accept the data loss, create the file {dir}/ACCEPT-LOSS and restart"
    )]
    Lost {
        dir: PathBuf,
        what: String,
        /// Why the host does not start over with a new directory by itself.
        why: String,
    },
    /// A placement member's database lacks rows of any age, which `ACCEPT-LOSS` does not cover.
    #[error(
        "{dir} has lost placement data ({what}), which may include users, quotas and settings, so the member cannot continue from it, \
         even with ACCEPT-LOSS. Replace the directory with an intact copy. If the other placement members have a quorum, remove any \
         ACCEPT-LOSS file and restart; if one of them is intact, start that one with --force-new-cluster; otherwise restore a backup \
         into a new cluster with `braid restore`"
    )]
    RowsLost { dir: PathBuf, what: String },
    /// Written by a newer version of the program.
    #[error("{dir} was written by a newer version (format {found}, this program supports {known}): start that version")]
    Format {
        dir: PathBuf,
        found: u32,
        /// Newest format this program knows.
        known: u32,
    },
    /// Written by an older version of the program, whose data this one cannot read.
    #[error(
        "{dir} was written by an older version (format {found}, this program needs {known}) and cannot be \
         converted: start that version, or start this one with an empty data directory"
    )]
    OldFormat {
        dir: PathBuf,
        found: u32,
        /// The format this program reads and writes.
        known: u32,
    },
    #[error("no space left on the disk of {dir}: free some space and restart")]
    DiskFull { dir: PathBuf },
    /// The configuration is inconsistent.
    #[error("{0}")]
    Config(String),
    /// The directory cannot be read or written.
    #[error("cannot use {path}: {error}")]
    Io {
        path: PathBuf,
        /// The system's error. It is in the text, so it is not the `source`: a printed chain of errors would repeat it.
        error: io::Error,
    },
}

impl OpenError {
    pub(crate) fn io(path: &Path, error: io::Error) -> Self {
        if error.kind() == io::ErrorKind::StorageFull {
            return OpenError::DiskFull { dir: path.to_owned() };
        }
        OpenError::Io { path: path.to_owned(), error }
    }

    /// An error of one of the engines while it opens or reads `dir`, classified by its text: neither engine has more specific types.
    pub(crate) fn engine(dir: &Path, error: impl std::fmt::Display) -> Self {
        let what = error.to_string();
        if braid_rows::is_no_space(&what) {
            OpenError::DiskFull { dir: dir.to_owned() }
        } else if what.contains("Too many open files") {
            let error = io::Error::other("too many open files; raise the process's limit (LimitNOFILE=, ulimit -n)");
            OpenError::Io { path: dir.to_owned(), error }
        } else if what.contains("lock hold by current process") || what.contains("While lock file") {
            OpenError::Locked { dir: dir.to_owned() }
        } else {
            OpenError::Damaged { dir: dir.to_owned(), what }
        }
    }

    pub(crate) fn rows_lost(dir: &Path, what: impl Into<String>) -> Self {
        OpenError::RowsLost { dir: dir.to_owned(), what: what.into() }
    }

    pub(crate) fn damaged(dir: &Path, what: impl Into<String>) -> Self {
        OpenError::Damaged { dir: dir.to_owned(), what: what.into() }
    }
}

/// Ends the process, because it must not acknowledge anything after its disk has failed. It restarts from what is durable. So an error that
/// a retry would hide, above all a failed fsync, never leads to an acknowledgement.
pub(crate) fn fatal(what: std::fmt::Arguments<'_>) -> ! {
    tracing::error!("{what}");
    panic!("{what}");
}

/// Ends the process if the thread that holds this panics: without one of its threads, a host would hang.
pub(crate) struct AbortOnPanic(pub &'static str);

impl Drop for AbortOnPanic {
    fn drop(&mut self) {
        if std::thread::panicking() {
            tracing::error!(thread = self.0, "a raft host thread panicked; exiting");
            std::process::abort();
        }
    }
}
