//! The directory or bucket with the backups, behind one interface. Files appear as a whole or not at all.

use std::collections::{BTreeMap, VecDeque};
use std::env;
use std::ffi::OsString;
use std::fs::File;
use std::io::{self, Read};
use std::os::unix::fs::FileExt as _;
use std::path::PathBuf;
use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use anyhow::{Context as _, Result, bail, ensure};
use braid_archive::ArchiveReadError;
use braid_archive::manifest::{MANIFEST, Manifest};
use braid_archive::name::{BackupName, cluster_of};
use braid_world::{durable, world};
use bytes::Bytes;
use futures::future::{BoxFuture, FutureExt as _};
use object_store::aws::{AmazonS3, AmazonS3Builder, AmazonS3ConfigKey, Checksum};
use object_store::list::{PaginatedListOptions, PaginatedListStore as _};
use object_store::local::LocalFileSystem;
use object_store::path::Path;
use object_store::prefix::PrefixStore;
use object_store::{
    BackoffConfig, ClientConfigKey, GetOptions, GetResult, GetResultPayload, ObjectMeta, ObjectStore,
    ObjectStoreExt as _, PutPayload, RetryConfig,
};
use tokio::runtime::Handle;
use tokio::time::timeout;
use tokio_stream::StreamExt as _;

use super::customer_key::CustomerKey;
use super::file_writer::{BackupFileWriter, clear, explain_sync, settle_name};
use super::upload::{AbortingUploads, Upload};
use super::{https, note};
use crate::simulated;

/// Bytes per read or write.
const CHUNK: u64 = 1 << 20;
/// Reads of one file that are in flight, so that the latency of a bucket does not limit its rate.
const READS_AHEAD: usize = 4;
/// Prefix of a bucket's URL.
pub const S3: &str = "s3://";
/// Credentials come from the variables of one of these lines. Roles of the machine are not queried, because that takes minutes on machines
/// without any.
const CREDENTIALS: &[&[&str]] = &[
    &["AWS_ACCESS_KEY_ID", "AWS_SECRET_ACCESS_KEY"],
    &["AWS_WEB_IDENTITY_TOKEN_FILE", "AWS_ROLE_ARN"],
    &["AWS_CONTAINER_CREDENTIALS_RELATIVE_URI"],
    &["AWS_CONTAINER_CREDENTIALS_FULL_URI", "AWS_CONTAINER_AUTHORIZATION_TOKEN_FILE"],
];
/// The variable that names credentials in a file of the AWS command line, which can have many forms.
const PROFILE: &str = "AWS_PROFILE";
/// Variables with the address of the bucket's server, the most specific first.
const ENDPOINTS: [&str; 3] = ["AWS_ENDPOINT_URL_S3", "AWS_ENDPOINT_URL", "AWS_ENDPOINT"];
/// Time limit for a request to a bucket, including the upload of a large part over a slow line. [`TIMEOUT`] in the environment replaces it.
const REQUEST: &str = "180s";
const TIMEOUT: &str = "AWS_TIMEOUT";
/// Requests to a bucket are repeated for this long. Must be less than five minutes, because they are signed only once.
const RETRY_TIMEOUT: Duration = Duration::from_secs(240);
/// Pauses before repetitions grow by this factor, from the first to the longest.
const PAUSES: BackoffConfig =
    BackoffConfig { init_backoff: Duration::from_millis(500), max_backoff: Duration::from_secs(15), base: 3.0 };
/// After this time without any response to a listing, the user is told about the wait.
const NOTICE_AFTER: Duration = Duration::from_secs(10);
/// Seconds by which the clocks of runs that write to one bucket may differ. S3 rejects requests from a clock that is further off.
const CLOCK_SKEW_MAX: i64 = 15 * 60;

/// A directory or bucket with backups.
#[derive(Clone)]
pub struct Destination {
    store: Arc<dyn ObjectStore>,
    /// `None` for a bucket.
    dir: Option<PathBuf>,
    /// `None` for a directory.
    bucket: Option<Bucket>,
    shown: String,
    given_up: AbortingUploads,
    /// How long a read or a listing waits for each response, including the retries of a bucket. `None`: until those end.
    read_timeout: Option<Duration>,
}

/// A whole bucket.
#[derive(Clone)]
struct Bucket {
    store: AmazonS3,
    /// What the names of all files begin with that belong to the place.
    prefix: String,
}

/// The files of one backup, with their sizes.
pub type FileSizes = BTreeMap<String, u64>;

#[derive(Debug, Default)]
struct BackupFiles {
    files: FileSizes,
    /// When the last of them was written, in seconds since 1970, by the clock of the directory or bucket.
    written: i64,
}

/// Everything that a listing found.
#[derive(Debug, Default)]
pub struct BackupListing(BTreeMap<BackupName, BackupFiles>);

#[derive(Clone, Debug, PartialEq, Eq)]
pub enum BackupCompleteness {
    /// It has a manifest, and all files listed there exist with the right sizes.
    Complete(Manifest),
    /// It has no manifest: a run is writing it, or was interrupted.
    Unfinished,
    /// It has a manifest, but cannot be restored for this reason.
    Broken(String),
    /// These credentials and keys cannot read its manifest, for this reason. It may be intact.
    Unreadable(String),
    /// It was deleted after the listing.
    Gone,
}

#[derive(Debug, thiserror::Error)]
#[error(
    "the backup was written but cannot be read, so nothing can build on it: allow reads, and decryption with its key"
)]
pub struct WriteOnly;

