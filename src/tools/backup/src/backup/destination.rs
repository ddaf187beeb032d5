//! The directory or bucket with the backups, behind one interface. Files appear as a whole or not at all.

use std::collections::BTreeMap;
use std::fs::File;
use std::io;
use std::os::unix::fs::FileExt as _;
use std::path::PathBuf;
use std::pin::pin;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::Duration;

use anyhow::{Context as _, Result, bail};
use braid_archive::manifest::{MANIFEST, Manifest};
use braid_archive::name::{BackupName, cluster_of};
use braid_world::{durable, world};
use bytes::Bytes;
use object_store::local::LocalFileSystem;
use object_store::path::Path;
use object_store::prefix::PrefixStore;
use object_store::{ObjectMeta, ObjectStore, ObjectStoreExt as _, PutPayload};
use rustix::fs::{Mode, OFlags};
use tokio::time::timeout;
use tokio_stream::StreamExt as _;

use self::bucket::{Bucket, RETRY_TIMEOUT, bucket_of};
use self::reader::{CHUNK, receive, respond_within};
pub use self::reader::{ObjectReader, is_timeout};
use super::file_writer::{BackupFileWriter, clear, explain_sync, settle_name};
use super::upload::{AbortingUploads, Upload};
use super::{https, note};
use crate::simulated;

mod bucket;
mod reader;

/// Prefix of a bucket's URL.
pub const S3: &str = "s3://";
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

    /// Whether `cluster` has a directory here. Lists no backups.
    pub async fn has_cluster(&self, cluster: u64) -> Result<bool> {
        let dirs = self.dirs().await.with_context(|| format!("cannot list {}", self.shown))?;
        Ok(dirs.iter().any(|dir| cluster_of(dir.as_ref()) == Some(cluster)))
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

    /// Lets the directory's owner read such a file, if root has written it. The directory still keeps other users out.
    pub async fn share_beside(&self, cluster: u64, name: &str) -> Result<()> {
        let Some(dir) = &self.dir else { return Ok(()) };
        let path = path_beside(cluster, name);
        let file = dir.join(path.as_ref());
        // The owner could have replaced the file by a link to one of root's.
        let flags = OFlags::RDONLY | OFlags::NOFOLLOW | OFlags::NONBLOCK;
        let share = move || rustix::fs::fchmod(rustix::fs::open(file, flags, Mode::empty())?, Mode::from(0o644));
        world::off_thread(share).await?.with_context(|| format!("cannot make {}/{path} readable", self.shown))
    }

    pub async fn get_beside(&self, cluster: u64, name: &str) -> Result<Option<Bytes>> {
        self.get_at(path_beside(cluster, name)).await
    }

    /// Returns a reader for a large file, for threads that may block.
    pub fn read(&self, backup: BackupName, name: &str, bytes: u64) -> ObjectReader {
        let timeout = self.read_timeout.filter(|_| self.bucket.is_some());
        ObjectReader::start(Arc::clone(&self.store), path(backup, name), bytes, timeout)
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
            let path = path(backup, name);
            match self.store.delete(&path).await {
                // Another run has deleted it.
                Ok(()) | Err(object_store::Error::NotFound { .. }) => {}
                Err(error) => return Err(error).with_context(|| format!("cannot delete {}/{path}", self.shown)),
            }
        }
        Ok(())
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

#[cfg(test)]
mod tests;
