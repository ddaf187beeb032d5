//! A large file on its way into a bucket, in parts. It only appears once it is complete.
//!
//! Buckets keep, and charge for, the parts of uploads that nobody has completed, and no listing of files shows them. So an upload that is
//! given up is aborted.

use std::sync::Arc;
use std::time::Duration;

use anyhow::Result;
use bytes::{Bytes, BytesMut};
use object_store::path::Path;
use object_store::{MultipartUpload, ObjectStore, ObjectStoreExt as _};
use parking_lot::Mutex;
use tokio::runtime::Handle;
use tokio::task::JoinSet;
use tokio::time::timeout;

/// Size of parts, except the last. Some kinds of buckets require that all have the same size.
const PART_BYTES: usize = 10 << 20;
/// A file can have 10,000 parts. After this many, larger ones follow, so that 200 GiB fit.
const PARTS: usize = 8_000;
const LATE_PART_BYTES: usize = 64 << 20;
/// Parts that are sent in parallel. They share the line with those of other files, and each has to arrive within the time limit.
const AT_ONCE: usize = 2;
/// How long to wait for uploads to be aborted.
const ABORT_TIMEOUT: Duration = Duration::from_secs(10);

/// Uploads that were given up and are being aborted.
#[derive(Clone, Default)]
pub struct AbortingUploads(Arc<Mutex<JoinSet<()>>>);

impl AbortingUploads {
    /// Waits until they are aborted.
    pub async fn end(&self) {
        let mut all = std::mem::take(&mut *self.0.lock());
        let end = async { while all.join_next().await.is_some() {} };
        if timeout(ABORT_TIMEOUT, end).await.is_err() {
            tracing::debug!("the bucket may keep parts of incomplete files");
        }
    }
}

pub struct Upload {
    store: Arc<dyn ObjectStore>,
    path: Path,
    /// `None` as long as the file fits into one part, and after the end.
    begun: Option<Box<dyn MultipartUpload>>,
    sending: JoinSet<object_store::Result<()>>,
    /// How many parts have been sent.
    parts: usize,
    rest: BytesMut,
    bytes: u64,
    given_up: AbortingUploads,
}

impl Upload {
    /// Sends nothing yet.
    pub fn new(store: Arc<dyn ObjectStore>, path: Path, given_up: AbortingUploads) -> Self {
        let (begun, sending, rest) = (None, JoinSet::new(), BytesMut::new());
        Self { store, path, begun, sending, parts: 0, rest, bytes: 0, given_up }
    }

    pub async fn add(&mut self, bytes: Bytes) -> Result<()> {
        self.bytes += bytes.len() as u64;
        self.rest.extend_from_slice(&bytes);
        while self.rest.len() > part_bytes(self.parts) {
            let part = self.rest.split_to(part_bytes(self.parts)).freeze();
            self.send(part).await?;
        }
        Ok(())
    }

    async fn send(&mut self, part: Bytes) -> Result<()> {
        while self.sending.len() >= AT_ONCE {
            self.sent().await?;
        }
        let begun = match self.begun.take() {
            Some(begun) => begun,
            None => self.store.put_multipart(&self.path).await?,
        };
        self.sending.spawn(self.begun.insert(begun).put_part(part.into()));
        self.parts += 1;
        Ok(())
    }

    /// Waits for one part.
    async fn sent(&mut self) -> Result<()> {
        match self.sending.join_next().await {
            Some(sent) => Ok(sent??),
            None => Ok(()),
        }
    }

    /// Completes the file.
    pub async fn end(mut self) -> Result<()> {
        let rest = std::mem::take(&mut self.rest).freeze();
        if self.begun.is_none() {
            self.store.put(&self.path, rest.into()).await?;
            return Ok(());
        }
        self.send(rest).await?;
        while !self.sending.is_empty() {
            self.sent().await?;
        }
        if let Some(begun) = &mut self.begun
            && let Err(error) = begun.complete().await
        {
            // If only the response was lost, the file is there.
            let is_there = self.store.head(&self.path).await.is_ok_and(|file| file.size == self.bytes);
            anyhow::ensure!(is_there, error);
        }
        self.begun = None;
        Ok(())
    }
}

/// Size of the next part after `sent` others.
fn part_bytes(sent: usize) -> usize {
    if sent < PARTS { PART_BYTES } else { LATE_PART_BYTES }
}

impl Drop for Upload {
    fn drop(&mut self) {
        if let (Some(mut begun), Ok(runtime)) = (self.begun.take(), Handle::try_current()) {
            let abort = async move {
                if let Err(error) = begun.abort().await {
                    tracing::debug!(%error, "the bucket may keep parts of an incomplete file");
                }
            };
            let mut all = self.given_up.0.lock();
            // Those that have ended would pile up while `braid backup follow` runs.
            while all.try_join_next().is_some() {}
            all.spawn_on(abort, &runtime);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn large_files_fit_into_as_many_parts_as_a_bucket_takes() {
        assert!((0..10_000).map(part_bytes).sum::<usize>() > 200 << 30);
    }
}