/// What a listing covers.
#[derive(Clone, Copy)]
enum ListingScope {
    All,
    One(BackupName),
    /// See [`Destination::find_recent`].
    From(BackupName),
}

impl Destination {
    /// Opens `dest`. Creates a missing directory if `new`.
    pub fn open(dest: &str, new: bool) -> Result<Self> {
        let shown = dest.trim_end_matches('/').to_owned();
        let failed = || format!("cannot use {dest}");
        if let Some(rest) = dest.strip_prefix(S3) {
            let (bucket, prefix) = rest.split_once('/').unwrap_or((rest, ""));
            if let Some(simulated) = simulated::here() {
                return Ok(Self {
                    shown,
                    ..Self::within(Arc::new(PrefixStore::new(simulated.bucket(bucket), prefix)))
                });
            }
            let (whole, prefix) = (bucket_of(bucket).with_context(failed)?, Path::from(prefix));
            let store = Arc::new(PrefixStore::new(whole.clone(), prefix.clone()));
            let prefix = if prefix.as_ref().is_empty() { String::new() } else { format!("{prefix}/") };
            let bucket = Some(Bucket { store: whole, prefix });
            return Ok(Self { bucket, shown, ..Self::within(store) });
        }
        if dest.contains("://") {
            bail!("{dest}: must be a directory or s3://bucket/prefix");
        }
        if new {
            durable::create_dir(dest.as_ref()).map_err(explain_sync).with_context(failed)?;
        }
        let dir = absolute(dest).with_context(failed)?;
        let store = LocalFileSystem::new_with_prefix(&dir).with_context(failed)?.with_automatic_cleanup(true);
        Ok(Self { dir: Some(dir), shown, ..Self::within(Arc::new(store)) })
    }

    /// What `store` holds.
    pub fn within(store: Arc<dyn ObjectStore>) -> Self {
        let (shown, given_up) = ("backups".to_owned(), AbortingUploads::default());
        Self { store, dir: None, bucket: None, shown, given_up, read_timeout: None }
    }

    /// Gives up on a read or a listing that gets no response for this long: see [`is_timeout`].
    pub fn with_read_timeout(self, limit: Duration) -> Self {
        Self { read_timeout: Some(limit), ..self }
    }

    /// Its name for people.
    pub fn display_name(&self) -> &str {
        &self.shown
    }

    /// The name of one of its backups for people.
    pub fn shown(&self, name: BackupName) -> String {
        format!("{}/{name}", self.shown)
    }

    /// All backups, whole or not.
    pub async fn find(&self) -> Result<BackupListing> {
        self.list(ListingScope::All).await
    }

    /// The backups of the cluster of `last` from its revision on. No files of older ones are listed. In a bucket, which can only skip names
    /// up to a time, this misses backups whose time is over 15 minutes before that of `last`.
    pub async fn find_recent(&self, last: BackupName) -> Result<BackupListing> {
        self.list(ListingScope::From(last)).await
    }

    /// The finished backups of clusters other than `cluster`: at least those from `time` on, as in [`Self::find_recent`].
    pub async fn find_of_others(&self, cluster: u64, time: i64) -> Result<Vec<BackupName>> {
        let dirs = self.dirs().await.with_context(|| format!("cannot list {}", self.shown))?;
        let mut names = Vec::new();
        for other in dirs.iter().filter_map(|dir| cluster_of(dir.as_ref())).filter(|other| *other != cluster) {
            names
                .extend(self.find_recent(BackupName { cluster: other, revision: 0, after: 0, time }).await?.finished());
        }
        Ok(names)
    }

    /// The files of one backup as they are now.
    pub async fn files(&self, backup: BackupName) -> Result<FileSizes> {
        let found = self.list(ListingScope::One(backup)).await?;
        Ok(found.files(backup).clone())
    }

    async fn list(&self, scope: ListingScope) -> Result<BackupListing> {
        let has_responded = AtomicBool::new(false);
        let mut listed = pin!(self.listed(scope, &has_responded));
        let listed = match timeout(NOTICE_AFTER, &mut listed).await {
            Ok(listed) => listed,
            Err(_) if has_responded.load(Ordering::Relaxed) => listed.await,
            Err(_) => {
                // Not to stdout, which others may parse.
                let limit = self.read_timeout.unwrap_or(RETRY_TIMEOUT);
                note(format_args!("{} has not responded yet; waiting for up to {limit:?}", self.shown));
                listed.await
            }
        };
        listed.map_err(https::shorten).with_context(|| format!("cannot list {}", self.shown))
    }

    /// The directories that have at least the files in `scope`, each with the name after which its listing starts.
    async fn dirs_of(&self, scope: ListingScope) -> Result<Vec<(Path, Option<Path>)>> {
        let dirs = match (scope, self.dir.clone()) {
            (ListingScope::One(backup), _) => vec![Path::from(backup.to_string())],
            // Other directories are not opened, because they may be unreadable, or contain names that this store does not allow.
            (ListingScope::All, _) => {
                self.dirs().await?.into_iter().filter(|dir| cluster_of(dir.as_ref()).is_some()).collect()
            }
            (ListingScope::From(last), Some(dir)) => {
                respond_within(self.read_timeout, world::off_thread(move || dirs_from(&dir, last))).await???
            }
            (ListingScope::From(last), None) => {
                let first = BackupName { time: last.time.min(super::now()) - CLOCK_SKEW_MAX, ..last };
                return Ok(vec![(Path::from(format!("{:016x}", last.cluster)), Some(Path::from(first.to_string())))]);
            }
        };
        Ok(dirs.into_iter().map(|dir| (dir, None)).collect())
    }

