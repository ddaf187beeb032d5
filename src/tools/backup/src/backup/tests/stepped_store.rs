//! A place in memory where every call is a step: before it completes, others can take as many steps as the seed allows.

use std::collections::BTreeSet;
use std::fmt;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, AtomicU64, Ordering};
use std::time::Duration;

use futures::stream::BoxStream;
use futures::{FutureExt as _, StreamExt as _, TryStreamExt as _};
use object_store::memory::InMemory;
use object_store::path::Path;
use object_store::{
    CopyOptions, Error, GetOptions, GetResult, ListResult, MultipartUpload, ObjectMeta, ObjectStore,
    ObjectStoreExt as _, PutMultipartOptions, PutOptions, PutPayload, PutResult, Result,
};
use parking_lot::Mutex;
use tokio::time::sleep;

use super::shared_rng::SharedRng;

/// Maximum duration of a call in milliseconds.
const STEP_MS_MAX: u64 = 400;

/// The place as one command sees it.
#[derive(Clone, Debug)]
pub struct SteppedStore {
    store: Arc<InMemory>,
    dice: SharedRng,
    /// How many bytes were written.
    written: Arc<AtomicU64>,
    /// Larger files are rejected.
    file_bytes_max: Arc<AtomicU64>,
    faults: Arc<Faults>,
}

#[derive(Debug, Default)]
pub struct Faults {
    pub unreadable: Mutex<BTreeSet<Path>>,
    /// A directory whose files can be neither listed nor read.
    pub closed_dir: Mutex<Option<Path>>,
    pub forbids_reads: AtomicBool,
    pub forbids_deletes: AtomicBool,
    /// Writes of files with keys never end.
    pub hangs: AtomicBool,
    /// How long it takes to list everything.
    pub listing: Mutex<Duration>,
}

impl SteppedStore {
    /// Access to `store` for a command with its own `rng`.
    pub fn new(store: &Arc<InMemory>, rng: SharedRng) -> Self {
        let (written, file_bytes_max, faults) = (Arc::default(), Arc::new(u64::MAX.into()), Arc::default());
        Self { store: Arc::clone(store), dice: rng, written, file_bytes_max, faults }
    }

    pub fn faults(&self) -> &Faults {
        &self.faults
    }

    /// From now on, the disk is so full that larger files fail.
    pub fn set_room(&self, file_bytes_max: u64) {
        self.file_bytes_max.store(file_bytes_max, Ordering::Relaxed);
    }

    /// How many bytes this command has written, deleted ones included.
    pub fn written(&self) -> u64 {
        self.written.load(Ordering::Relaxed)
    }

    async fn delete_file(self, path: Path) -> Result<Path> {
        if self.faults.forbids_deletes.load(Ordering::Relaxed) {
            return Err(denied(&path));
        }
        self.step().await;
        let deleted = self.store.delete(&path).await;
        self.step().await;
        deleted.map(|()| path)
    }

    async fn step(&self) {
        sleep(Duration::from_millis(self.dice.below(STEP_MS_MAX))).await;
    }
}

impl fmt::Display for SteppedStore {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str("steps")
    }
}

fn denied(path: &Path) -> Error {
    Error::PermissionDenied { path: path.to_string(), source: "access denied".into() }
}

/// A call takes effect either before its delay or after it.
macro_rules! in_steps {
    ($self:ident, $call:expr) => {{
        $self.step().await;
        let done = $call.await;
        $self.step().await;
        done
    }};
}

#[tonic::async_trait]
impl ObjectStore for SteppedStore {
    async fn put_opts(&self, path: &Path, bytes: PutPayload, how: PutOptions) -> Result<PutResult> {
        let length = bytes.content_length() as u64;
        if length > self.file_bytes_max.load(Ordering::Relaxed) {
            return Err(Error::Generic { store: "steps", source: "the disk is full".into() });
        }
        if self.faults.hangs.load(Ordering::Relaxed) && path.as_ref().contains("/keys-") {
            std::future::pending::<()>().await;
        }
        self.written.fetch_add(length, Ordering::Relaxed);
        in_steps!(self, self.store.put_opts(path, bytes, how))
    }

    async fn put_multipart_opts(&self, path: &Path, how: PutMultipartOptions) -> Result<Box<dyn MultipartUpload>> {
        in_steps!(self, self.store.put_multipart_opts(path, how))
    }

    async fn get_opts(&self, path: &Path, how: GetOptions) -> Result<GetResult> {
        if how.range.is_some() {
            // Time stands still while a thread waits for this call.
            return self.store.get_opts(path, how).await;
        }
        let is_closed = self.faults.closed_dir.lock().as_ref().is_some_and(|dir| path.prefix_matches(dir));
        if is_closed
            || self.faults.forbids_reads.load(Ordering::Relaxed)
            || self.faults.unreadable.lock().contains(path)
        {
            return Err(denied(path));
        }
        in_steps!(self, self.store.get_opts(path, how))
    }

    fn delete_stream(&self, paths: BoxStream<'static, Result<Path>>) -> BoxStream<'static, Result<Path>> {
        let steps = self.clone();
        paths.and_then(move |path| steps.clone().delete_file(path)).boxed()
    }

    fn list(&self, below: Option<&Path>) -> BoxStream<'static, Result<ObjectMeta>> {
        let closed = self.faults.closed_dir.lock().clone();
        if let Some(dir) = closed.filter(|dir| below.is_none_or(|below| dir.prefix_matches(below))) {
            return futures::stream::iter([Err(denied(&dir))]).boxed();
        }
        let (steps, below) = (self.clone(), below.cloned());
        let listed = async move {
            steps.step().await;
            let files: Vec<_> = steps.store.list(below.as_ref()).collect().await;
            steps.step().await;
            futures::stream::iter(files)
        };
        listed.flatten_stream().boxed()
    }

    async fn list_with_delimiter(&self, below: Option<&Path>) -> Result<ListResult> {
        let listing = *self.faults.listing.lock();
        sleep(listing).await;
        in_steps!(self, self.store.list_with_delimiter(below))
    }

    async fn copy_opts(&self, from: &Path, to: &Path, how: CopyOptions) -> Result<()> {
        in_steps!(self, self.store.copy_opts(from, to, how))
    }
}
