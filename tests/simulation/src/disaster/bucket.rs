//! A bucket in memory, and a replica of it. Calls take time, and fail during an outage, a write possibly after its effect. Each change is
//! copied to the replica after a delay of its own, so files arrive in any order, as with S3's replication.

use std::collections::BTreeMap;
use std::fmt;
use std::sync::Arc;
use std::time::Duration;

use braid_judges::Random;
use futures::stream::{self, BoxStream};
use futures::{FutureExt as _, StreamExt as _, TryStreamExt as _};
use object_store::memory::InMemory;
use object_store::path::Path;
use object_store::{
    CopyOptions, Error, GetOptions, GetResult, ListResult, MultipartUpload, ObjectMeta, ObjectStore,
    ObjectStoreExt as _, PutMultipartOptions, PutOptions, PutPayload, PutResult, Result,
};
use parking_lot::Mutex;
use tokio::time::sleep;

use super::POLL_INTERVAL;
use crate::computers;

/// The names of the two buckets.
pub const ORIGIN: &str = "origin";
pub const REPLICA: &str = "replica";

/// What the bucket refuses.
#[derive(Clone, Copy, Debug, PartialEq, Eq)]
pub enum BucketOutage {
    /// Every call.
    Total,
    /// Every call, without a response until the outage ends.
    Silent,
    /// One call in four.
    Partial,
    /// Reads of files, for lack of permission.
    ReadsDenied,
}

/// Cheap to clone.
#[derive(Clone, Debug)]
pub struct SimBucket {
    origin: Arc<InMemory>,
    replica: Arc<InMemory>,
    /// Whether calls go to the replica.
    is_replica: bool,
    state: Arc<Mutex<BucketState>>,
}

#[derive(Debug)]
struct BucketState {
    random: Random,
    outage: Option<BucketOutage>,
    /// The longest time until a change reaches the replica, in milliseconds.
    lag_ms: u64,
    /// Changes on their way to the replica, oldest first.
    replicating: Vec<Change>,
    /// For each revision at which a backup ends, when the last such manifest was written.
    manifests: BTreeMap<i64, Duration>,
}

#[derive(Debug)]
struct Change {
    due: Duration,
    path: Path,
    /// `None`: the file is deleted.
    content: Option<PutPayload>,
}

impl SimBucket {
    pub fn new(seed: u64) -> Self {
        let random = Random::new(seed, 42_000);
        let state =
            BucketState { random, outage: None, lag_ms: 0, replicating: Vec::new(), manifests: BTreeMap::new() };
        Self { origin: Arc::default(), replica: Arc::default(), is_replica: false, state: Arc::new(Mutex::new(state)) }
    }

    /// [`ORIGIN`] or [`REPLICA`].
    pub fn named(&self, name: &str) -> Self {
        Self { is_replica: name == REPLICA, ..self.clone() }
    }

    pub fn set_outage(&self, outage: Option<BucketOutage>) {
        self.state.lock().outage = outage;
    }

    pub fn set_lag(&self, millis: u64) {
        self.state.lock().lag_ms = millis;
    }

    /// All changes so far reach the replica now.
    pub fn settle(&self) {
        self.replicate(Duration::MAX);
    }

    /// When the last backup was completed that ends at `revision`.
    pub fn completed_at(&self, revision: i64) -> Option<Duration> {
        self.state.lock().manifests.get(&revision).copied()
    }

    /// All files of the origin, the most recently written first.
    pub fn files(&self) -> Vec<Path> {
        let mut files: Vec<ObjectMeta> = at_once(self.origin.list(None).try_collect());
        files.sort_by_key(|file| std::cmp::Reverse(file.last_modified));
        files.into_iter().map(|file| file.location).collect()
    }

    /// Deletes a file from both buckets, at once.
    pub fn lose(&self, path: &Path) {
        self.state.lock().replicating.retain(|change| change.path != *path);
        at_once(self.origin.delete(path));
        at_once(self.replica.delete(path));
    }

    /// Applies the changes that are due at `now`. One of them supersedes the earlier changes of its file.
    fn replicate(&self, now: Duration) {
        let replicating = &mut self.state.lock().replicating;
        while let Some(at) = replicating.iter().position(|change| change.due <= now) {
            let Change { path, content, .. } = replicating.remove(at);
            let later = replicating.split_off(at);
            replicating.retain(|earlier| earlier.path != path);
            replicating.extend(later);
            match content {
                Some(content) => _ = at_once(self.replica.put(&path, content)),
                None => at_once(self.replica.delete(&path)),
            }
        }
    }

    fn on_changed(&self, path: &Path, content: Option<PutPayload>) {
        let (mut state, now) = (self.state.lock(), computers::elapsed());
        if content.is_some() {
            state.manifests.extend(revision_of_manifest(path).map(|revision| (revision, now)));
        }
        let lag = if state.random.below(2) == 0 { 0 } else { state.lag_ms };
        let due = now + Duration::from_millis(state.random.below(lag + 1));
        state.replicating.push(Change { due, path: path.clone(), content });
    }