    async fn listed(&self, scope: ListingScope, has_responded: &AtomicBool) -> Result<BackupListing> {
        let (mut found, mut misnamed) = (BackupListing::default(), BTreeMap::new());
        let mut dirs = self.dirs_of(scope).await?;
        while let Some((dir, offset)) = dirs.pop() {
            let mut files = match &offset {
                Some(offset) => self.store.list_with_offset(Some(&dir), offset),
                None => self.store.list(Some(&dir)),
            };
            let error = loop {
                match respond_within(self.read_timeout, files.try_next()).await? {
                    Ok(Some(file)) => found.add(&file, &mut misnamed)?,
                    ended => break ended.err().map(anyhow::Error::new),
                }
                has_responded.store(true, Ordering::Relaxed);
            };
            let Some(error) = error else { continue };
            if self.bucket.is_some() || !https::is_refused(&error) {
                return Err(error);
            }
            // The directory of some backup belongs to another user. It counts as one whose manifest is unreadable.
            match dir.as_ref().split_once('/') {
                Some((cluster, name)) => {
                    let files = FileSizes::from([(MANIFEST.to_owned(), 0)]);
                    found
                        .0
                        .extend(BackupName::parse(cluster, name).map(|name| (name, BackupFiles { files, written: 0 })));
                }
                None => {
                    let backups = self.store.list_with_delimiter(Some(&dir)).await?.common_prefixes;
                    dirs.extend(backups.into_iter().map(|backup| (backup, None)));
                }
            }
        }
        if let ListingScope::From(last) = scope {
            found.0.retain(|name, _| name.revision >= last.revision);
        }
        for (is, backup) in misnamed {
            note(format_args!("ignored {is}, whose letter case has changed: rename it to {backup}"));
        }
        Ok(found)
    }

    /// The directories right here. In a bucket with names that the library rejects, only those that may belong to clusters.
    async fn dirs(&self) -> Result<Vec<Path>> {
        match (respond_within(self.read_timeout, self.store.list_with_delimiter(None)).await?, &self.bucket) {
            (Err(object_store::Error::InvalidPath { source }), Some(bucket)) => {
                note(format_args!("ignored files of another program in {}: {source}", self.shown));
                Ok(respond_within(self.read_timeout, bucket.cluster_dirs()).await??)
            }
            (listed, _) => Ok(listed?.common_prefixes),
        }
    }

    /// Waits until uploads that were given up are aborted.
    pub async fn clean_up(&self) {
        self.given_up.end().await;
    }

    /// The state of `backup`, whose `files` were listed before.
    pub async fn state(&self, backup: BackupName, files: &FileSizes) -> Result<BackupCompleteness> {
        if !files.contains_key(MANIFEST) {
            return Ok(BackupCompleteness::Unfinished);
        }
        let bytes = match self.get_if_exists(backup, MANIFEST).await {
            Ok(Some(bytes)) => bytes,
            Ok(None) => return Ok(BackupCompleteness::Gone),
            Err(error) if https::is_refused(&error) => {
                return Ok(BackupCompleteness::Unreadable(format!(
                    "cannot read its {MANIFEST}: {}",
                    error.root_cause()
                )));
            }
            Err(error) => return Err(error),
        };
        let manifest = match manifest_of(backup, &bytes) {
            Ok(manifest) => manifest,
            Err(error) => return Ok(BackupCompleteness::Broken(format!("{error:#}"))),
        };
        if manifest.lacks(files).is_none() {
            return Ok(BackupCompleteness::Complete(manifest));
        }
        // The listing may be older than the manifest.
        let files = self.files(backup).await?;
        Ok(match manifest.lacks(&files) {
            None => BackupCompleteness::Complete(manifest),
            Some(_) if !files.contains_key(MANIFEST) => BackupCompleteness::Gone,
            Some(what) => BackupCompleteness::Broken(what),
        })
    }

    /// Completes a backup by writing the manifest, which lists the files that this run has written or continued.
    ///
    /// If another run has completed the same backup in the meantime, its manifest stays. Two runs that do so at the same moment overwrite
    /// each other's manifest, and either is correct, because runs never share file names.
    pub async fn finish(&self, backup: BackupName, manifest: &Manifest) -> Result<()> {
        let files = self.files(backup).await?;
        if let Some(what) = manifest.lacks(&files) {
            bail!("{}: {what}: it was deleted while in use; run the command again", self.shown(backup));
        }
        if matches!(self.state(backup, &files).await?, BackupCompleteness::Complete(_)) {
            return Ok(());
        }
        self.put(backup, MANIFEST, manifest.encode()).await?;
        // Otherwise the next run would take it for lost and replace it, again and again. Other errors say nothing about the backup.
        match self.get_if_exists(backup, MANIFEST).await {
            Err(error) if https::is_refused(&error) => Err(error.context(WriteOnly)),
            _ => Ok(()),
        }
    }

    /// Writes a small file.
    pub async fn put(&self, backup: BackupName, name: &str, bytes: Vec<u8>) -> Result<()> {
        self.put_soon(backup, name, bytes).await?;
        let path = path(backup, name);
        self.sync_file(&path).with_context(|| format!("cannot write {}/{path}", self.shown))
    }

