//! Sends a snapshot to the client while it is being written.

use std::io::{self, Write};

use braid_proto::etcd::etcdserverpb::{ResponseHeader, SnapshotResponse};
use bytes::Bytes;
use tokio::sync::mpsc;
use tonic::Status;

/// Makes a message of each write. Blocks while the client is slow.
pub struct FileStream {
    pub responses: mpsc::Sender<Result<SnapshotResponse, Status>>,
    pub header: Option<ResponseHeader>,
    /// Remaining bytes of the file, without its hash.
    pub left: u64,
}

impl Write for FileStream {
    fn write(&mut self, bytes: &[u8]) -> io::Result<usize> {
        self.left = self.left.saturating_sub(bytes.len() as u64);
        let response = SnapshotResponse {
            header: self.header,
            remaining_bytes: self.left,
            blob: Bytes::copy_from_slice(bytes),
            // Files have contained a version since etcd 3.6. Without one they count as 3.5, which every later etcd accepts.
            version: String::new(),
        };
        self.responses.blocking_send(Ok(response)).map_err(|_| io::ErrorKind::BrokenPipe)?;
        Ok(bytes.len())
    }

    fn flush(&mut self) -> io::Result<()> {
        Ok(())
    }
}
