//! Sends one raft snapshot: the frame, then its files in chunks, within the process's limit.

use std::fs::File;
use std::io::{self, Read as _};
use std::path::{Path, PathBuf};
use std::sync::Arc;
use std::time::Duration;

use braid_common::pool::{Peer, explain};
use braid_proto::pb::raft_client::RaftClient;
use braid_proto::pb::{Domain, RaftFrame, SnapshotChunk};
use braid_world::pace::Pace;
use braid_world::world;
use bytes::Bytes;
use metrics::counter;
use tokio::sync::mpsc;
use tokio::time::timeout;
use tokio_stream::wrappers::ReceiverStream;

use super::receive::{self, Intake};
use super::{AddressBook, LocalRegistry, MESSAGE_BYTES_MAX, name};
use crate::meters::SendMeters;

/// Most bytes of one chunk.
const CHUNK_BYTES: usize = 512 << 10;
/// If a receiver accepts no chunk for this long, sending fails. Longer than the time for which a receiver may let a snapshot wait.
const STALL: Duration = Duration::from_secs(45);
/// How long the receiver may take after the last chunk: it syncs all files.
const FINISH: Duration = Duration::from_secs(120);

const _: () = assert!(STALL.as_secs() > receive::PLACE_TIMEOUT.as_secs());

/// Reports the result of a snapshot exactly once, even if its task is dropped with the runtime.
pub(super) struct ReportOnce(Option<Done>);

type Done = Box<dyn FnOnce(Result<(), String>) + Send>;

impl ReportOnce {
    pub(super) fn new(done: Done) -> Self {
        ReportOnce(Some(done))
    }

    pub(super) fn is(mut self, result: Result<(), String>) {
        if let Some(done) = self.0.take() {
            done(result);
        }
    }
}

impl Drop for ReportOnce {
    fn drop(&mut self) {
        if let Some(done) = self.0.take() {
            done(Err("the process is stopping".into()));
        }
    }
}

pub(super) struct SendSnapshot {
    pub(super) frame: RaftFrame,
    pub(super) files: Vec<PathBuf>,
    pub(super) book: AddressBook,
    pub(super) local: LocalRegistry,
    pub(super) pace: Arc<Pace>,
}

impl SendSnapshot {
    pub(super) async fn run(self) -> Result<(), String> {
        let domain = Domain::try_from(self.frame.domain).map_err(|error| error.to_string())?;
        let to = self.frame.to_host;
        // The receiver refuses a manifest that cannot be read.
        let is_repair = receive::manifest(&self.frame).is_ok_and(|manifest| manifest.is_repair);
        match self.local.get(domain, to) {
            Some(inbound) => {
                let mut intake = Intake::start(self.frame, inbound).map_err(|status| status.message().to_owned())?;
                for (index, path) in self.files.iter().enumerate() {
                    let mut file = Reader::open(path).await?;
                    while let Some(data) = file.next(self.pace.piece()).await? {
                        self.pace.take(data.len(), is_repair).await;
                        if !intake.take(index as u32, data).await {
                            break;
                        }
                    }
                }
                intake.finish().await.map_err(|status| status.message().to_owned())
            }
            None => {
                let sent = SendMeters::to(domain, to);
                let address = self
                    .book
                    .get(domain, to)
                    .ok_or_else(|| format!("the address of {} is unknown", name(domain, to)))?;
                self.over_the_network(&address, &sent, is_repair).await
            }
        }
    }

    async fn over_the_network(self, address: &str, sent: &SendMeters, is_repair: bool) -> Result<(), String> {
        let channel = Peer::at(address).connect().await.map_err(|error| explain(&error))?;
        let (chunks, body) = mpsc::channel(2);
        let mut client = RaftClient::new(channel).max_encoding_message_size(MESSAGE_BYTES_MAX);
        let call = client.snapshot(ReceiverStream::new(body));
        tokio::pin!(call);
        // The receiver's response comes first, because it says why the receiver has stopped accepting chunks.
        let fed = tokio::select! {
            biased;
            answer = &mut call => return judge(answer),
            fed = self.feed(chunks, sent, is_repair) => fed,
        };
        match fed {
            Ok(()) => match timeout(FINISH, call).await {
                Ok(answer) => judge(answer),
                Err(_) => Err(format!("{address} did not finish the snapshot in {FINISH:?}")),
            },
            Err(why) => Err(why),
        }
    }

    /// Sends the frame and all files to `chunks`, and closes it at the end. After an error here, the receiver may see an end as well. It
    /// compares what has arrived with the manifest, and refuses it.
    async fn feed(self, chunks: mpsc::Sender<SnapshotChunk>, sent: &SendMeters, is_repair: bool) -> Result<(), String> {
        put(&chunks, SnapshotChunk { head: Some(self.frame), ..Default::default() }).await?;
        for (index, path) in self.files.iter().enumerate() {
            let mut file = Reader::open(path).await?;
            while let Some(data) = file.next(self.pace.piece()).await? {
                self.pace.take(data.len(), is_repair).await;
                counter!("braid_snapshot_sent_bytes_total").increment(data.len() as u64);
                sent.bytes.increment(data.len() as u64);
                put(&chunks, SnapshotChunk { head: None, file: index as u32, data }).await?;
            }
        }
        Ok(())
    }
}

async fn put(chunks: &mpsc::Sender<SnapshotChunk>, chunk: SnapshotChunk) -> Result<(), String> {
    match timeout(STALL, chunks.send(chunk)).await {
        Ok(Ok(())) => Ok(()),
        // The call has ended. It is polled at the same time, and says why.
        Ok(Err(_)) => std::future::pending().await,
        Err(_) => Err(format!("the receiver took no data for {STALL:?}")),
    }
}

fn judge<T>(answer: Result<tonic::Response<T>, tonic::Status>) -> Result<(), String> {
    answer.map(|_| ()).map_err(|status| match status.message() {
        "" => format!("{:?}", status.code()),
        message => message.to_owned(),
    })
}

/// Reads a file in chunks.
struct Reader {
    /// `None` after a failed read.
    file: Option<File>,
    path: String,
}

impl Reader {
    async fn open(path: &Path) -> Result<Self, String> {
        let path_text = path.display().to_string();
        let path = path.to_owned();
        let file = off_thread(move || File::open(path)).await.map_err(|error| format!("{path_text}: {error}"))?;
        Ok(Reader { file: Some(file), path: path_text })
    }

    /// The next chunk, of `piece` bytes at most; `None` at the end.
    async fn next(&mut self, piece: usize) -> Result<Option<Bytes>, String> {
        let bytes = piece.min(CHUNK_BYTES);
        let Some(mut file) = self.file.take() else { return Ok(None) };
        let read = off_thread(move || {
            let mut chunk = Vec::with_capacity(bytes);
            (&mut file).take(bytes as u64).read_to_end(&mut chunk)?;
            Ok((file, chunk))
        });
        let (file, chunk) = read.await.map_err(|error| format!("{}: {error}", self.path))?;
        self.file = Some(file);
        Ok((!chunk.is_empty()).then(|| chunk.into()))
    }
}

/// Reads without blocking the connection.
async fn off_thread<T: Send + 'static>(read: impl FnOnce() -> io::Result<T> + Send + 'static) -> io::Result<T> {
    world::off_thread(read).await.map_err(io::Error::other).flatten()
}