    /// The same, without syncing to disk.
    pub async fn put_soon(&self, backup: BackupName, name: &str, bytes: Vec<u8>) -> Result<()> {
        self.put_at(path(backup, name), bytes).await
    }

    async fn put_at(&self, path: Path, bytes: Vec<u8>) -> Result<()> {
        let put = self.store.put(&path, PutPayload::from(bytes)).await;
        put.map(drop).with_context(|| format!("cannot write {}/{path}", self.shown))
    }

    /// Starts a large file.
    pub fn begin(&self, backup: BackupName, name: &str) -> Result<BackupFileWriter> {
        let path = path(backup, name);
        let shown = format!("{}/{path}", self.shown);
        match &self.dir {
            Some(dir) => BackupFileWriter::in_dir(&dir.join(path.as_ref()), shown),
            None => {
                let upload = Upload::new(Arc::clone(&self.store), path, self.given_up.clone());
                Ok(BackupFileWriter::in_bucket(upload, shown))
            }
        }
    }

    /// Writes the first `length` bytes of `file`, followed by `end`. The file may grow in the meantime.
    pub async fn put_file(
        &self,
        backup: BackupName,
        name: &str,
        file: &Arc<File>,
        length: u64,
        end: &[u8],
    ) -> Result<()> {
        let mut out = self.begin(backup, name)?;
        for begin in (0..length).step_by(CHUNK as usize) {
            let (file, bytes) = (Arc::clone(file), (length - begin).min(CHUNK) as usize);
            let chunk = world::off_thread(move || {
                let mut chunk = vec![0; bytes];
                file.read_exact_at(&mut chunk, begin).map(|()| chunk)
            });
            out.add(Bytes::from(chunk.await??)).await?;
        }
        out.add(Bytes::copy_from_slice(end)).await?;
        out.end().await
    }

    /// Syncs a file and its name.
    fn sync_file(&self, path: &Path) -> io::Result<()> {
        let Some(dir) = &self.dir else { return Ok(()) };
        let file = dir.join(path.as_ref());
        File::open(&file)?.sync_all()?;
        settle_name(&file)
    }

    /// Reads a small file; `None` if it does not exist.
    pub async fn get_if_exists(&self, backup: BackupName, name: &str) -> Result<Option<Bytes>> {
        self.get_at(path(backup, name)).await
    }

    async fn get_at(&self, path: Path) -> Result<Option<Bytes>> {
        let get = async {
            match respond_within(self.read_timeout, self.store.get(&path)).await? {
                Err(object_store::Error::NotFound { .. }) => Ok(None),
                file => anyhow::Ok(Some(receive(file?, self.read_timeout).await??)),
            }
        };
        get.await.with_context(|| format!("cannot read {}/{path}", self.shown))
    }

    /// Writes a small file next to the backups of `cluster`, without syncing to disk. Listings ignore it.
    pub async fn put_beside(&self, cluster: u64, name: &str, bytes: Vec<u8>) -> Result<()> {
        self.put_at(path_beside(cluster, name), bytes).await
    }

    pub async fn get_beside(&self, cluster: u64, name: &str) -> Result<Option<Bytes>> {
        self.get_at(path_beside(cluster, name)).await
    }

    pub async fn delete_beside(&self, cluster: u64, name: &str) -> Result<()> {
        self.delete_at(path_beside(cluster, name)).await
    }

    /// Returns a reader for a large file, for threads that may block.
    pub fn read(&self, backup: BackupName, name: &str, bytes: u64) -> ObjectReader {
        let from = Some((Arc::clone(&self.store), path(backup, name)));
        let timeout = self.read_timeout.filter(|_| self.bucket.is_some());
        let mut object = ObjectReader { from, bytes, timeout, ..ObjectReader::of(Bytes::new()) };
        (0..READS_AHEAD).for_each(|_| object.fetch());
        object
    }

    /// Whether `manifest` is the current one of `backup`.
    pub async fn has(&self, backup: BackupName, manifest: &Manifest) -> Result<bool> {
        Ok(self.get_if_exists(backup, MANIFEST).await?.is_some_and(|there| there[..] == manifest.encode()))
    }

    /// Deletes the files listed in `manifest`, which this run has written, and the manifest itself if it is still the current one.
    pub async fn take_back(&self, backup: BackupName, manifest: &Manifest) -> Result<()> {
        // The manifest goes first, because it makes the files a backup.
        let first = self.has(backup, manifest).await?.then(|| MANIFEST.to_owned());
        let names: Vec<String> = first.into_iter().chain(manifest.files.iter().map(|file| file.name.clone())).collect();
        self.delete(backup, &names).await
    }

    pub async fn delete(&self, backup: BackupName, names: impl IntoIterator<Item = &String>) -> Result<()> {
        for name in names {
            self.delete_at(path(backup, name)).await?;
        }
        Ok(())
    }

    async fn delete_at(&self, path: Path) -> Result<()> {
        match self.store.delete(&path).await {
            // Another run has deleted it.
            Ok(()) | Err(object_store::Error::NotFound { .. }) => Ok(()),
            Err(error) => Err(error).with_context(|| format!("cannot delete {}/{path}", self.shown)),
        }
    }