    /// The files that a call finds now.
    fn current(&self) -> &InMemory {
        self.replicate(computers::elapsed());
        if self.is_replica { &self.replica } else { &self.origin }
    }

    /// Fails if the bucket refuses a call. `read` is the file that it reads.
    fn admit(&self, read: Option<&Path>) -> Result<()> {
        let mut state = self.state.lock();
        let is_unlucky = state.random.below(4) == 0;
        match (state.outage, read) {
            (Some(BucketOutage::ReadsDenied), Some(path)) => {
                Err(Error::PermissionDenied { path: path.to_string(), source: "access denied".into() })
            }
            (Some(outage), _)
                if outage != BucketOutage::ReadsDenied && (outage != BucketOutage::Partial || is_unlucky) =>
            {
                Err(Error::Generic { store: "the simulated bucket", source: "service unavailable".into() })
            }
            _ => Ok(()),
        }
    }

    /// The way of a request or a response. It is usually short.
    async fn travel(&self) -> Result<()> {
        let millis = {
            let random = &mut self.state.lock().random;
            let longest = if random.below(64) == 0 { 1_500 } else { 20 };
            random.below(longest)
        };
        sleep(Duration::from_millis(millis)).await;
        while self.state.lock().outage == Some(BucketOutage::Silent) {
            sleep(POLL_INTERVAL).await;
        }
        self.admit(None)
    }

    async fn delete_file(self, path: Path) -> Result<Path> {
        assert!(!self.is_replica, "only backups delete, and not in the replica: {path}");
        self.call(|files| ready(files.delete(&path)).inspect(|()| self.on_changed(&path, None))).await?;
        Ok(path)
    }

    async fn call<T>(&self, effect: impl FnOnce(&InMemory) -> Result<T>) -> Result<T> {
        self.travel().await?;
        let done = effect(self.current());
        self.travel().await?;
        done
    }
}

/// The result of a call of a bucket in memory that cannot fail.
fn at_once<T>(call: impl Future<Output = Result<T>>) -> T {
    ready(call).expect("a bucket in memory has no faults")
}

fn not_implemented(operation: &str) -> Error {
    Error::NotImplemented { operation: operation.to_owned(), implementer: "the simulated bucket".to_owned() }
}

fn ready<T>(call: impl Future<Output = T>) -> T {
    call.now_or_never().expect("a bucket in memory never waits")
}

/// The revision in the name of a backup, if `path` is its manifest.
fn revision_of_manifest(path: &Path) -> Option<i64> {
    let backup = path.as_ref().strip_suffix("/manifest")?.rsplit('/').next()?;
    backup.split('-').nth(1)?.parse().ok()
}

impl fmt::Display for SimBucket {
    fn fmt(&self, f: &mut fmt::Formatter<'_>) -> fmt::Result {
        f.write_str(if self.is_replica { REPLICA } else { ORIGIN })
    }
}

#[tonic::async_trait]
impl ObjectStore for SimBucket {
    async fn put_opts(&self, path: &Path, content: PutPayload, options: PutOptions) -> Result<PutResult> {
        assert!(!self.is_replica, "only backups write, and not to the replica: {path}");
        let put = |files: &InMemory| ready(files.put_opts(path, content.clone(), options));
        self.call(|files| put(files).inspect(|_| self.on_changed(path, Some(content.clone())))).await
    }

    /// No file of a simulation is large enough.
    async fn put_multipart_opts(&self, _: &Path, _: PutMultipartOptions) -> Result<Box<dyn MultipartUpload>> {
        Err(not_implemented("put_multipart_opts"))
    }

    async fn get_opts(&self, path: &Path, options: GetOptions) -> Result<GetResult> {
        if options.range.is_some() {
            // Takes no time, because blocking work makes this call.
            return self.admit(Some(path)).and_then(|()| ready(self.current().get_opts(path, options)));
        }
        self.call(|files| self.admit(Some(path)).and_then(|()| ready(files.get_opts(path, options)))).await
    }

    fn delete_stream(&self, paths: BoxStream<'static, Result<Path>>) -> BoxStream<'static, Result<Path>> {
        let bucket = self.clone();
        paths.and_then(move |path| bucket.clone().delete_file(path)).boxed()
    }

    fn list(&self, prefix: Option<&Path>) -> BoxStream<'static, Result<ObjectMeta>> {
        let (bucket, prefix) = (self.clone(), prefix.cloned());
        let listed = async move {
            let found = bucket.call(|files| Ok(ready(files.list(prefix.as_ref()).collect::<Vec<_>>()))).await;
            stream::iter(found.unwrap_or_else(|error| vec![Err(error)]))
        };
        listed.flatten_stream().boxed()
    }

    async fn list_with_delimiter(&self, prefix: Option<&Path>) -> Result<ListResult> {
        self.call(|files| ready(files.list_with_delimiter(prefix))).await
    }

    async fn copy_opts(&self, _: &Path, _: &Path, _: CopyOptions) -> Result<()> {
        Err(not_implemented("copy_opts"))
    }
}
