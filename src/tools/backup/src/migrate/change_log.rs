//! Changes of the old side while its snapshot is being copied. A watch that is opened before the snapshot is taken writes them to a file.
//!
//! etcd may compact several times before the new side has the snapshot. An open watch is not affected by that, but a watch opened later
//! would find its start compacted. Once the new side has everything in the file, it follows the same watch.
//!
//! The file is a sequence of transactions: length 4 │ CRC-32C 4 │ `RestoredTxn`, with little-endian numbers. When the command is restarted,
//! it continues after the last complete one.

use std::fs::{self, File};
use std::io::{self, Write as _};
use std::os::unix::fs::{FileExt as _, OpenOptionsExt as _};
use std::path::{Path, PathBuf};

use anyhow::{Context as _, Result};
use braid_command::client::{CommandClient, EndpointSession};
use braid_proto::pb::RestoredTxn;
use braid_world::backoff::Backoff;
use braid_world::durable::BulkWriter;
use prost::Message as _;
use tokio::sync::watch;
use tokio::task::JoinHandle;
use tokio::time::sleep;

use super::clusters::OLD;
use super::events::{ChangeBatch, SideWatch};
use super::interruption::Interruption;

/// Size of the header before each transaction.
const HEAD: usize = 8;
/// Approximate number of bytes per read.
const PIECE_BYTES: usize = 1 << 20;
/// Pause between retries while the old side does not answer.
const BACKOFF: Backoff = Backoff::from_millis(1_000, 2_000);

/// The file, and the watch that writes it.
pub struct ChangeLog {
    place: PathBuf,
    writer: Option<ChangeLogWriter>,
}

struct ChangeLogWriter {
    task: JoinHandle<Result<SideWatch, Interruption>>,
    /// Set to true to ask for the watch.
    wish: watch::Sender<bool>,
}

impl Drop for ChangeLogWriter {
    fn drop(&mut self) {
        self.task.abort();
    }
}

impl ChangeLog {
    /// Starts a new file with the changes after `revision`. The watch is open when this returns.
    pub async fn begin(old: CommandClient, place: PathBuf, revision: i64) -> Result<Self> {
        let file = File::options().create(true).write(true).truncate(true).mode(0o600).open(&place);
        let file = file.with_context(|| format!("cannot write {}", place.display()))?;
        Self::write(old, place, file, revision).await
    }

    /// Continues the file of an earlier command. `None` if there is none, or if the new side, which has everything up to `revision`, has
    /// all of it. The snapshot has everything up to `base`.
    pub async fn resume(old: CommandClient, place: PathBuf, revision: i64, base: i64) -> Result<Option<Self>> {
        let failed = || format!("cannot use {}", place.display());
        let file = match File::options().read(true).write(true).open(&place) {
            Err(error) if error.kind() == io::ErrorKind::NotFound => return Ok(None),
            file => file.with_context(failed)?,
        };
        let mut reader = ChangeLogReader { file: file.try_clone().with_context(failed)?, at: 0, after: 0 };
        while reader.next().with_context(failed)?.is_some() {}
        let Some(after) = continues_after(reader.after, revision, base) else {
            fs::remove_file(&place).with_context(failed)?;
            return Ok(None);
        };
        // Removes the incomplete transaction that was being written when the command ended.
        file.set_len(reader.at).with_context(failed)?;
        io::Seek::seek(&mut &file, io::SeekFrom::End(0)).with_context(failed)?;
        Ok(Some(Self::write(old, place, file, after).await?))
    }

    async fn write(old: CommandClient, place: PathBuf, file: File, revision: i64) -> Result<Self> {
        let events = old.call_with_retry(async |session| match open(&session, revision).await {
            Ok(events) => Ok(Ok(events)),
            Err(Interruption::Old(status) | Interruption::New(status)) => Err(status),
            Err(Interruption::Ended(error)) => Ok(Err(error)),
        });
        let events = events.await.context(OLD)??;
        let (wish, wanted) = watch::channel(false);
        let task = tokio::spawn(write(old, events, BulkWriter::new(file), revision, wanted));
        Ok(Self { place, writer: Some(ChangeLogWriter { task, wish }) })
    }
}

/// The revision after which a file that ends at `written` continues; `None` if it is no longer needed. Until the new side has the snapshot,
/// the watch must be open even if the file has nothing after the snapshot yet.
fn continues_after(written: i64, revision: i64, base: i64) -> Option<i64> {
    (revision < base || revision < written).then_some(written.max(base))
}