    /// Deletes a whole backup, its manifest first.
    pub async fn delete_all(&self, backup: BackupName, files: &FileSizes) -> Result<()> {
        let manifest = files.keys().filter(|name| *name == MANIFEST);
        self.delete(backup, manifest.chain(files.keys().filter(|name| *name != MANIFEST))).await?;
        let Some(dir) = &self.dir else { return Ok(()) };
        let dir = dir.join(backup.to_string());
        clear(&dir).with_context(|| format!("cannot delete {}", self.shown(backup)))
    }
}

impl BackupListing {
    /// Ignores files of other programs. `misnamed` gets the directories whose letter case has changed.
    fn add(&mut self, file: &ObjectMeta, misnamed: &mut BTreeMap<String, BackupName>) -> Result<()> {
        let parts: Vec<&str> = file.location.as_ref().split('/').collect();
        let [cluster, dir, name] = parts[..] else { return Ok(()) };
        let Some(backup) = BackupName::parse(cluster, dir) else {
            misnamed.extend(BackupName::parse_in_any_case(cluster, dir).map(|it| (format!("{cluster}/{dir}"), it)));
            return Ok(());
        };
        must_be_called(backup, [cluster, dir, name])?;
        let held = self.0.entry(backup).or_default();
        held.files.insert(name.to_owned(), file.size);
        held.written = held.written.max(file.last_modified.timestamp());
        Ok(())
    }

    pub fn names(&self) -> Vec<BackupName> {
        self.0.keys().copied().collect()
    }

    /// Those with a manifest. [`Destination::state`] checks whether their files exist.
    pub fn finished(&self) -> Vec<BackupName> {
        self.0.iter().filter(|(_, held)| held.files.contains_key(MANIFEST)).map(|(name, _)| *name).collect()
    }

    /// Those that have none.
    pub fn unfinished(&self) -> Vec<BackupName> {
        self.0.iter().filter(|(_, held)| !held.files.contains_key(MANIFEST)).map(|(name, _)| *name).collect()
    }

    pub fn files(&self, backup: BackupName) -> &FileSizes {
        static NONE: FileSizes = FileSizes::new();
        self.0.get(&backup).map_or(&NONE, |held| &held.files)
    }

    /// When one of its files was last written, in seconds since 1970, by the clock of the directory or bucket.
    pub fn written(&self, backup: BackupName) -> i64 {
        self.0.get(&backup).map_or(0, |held| held.written)
    }
}

/// The directory or bucket with the backups, if `path` leads to one of them, or to those of one cluster.
pub fn dest_around(path: &str) -> Option<&str> {
    let (above, last) = path.trim_end_matches('/').rsplit_once('/')?;
    if cluster_of(last).is_some() {
        return Some(above);
    }
    let (dest, cluster) = above.rsplit_once('/')?;
    BackupName::parse(cluster, last).map(|_| dest)
}

/// Fails if letters in the cluster or the file's name have been changed to upper or lower case, as by a copy through some shares. Nothing
/// would find the file, and the next run would build on a backup that cannot be restored.
fn must_be_called(backup: BackupName, [cluster, dir, name]: [&str; 3]) -> Result<()> {
    if cluster.bytes().any(|digit| digit.is_ascii_uppercase()) {
        bail!("the letter case has changed in {cluster}/{dir}: rename it to {backup}");
    }
    if name != MANIFEST && name.eq_ignore_ascii_case(MANIFEST) {
        bail!("the letter case has changed in {cluster}/{dir}/{name}: rename all files there to lower case");
    }
    Ok(())
}

fn manifest_of(backup: BackupName, bytes: &[u8]) -> Result<Manifest> {
    let manifest = Manifest::decode(bytes).context(MANIFEST)?;
    if (manifest.revision, manifest.after) != (backup.revision, backup.after) {
        bail!("its {MANIFEST} belongs to another backup");
    }
    Ok(manifest)
}

/// The absolute path of the directory `dest`, which `object_store` needs.
fn absolute(dest: &str) -> Result<PathBuf> {
    std::fs::canonicalize(dest).map_err(|error| match error.kind() {
        io::ErrorKind::PermissionDenied => {
            anyhow::Error::new(error).context("this user needs search permission on every parent directory")
        }
        _ => error.into(),
    })
}

/// The directories of the backups in `dir` that have the cluster of `last`, and at least its revision.
fn dirs_from(dir: &std::path::Path, last: BackupName) -> io::Result<Vec<Path>> {
    let cluster = format!("{:016x}", last.cluster);
    let entries = match std::fs::read_dir(dir.join(&cluster)) {
        Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(Vec::new()),
        entries => entries?,
    };
    let is_recent =
        |name: &&str| name.split('-').nth(1).and_then(|revision| revision.parse::<i64>().ok()) >= Some(last.revision);
    let mut dirs = Vec::new();
    for entry in entries {
        dirs.extend(entry?.file_name().to_str().filter(is_recent).map(|name| Path::from(format!("{cluster}/{name}"))));
    }
    Ok(dirs)
}

fn path(backup: BackupName, name: &str) -> Path {
    Path::from(format!("{backup}/{name}"))
}

fn path_beside(cluster: u64, name: &str) -> Path {
    Path::from(format!("{cluster:016x}/{name}"))
}

async fn respond_within<T>(limit: Option<Duration>, request: impl Future<Output = T>) -> io::Result<T> {
    let Some(limit) = limit else { return Ok(request.await) };
    let late = |_| io::Error::new(io::ErrorKind::TimedOut, format!("no valid response within {limit:?}"));
    timeout(limit, request).await.map_err(late)
}

