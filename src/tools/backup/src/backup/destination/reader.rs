//! Reads files from a directory or bucket, with a time limit for each response.

use std::collections::VecDeque;
use std::io::{self, Read};
use std::sync::Arc;
use std::time::Duration;

use braid_archive::ArchiveReadError;
use braid_world::world;
use bytes::Bytes;
use futures::future::{BoxFuture, FutureExt as _};
use object_store::path::Path;
use object_store::{GetOptions, GetResult, GetResultPayload, ObjectStore, ObjectStoreExt as _};
use tokio::runtime::Handle;
use tokio::time::timeout;
use tokio_stream::StreamExt as _;

/// Bytes per read or write.
pub(super) const CHUNK: u64 = 1 << 20;
/// Reads of one file that are in flight, so that the latency of a bucket does not limit its rate.
const READS_AHEAD: usize = 4;

/// A large file, read in order. The next pieces are fetched while the current one is used.
pub struct ObjectReader {
    /// `None` if all of it is in `chunk`.
    from: Option<(Arc<dyn ObjectStore>, Path)>,
    bytes: u64,
    /// The position up to which data was requested.
    asked: u64,
    chunk: Bytes,
    next: VecDeque<BoxFuture<'static, io::Result<Bytes>>>,
    timeout: Option<Duration>,
    on: Handle,
}

impl ObjectReader {
    /// A file that is already in memory.
    pub fn of(file: Bytes) -> Self {
        Self {
            from: None,
            bytes: 0,
            asked: 0,
            chunk: file,
            next: VecDeque::new(),
            timeout: None,
            on: Handle::current(),
        }
    }

    /// Requests the first pieces of the file at `path`, which has so many `bytes`.
    pub(super) fn start(store: Arc<dyn ObjectStore>, path: Path, bytes: u64, timeout: Option<Duration>) -> Self {
        let mut object = Self { from: Some((store, path)), bytes, timeout, ..Self::of(Bytes::new()) };
        (0..READS_AHEAD).for_each(|_| object.fetch());
        object
    }

    fn fetch(&mut self) {
        let end = (self.asked + CHUNK).min(self.bytes);
        let Some((store, path)) = self.from.clone().filter(|_| self.asked < end) else { return };
        let (piece, limit) = (self.asked..end, self.timeout);
        let get = async move {
            if limit.is_none() {
                return store.get_range(&path, piece).await.map_err(io::Error::other);
            }
            let options = GetOptions { range: Some(piece.into()), ..GetOptions::default() };
            let file = respond_within(limit, store.get_opts(&path, options)).await?.map_err(io::Error::other)?;
            receive(file, limit).await?.map_err(io::Error::other)
        };
        self.next.push_back(match world::is_simulated() {
            true => get.boxed(),
            false => self.on.spawn(get).map(|got| got.map_err(io::Error::other)?).boxed(),
        });
        self.asked = end;
    }
}

impl Read for ObjectReader {
    fn read(&mut self, out: &mut [u8]) -> io::Result<usize> {
        while self.chunk.is_empty() {
            let Some(next) = self.next.pop_front() else { return Ok(0) };
            self.chunk = match world::is_simulated() {
                true => next.now_or_never().expect("a simulated bucket returns ranges at once"),
                false => self.on.block_on(next),
            }?;
            if self.chunk.is_empty() {
                return Err(io::ErrorKind::UnexpectedEof.into());
            }
            self.fetch();
        }
        let length = out.len().min(self.chunk.len());
        out[..length].copy_from_slice(&self.chunk.split_to(length));
        Ok(length)
    }
}

pub(super) async fn respond_within<T>(limit: Option<Duration>, request: impl Future<Output = T>) -> io::Result<T> {
    let Some(limit) = limit else { return Ok(request.await) };
    let late = |_| io::Error::new(io::ErrorKind::TimedOut, format!("no valid response within {limit:?}"));
    timeout(limit, request).await.map_err(late)
}

/// The content of `file`. The limit applies to each piece from a bucket, so that a slow link is no failure.
pub(super) async fn receive(file: GetResult, limit: Option<Duration>) -> io::Result<object_store::Result<Bytes>> {
    if limit.is_none() || !matches!(file.payload, GetResultPayload::Stream(_)) {
        return respond_within(limit, file.bytes()).await;
    }
    let (mut pieces, mut bytes) = (file.into_stream(), Vec::new());
    loop {
        match respond_within(limit, pieces.try_next()).await? {
            Ok(Some(piece)) => bytes.extend_from_slice(&piece),
            ended => return Ok(ended.map(|_| bytes.into())),
        }
    }
}

/// Whether the limit of `Destination::with_read_timeout` has caused `error`.
pub fn is_timeout(error: &anyhow::Error) -> bool {
    let mut causes = error.chain().filter_map(|cause| match cause.downcast_ref() {
        Some(ArchiveReadError::Io(cause)) => Some(cause),
        _ => cause.downcast_ref::<io::Error>(),
    });
    causes.any(|cause| cause.kind() == io::ErrorKind::TimedOut)
}