/// Opens a watch, and waits until the old side has registered it.
async fn open(session: &EndpointSession, revision: i64) -> Result<SideWatch, Interruption> {
    let mut events = SideWatch::of_old(session, revision).await?;
    // The first response only confirms the creation.
    events.next().await?;
    Ok(events)
}

/// Writes `events` to the file until the watch is asked for.
async fn write(
    old: CommandClient,
    mut events: SideWatch,
    mut file: BulkWriter,
    mut revision: i64,
    mut wanted: watch::Receiver<bool>,
) -> Result<SideWatch, Interruption> {
    loop {
        let told = tokio::select! {
            told = events.next() => told,
            _ = wanted.wait_for(|wanted| *wanted) => return Ok(events),
        };
        let mut status = match told {
            Ok(told) => {
                for txn in told.txns {
                    revision = txn.revision;
                    file.write_all(&frame(&txn)).context("cannot write the old side's change log")?;
                }
                continue;
            }
            Err(Interruption::Old(status)) => status,
            Err(broken) => return Err(broken),
        };
        let mut backoff = BACKOFF;
        events = loop {
            if let Some(why) = old.must_end(&status) {
                return Err(Interruption::Ended(why.context(OLD)));
            }
            old.skip_endpoint();
            sleep(backoff.advance()).await;
            let opened = match old.session().await {
                Ok(session) => open(&session, revision).await,
                Err(status) => Err(Interruption::Old(status)),
            };
            match opened {
                Ok(events) => break events,
                Err(Interruption::Old(why)) => status = why,
                Err(broken) => return Err(broken),
            }
        };
    }
}

fn frame(txn: &RestoredTxn) -> Vec<u8> {
    let body = txn.encode_to_vec();
    let head = [body.len() as u32, crc32c::crc32c(&body)].map(u32::to_le_bytes).concat();
    [head, body].concat()
}

/// Reads the file while it grows.
struct ChangeLogReader {
    file: File,
    /// Position of the next transaction.
    at: u64,
    /// Revision of the last transaction that was read or skipped.
    after: i64,
}

impl ChangeLogReader {
    fn open(place: &Path, revision: i64) -> io::Result<Self> {
        Ok(Self { file: File::open(place)?, at: 0, after: revision })
    }

    /// Returns whole transactions, in order; `None` if there are no more at the moment.
    fn next(&mut self) -> io::Result<Option<ChangeBatch>> {
        let (mut txns, mut bytes) = (Vec::new(), 0);
        while bytes < PIECE_BYTES {
            let Some((txn, length)) = self.txn()? else { break };
            self.at += length as u64;
            if txn.revision > self.after {
                self.after = txn.revision;
                bytes += length;
                txns.push(txn);
            }
        }
        Ok((!txns.is_empty()).then_some(ChangeBatch { txns, newest: self.after, bytes, is_report: false }))
    }

    fn txn(&self) -> io::Result<Option<(RestoredTxn, usize)>> {
        let mut head = [0; HEAD];
        if !is_read(self.file.read_exact_at(&mut head, self.at))? {
            return Ok(None);
        }
        let [length, check] = [0, 4].map(|at| u32::from_le_bytes(std::array::from_fn(|byte| head[at + byte])));
        // After a failure of the machine, the file may end with zeros or with garbage. Do not allocate memory for a length from there.
        if length == 0 || self.file.metadata()?.len() < self.at + HEAD as u64 + u64::from(length) {
            return Ok(None);
        }
        let mut body = vec![0; length as usize];
        let is_whole = is_read(self.file.read_exact_at(&mut body, self.at + HEAD as u64))?;
        if !is_whole || crc32c::crc32c(&body) != check {
            return Ok(None);
        }
        let txn = RestoredTxn::decode(&body[..]).map_err(io::Error::other)?;
        Ok(Some((txn, HEAD + body.len())))
    }
}

/// Returns false if the file ended too early.
fn is_read(read: io::Result<()>) -> io::Result<bool> {
    match read {
        Err(error) if error.kind() == io::ErrorKind::UnexpectedEof => Ok(false),
        read => read.map(|()| true),
    }
}

/// The changes of the old side: first from the file, if there is one, then live.
pub struct OldSideChanges<'a> {
    change_log: &'a mut Option<ChangeLog>,
    session: &'a EndpointSession,
    file: Option<ChangeLogReader>,
    live: Option<SideWatch>,
    after: i64,
}