/// The content of `file`. The limit applies to each piece from a bucket, so that a slow link is no failure.
async fn receive(file: GetResult, limit: Option<Duration>) -> io::Result<object_store::Result<Bytes>> {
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

/// Whether the limit of [`Destination::with_read_timeout`] has caused `error`.
pub fn is_timeout(error: &anyhow::Error) -> bool {
    let mut causes = error.chain().filter_map(|cause| match cause.downcast_ref() {
        Some(ArchiveReadError::Io(cause)) => Some(cause),
        _ => cause.downcast_ref::<io::Error>(),
    });
    causes.any(|cause| cause.kind() == io::ErrorKind::TimedOut)
}

fn bucket_of(bucket: &str) -> Result<AmazonS3> {
    let text = |(name, value): (OsString, OsString)| Some((name.into_string().ok()?, value.into_string().ok()?));
    bucket_with(bucket, env::vars_os().filter_map(text))
}

fn bucket_with(bucket: &str, environment: impl Iterator<Item = (String, String)>) -> Result<AmazonS3> {
    // A secret that was made from a file ends with a line feed. The library panics if a header has one.
    let variables = environment.filter(|(name, _)| name.starts_with("AWS_"));
    let variables: BTreeMap<_, _> = variables.map(|(name, value)| (name, value.trim().to_owned())).collect();
    must_have_credentials(|name| variables.contains_key(name))?;
    let mut builder = AmazonS3Builder::new();
    for (name, value) in &variables {
        let Ok(key) = name.to_ascii_lowercase().parse() else { continue };
        ensure!(!value.contains(char::is_control), "{name} contains a line break or another invisible character");
        builder = builder.with_config(key, value);
    }
    builder = with_retries(builder).with_bucket_name(bucket);
    if let Some(timeout) = variables.get(TIMEOUT) {
        builder = builder.with_config(AmazonS3ConfigKey::Client(ClientConfigKey::Timeout), timeout);
    }
    if let Some(endpoint) = ENDPOINTS.into_iter().find_map(|name| variables.get(name)) {
        // An explicit http:// is respected.
        builder = builder.with_allow_http(endpoint.starts_with("http://")).with_endpoint(endpoint);
    }
    Ok(connect(builder)?)
}

/// Dials nothing yet.
fn connect(bucket: AmazonS3Builder) -> object_store::Result<AmazonS3> {
    let key = CustomerKey::default();
    // Not every bucket has `DeleteObjects`, and it reports a rejected delete with the status 200.
    let bucket = bucket.with_disable_bulk_delete(true);
    let bucket = bucket.with_http_connector(https::Connector(key.clone())).build()?;
    key.sign_with(Arc::clone(bucket.credentials()));
    Ok(bucket)
}

/// Fails unless the variables of one kind of credentials are all set.
fn must_have_credentials(is_set: impl Fn(&str) -> bool) -> Result<()> {
    if CREDENTIALS.iter().any(|names| names.iter().all(|name| is_set(name))) {
        return Ok(());
    }
    if is_set(PROFILE) {
        bail!(
            "{PROFILE} is not read: first set the variables for this profile with eval \"$(aws configure \
             export-credentials --format env)\", and AWS_REGION"
        );
    }
    let begun = CREDENTIALS.iter().find(|names| names.iter().any(|name| is_set(name)));
    let missing: Vec<&str> = begun.unwrap_or(&CREDENTIALS[0]).iter().copied().filter(|name| !is_set(name)).collect();
    bail!("the environment has no credentials for the bucket: set {}", missing.join(" and "));
}

/// Sets what a bucket needs that is slow, fails for some minutes, or has Object Lock, which requires checksums.
fn with_retries(bucket: AmazonS3Builder) -> AmazonS3Builder {
    bucket
        .with_retry(RetryConfig { backoff: PAUSES, max_retries: usize::MAX, retry_timeout: RETRY_TIMEOUT })
        .with_config(AmazonS3ConfigKey::Client(ClientConfigKey::Timeout), REQUEST)
        .with_checksum_algorithm(Checksum::SHA256)
}

impl Bucket {
    /// Directories whose names begin with a digit of a cluster's id. The library rejects a whole list if it rejects one name in it, so the
    /// others are not listed.
    async fn cluster_dirs(&self) -> object_store::Result<Vec<Path>> {
        let mut folders = Vec::new();
        for digit in "0123456789abcdefABCDEF".chars() {
            let begin = format!("{}{digit}", self.prefix);
            let mut options = PaginatedListOptions { delimiter: Some("/".into()), ..PaginatedListOptions::default() };
            loop {
                let page = self.store.list_paginated(Some(begin.as_str()), options.clone()).await?;
                folders.extend(page.result.common_prefixes.iter().filter_map(Path::filename).map(Path::from));
                if page.page_token.is_none() {
                    break;
                }
                options.page_token = page.page_token;
            }
        }
        Ok(folders)
    }
}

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

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn credentials_are_complete_or_their_missing_part_is_named() {
        let check = |set: &[&str]| must_have_credentials(|name| set.contains(&name)).map_err(|error| error.to_string());
        for names in CREDENTIALS.iter().copied() {
            assert_eq!(check(names), Ok(()));
        }
        let missing = |set: &[&str]| check(set).expect_err("something is missing");
        assert!(missing(&[]).ends_with("set AWS_ACCESS_KEY_ID and AWS_SECRET_ACCESS_KEY"));
        assert!(missing(&["AWS_WEB_IDENTITY_TOKEN_FILE"]).ends_with("set AWS_ROLE_ARN"));
        assert!(missing(&[PROFILE]).starts_with("AWS_PROFILE is not read"));
    }

    #[tokio::test]
    async fn line_feed_after_a_credential_is_dropped_and_one_within_it_is_rejected() {
        let open = |id: &str| {
            let variables = [("AWS_ACCESS_KEY_ID", id), ("AWS_SECRET_ACCESS_KEY", "secret")];
            bucket_with("bucket", variables.into_iter().map(|(name, value)| (name.to_owned(), value.to_owned())))
        };
        let credential = open("id\n").expect("a bucket").credentials().get_credential().await.expect("it is static");
        assert_eq!(credential.key_id, "id");
        assert!(open("i\nd").is_err_and(|error| error.to_string().starts_with("AWS_ACCESS_KEY_ID contains")));
    }

    #[tokio::test]
    async fn bucket_that_keeps_failing_is_given_up_after_the_read_timeout() {
        let destination = scripted(vec![rejection(503, "SlowDown"); 100]).await;
        let destination = destination.with_read_timeout(Duration::from_millis(200));
        let mut file = destination.read(BACKUP, "keys", 1);
        let read = world::off_thread(move || file.read(&mut [0])).await.expect("it does not panic");
        let errors = [
            destination.find().await.err(),
            destination.find_recent(BACKUP).await.err(),
            destination.get_if_exists(BACKUP, MANIFEST).await.err(),
            read.map_err(|error| ArchiveReadError::from(error).into()).err(),
        ];
        assert!(errors.iter().all(|error| error.as_ref().is_some_and(is_timeout)), "{errors:?}");
    }

    #[tokio::test]
    async fn a_refused_certificate_is_an_error_at_the_first_attempt() {
        use braid_tls::{Acceptor, Socket, TlsCredentials, TlsIdentity, TlsSettings};

        let identity = TlsIdentity::Own { hosts: vec!["127.0.0.1".to_owned()], days: 30 };
        let credentials =
            TlsCredentials::load(TlsSettings { identity, ..TlsSettings::default() }).expect("a certificate");
        let acceptor = Acceptor::new(Arc::new(credentials));
        let port = tokio::net::TcpListener::bind("127.0.0.1:0").await.expect("a free port");
        let bucket = with_retries(AmazonS3Builder::new())
            .with_endpoint(format!("https://{}", port.local_addr().expect("it is bound")))
            .with_bucket_name("bucket")
            .with_access_key_id("id")
            .with_secret_access_key("secret");
        let destination = Destination::within(Arc::new(connect(bucket).expect("a bucket")));
        let second_attempt = async {
            let _first = acceptor.accept(Socket::Tcp(port.accept().await.expect("a connection").0)).await;
            port.accept().await
        };
        let error = tokio::select! {
            found = destination.find() => format!("{:#}", found.expect_err("nobody has signed the certificate")),
            _ = second_attempt => panic!("the request was repeated"),
        };
        assert!(error.starts_with("cannot list backups: the server's certificate "), "{error}");
    }

    /// A bucket that answers its requests with these statuses and bodies, and sends only so many bytes of each.
    async fn scripted(responses: Vec<(u16, String, usize)>) -> Destination {
        use tokio::io::{AsyncBufReadExt as _, AsyncWriteExt as _, BufReader};

        let port = tokio::net::TcpListener::bind("127.0.0.1:0").await.expect("a free port");
        let bucket = with_retries(AmazonS3Builder::new())
            .with_allow_http(true)
            .with_endpoint(format!("http://{}", port.local_addr().expect("it is bound")))
            .with_bucket_name("bucket")
            .with_access_key_id("id")
            .with_secret_access_key("secret");
        tokio::spawn(async move {
            for (status, body, sent) in responses {
                let mut lines = BufReader::new(port.accept().await.expect("a connection").0).lines();
                while lines.next_line().await.expect("a request").is_some_and(|line| !line.is_empty()) {}
                let head =
                    format!("HTTP/1.1 {status} X\r\netag: 1\r\nconnection: close\r\ncontent-length: {}", body.len());
                let response = format!("{head}\r\n\r\n{}", &body[..sent.min(body.len())]);
                lines.into_inner().into_inner().write_all(response.as_bytes()).await.expect("the client waits");
            }
        });
        let store = connect(bucket).expect("a bucket");
        let bucket = Some(Bucket { store: store.clone(), prefix: String::new() });
        Destination { bucket, ..Destination::within(Arc::new(store)) }
    }

    fn rejection(status: u16, code: &str) -> (u16, String, usize) {
        (status, format!("<Error><Code>{code}</Code></Error>"), usize::MAX)
    }

    const BACKUP: BackupName = BackupName { cluster: 7, revision: 5, after: 0, time: 1_700_000_000 };

    #[tokio::test]
    async fn a_listing_that_breaks_off_is_repeated() {
        let listing = |sent| (200, "<ListBucketResult></ListBucketResult>".to_owned(), sent);
        let destination = scripted(vec![listing(10), listing(usize::MAX)]).await;
        assert!(destination.find().await.expect("the second listing is complete").names().is_empty());
    }

    #[tokio::test]
    async fn a_stalled_upload_is_repeated() {
        let destination = scripted(vec![rejection(400, "RequestTimeout"), (200, String::new(), 0)]).await;
        destination.put(BACKUP, "keys", Vec::new()).await.expect("the second attempt succeeds");
    }

    #[tokio::test]
    async fn a_refused_manifest_is_unreadable_unless_the_credentials_are_at_fault() {
        let files = FileSizes::from([(MANIFEST.to_owned(), 1)]);
        for (status, code) in [(403, "InvalidObjectState"), (400, "KMS.DisabledException")] {
            let state = scripted(vec![rejection(status, code)]).await.state(BACKUP, &files).await;
            assert!(matches!(&state, Ok(BackupCompleteness::Unreadable(why)) if why.contains(code)), "{state:?}");
        }
        for (status, code) in [(400, "ExpiredToken"), (403, "InvalidAccessKeyId")] {
            let destination = scripted(vec![rejection(status, code); 3]).await;
            let errors = [
                destination.state(BACKUP, &files).await.err(),
                destination.put(BACKUP, "keys", Vec::new()).await.err(),
                destination.find().await.err(),
            ];
            assert!(
                errors.iter().all(|error| error.as_ref().is_some_and(https::are_credentials_invalid)),
                "{errors:?}"
            );
        }
    }

    #[tokio::test]
    async fn a_rejection_that_is_not_about_the_file_makes_no_backup_unreadable() {
        let files = FileSizes::from([(MANIFEST.to_owned(), 1)]);
        let throttled = scripted(vec![rejection(400, "KMS.ThrottlingException"), rejection(404, "NoSuchKey")]).await;
        assert_eq!(throttled.state(BACKUP, &files).await.expect("it is repeated"), BackupCompleteness::Gone);
        let skewed = scripted(vec![rejection(403, "RequestTimeTooSkewed")]).await;
        skewed.state(BACKUP, &files).await.expect_err("the manifest may be readable");
    }

    #[tokio::test]
    async fn recent_backups_are_listed_without_older_ones() {
        let dir = tempfile::tempdir().expect("a directory");
        let in_dir = Destination::open(&dir.path().display().to_string(), false).expect("a directory");
        let at = |revision, seconds| BackupName { revision, time: BACKUP.time + seconds, ..BACKUP };
        let all = [at(3, -9_000), at(4, -1), BACKUP, at(6, -60), at(10, 5), BackupName { cluster: 8, ..BACKUP }];
        for destination in [in_dir, Destination::within(Arc::new(object_store::memory::InMemory::new()))] {
            assert_eq!(destination.find_recent(BACKUP).await.expect("it is empty").names(), []);
            for name in all {
                destination.put(name, MANIFEST, vec![1]).await.expect("room");
            }
            assert_eq!(destination.find_recent(BACKUP).await.expect("it can be listed").names(), all[2..5]);
        }
    }

    #[test]
    fn a_part_of_a_place_leads_to_all_of_it() {
        let backup = BackupName { cluster: 7, revision: 5, after: 0, time: 1_797_775_200 };
        assert_eq!(dest_around(&format!("s3://bucket/of/{backup}/")), Some("s3://bucket/of"));
        assert_eq!(dest_around(&format!("/backup/{:016x}", backup.cluster)), Some("/backup"));
        assert_eq!(["/backup/braid", "braid", "/"].map(dest_around), [None; 3]);
    }

    #[tokio::test]
    async fn a_backup_whose_letters_have_changed_is_named_and_not_overlooked() {
        let backup = BackupName { cluster: 0xab, revision: 5, after: 0, time: 1_797_775_200 };
        let (cluster, dir) = ("00000000000000ab", backup.dir_name());
        let found = async |path: String| {
            let store = object_store::memory::InMemory::new();
            store.put(&Path::from(path), PutPayload::from_static(b"{}")).await.expect("room");
            Destination::within(Arc::new(store)).find().await.map_err(|error| format!("{error:#}"))
        };
        assert_eq!(found(format!("{backup}/{MANIFEST}")).await.expect("as it was written").names(), [backup]);
        let right = format!("rename it to {backup}");
        let changed = format!("{}/{dir}", cluster.to_uppercase());
        let error = found(format!("{changed}/{MANIFEST}")).await.expect_err(&changed);
        assert!(error.contains(&changed) && error.ends_with(&right), "{error}");
        // Nothing builds on a backup whose own name is unknown, so the next run makes a new one.
        let unknown = format!("{cluster}/{}/{MANIFEST}", dir.to_lowercase());
        assert!(found(unknown).await.expect("other backups can be used").names().is_empty());
        let error = found(format!("{backup}/MANIFEST")).await.expect_err("its files are renamed");
        assert!(error.ends_with("rename all files there to lower case"), "{error}");
    }

    #[tokio::test]
    async fn folders_that_are_no_clusters_are_not_opened() {
        let dest = tempfile::tempdir().expect("a folder");
        let backup = BackupName { cluster: 7, revision: 5, after: 0, time: 1_797_775_200 };
        let destination = Destination::open(&dest.path().display().to_string(), false).expect("a folder");
        destination.put(backup, "keys", vec![1]).await.expect("room");
        // Reading this one fails, even for root.
        std::fs::create_dir(dest.path().join("lost+found")).expect("room");
        std::os::unix::fs::symlink("loop", dest.path().join("lost+found/loop")).expect("room");
        assert_eq!(destination.find().await.expect("it can be listed").names(), [backup]);
    }
}