impl<'a> OldSideChanges<'a> {
    /// `paused` is from [`Self::into_watch`].
    pub async fn after(
        revision: i64,
        change_log: &'a mut Option<ChangeLog>,
        paused: Option<SideWatch>,
        session: &'a EndpointSession,
    ) -> Result<Self, Interruption> {
        let file = change_log.as_ref().map(|change_log| {
            let opened = ChangeLogReader::open(&change_log.place, revision);
            opened.with_context(|| format!("cannot read {}", change_log.place.display()))
        });
        let live = match paused {
            _ if file.is_some() => None,
            Some(paused) if paused.revision() <= revision => Some(paused),
            _ => Some(SideWatch::of_old(session, revision).await?),
        };
        Ok(Self { change_log, session, file: file.transpose()?, live, after: revision })
    }

    /// Whether the file has been read, and the watch is open.
    pub fn is_live(&self) -> bool {
        self.file.is_none() && self.live.is_some()
    }

    pub fn into_watch(self) -> Option<SideWatch> {
        self.live
    }

    /// Asks the old side for its progress, once the file has been read.
    pub fn request_progress(&self) {
        self.live.iter().for_each(SideWatch::request_progress);
    }

    /// The next changes. Cancel-safe.
    pub async fn next(&mut self) -> Result<ChangeBatch, Interruption> {
        loop {
            if let Some(file) = &mut self.file {
                if let Some(told) = file.next().context("cannot read the old side's change log")? {
                    self.after = file.after;
                    return Ok(told);
                }
                match self.change_log.as_mut().and_then(|change_log| change_log.writer.as_mut()) {
                    Some(writer) => {
                        writer.wish.send_replace(true);
                        let ended = (&mut writer.task).await;
                        if let Some(change_log) = self.change_log.as_mut() {
                            change_log.writer = None;
                        }
                        // The writer may have written more before it ended.
                        self.live = Some(ended.map_err(anyhow::Error::from)??);
                    }
                    None => self.file = None,
                }
                continue;
            }
            if let Some(live) = &mut self.live {
                return live.next().await;
            }
            self.live = Some(SideWatch::of_old(self.session, self.after).await?);
        }
    }

    /// The new side has everything up to `revision`. Deletes the file if that is all of it.
    pub fn reached(&mut self, revision: i64) {
        if self.file.is_none()
            && revision >= self.after
            && let Some(change_log) = self.change_log.take()
        {
            _ = fs::remove_file(change_log.place);
        }
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    fn revisions(told: Option<ChangeBatch>) -> Vec<i64> {
        told.map_or_else(Vec::new, |told| told.txns.iter().map(|txn| txn.revision).collect())
    }

    #[test]
    fn the_watch_stays_open_until_the_snapshot_is_copied() {
        // The snapshot ends at 50.
        let after = |written, revision| continues_after(written, revision, 50);
        assert_eq!([after(0, 0), after(45, 0), after(45, 49), after(60, 20)], [Some(50), Some(50), Some(50), Some(60)]);
        assert_eq!([after(60, 50), after(60, 59)], [Some(60); 2]);
        assert_eq!([after(0, 50), after(60, 60), after(60, 70)], [None; 3]);
    }

    #[test]
    fn what_is_written_is_read_up_to_where_it_is_whole() {
        let dir = tempfile::tempdir().expect("a folder");
        let place = dir.path().join("changes");
        let txn = |revision| frame(&RestoredTxn { revision, changes: Vec::new() });
        fs::write(&place, [txn(5), txn(7), txn(9)].concat()).expect("room");
        let mut reader = ChangeLogReader::open(&place, 5).expect("a file");
        assert_eq!(revisions(reader.next().expect("readable")), [7, 9]);
        assert!(reader.next().expect("readable").is_none());
        let whole = reader.at;
        let mut file = File::options().append(true).open(&place).expect("a file");
        let more = txn(1_000);
        for cut in 1..more.len() {
            file.write_all(&more[..cut]).expect("room");
            assert!(reader.next().expect("readable").is_none(), "cut after {cut} bytes");
            assert_eq!(reader.at, whole);
            file.set_len(whole).expect("it gets shorter");
        }
        file.write_all(&[0; 100]).expect("room");
        assert!(reader.next().expect("readable").is_none());
        assert_eq!(reader.at, whole, "zeros are no transactions");
        file.set_len(whole).expect("it gets shorter");
        file.write_all(&more).expect("room");
        assert_eq!(revisions(reader.next().expect("readable")), [1_000]);
    }
}
