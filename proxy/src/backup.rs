//! Maintenance.Snapshot: a file with all data of the cluster at one revision, which etcd can read.
//!
//! ```text
//!  bound R ─► regions: pages of versions up to R, by key ─► spool: sorted by revision, on disk ─► snapshot_file ─► client
//!               ▲                                              │ compacted so far                  ▲
//!  hold R ──────┘ leases, users and roles ─────────────────────┴───────────────────────────────────┘
//! ```
//!
//! 1. Take a bound R. From then on, a hold keeps what reads at R need, so a backup may take longer than history is kept.
//! 2. Read all versions of all keys up to R, from several regions in parallel and from any replica. Changes of the regions do not matter,
//!    because a read at R returns the same everywhere.
//! 3. etcd sorts versions by revision, so they are sorted on disk (`spool`), with memory for a single run.
//! 4. Write the file while it is being sent (`snapshot_file`).
//!
//! If a compaction overtakes R anyway, because it was requested with `--physical` or because a disk is full, the backup fails rather than
//! having gaps.

use std::collections::{BTreeMap, HashSet};
use std::sync::Arc;
use std::time::Duration;

use braid_auth::{AuthRowKey, AuthStore};
use braid_control::pb::FollowUsersRequest;
use braid_proto::etcd::etcdserverpb::SnapshotResponse;
use braid_proto::key::{KeyRange, all_leases};
use braid_proto::pb::{VersionPlace, VersionsRequest, VersionsResponse, region_request, region_response};
use braid_proto::{election_timing, error};
use braid_snapshot::spool::{MERGE_BYTES, RUN_BYTES, Spool, Spooled};
use braid_snapshot::writer::SnapshotFileMetadata;
use braid_store_client::RequestContext;
use braid_store_client::deadline::{Timeouts, lost_after};
use braid_store_client::read_revision::{self, ReadBound};
use braid_store_client::regions::{CallError, RegionCall};
use braid_world::low_priority::at_low_priority;
use futures::future::BoxFuture;
use futures::stream::{self, BoxStream, StreamExt, TryStreamExt};
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;
use tonic::{Code, Status};

use crate::context::ProxyContext;
use crate::heartbeat::closure::RESTORING;
use crate::lease::list;
use crate::store_response::unexpected;

pub mod archival;
pub(crate) mod auth_changes;
pub(crate) mod history_hold;
pub(crate) mod settings;
mod snapshot_file;

use snapshot_file::FileStream;

/// The messages for the client.
pub type SnapshotResponses = BoxStream<'static, Result<SnapshotResponse, Status>>;

/// See [`timeouts`].
const STEP_TIMEOUT: Duration = Duration::from_secs(60);
/// Regions that are read in parallel. Fewer are enough to keep the disk under the spool busy.
const FANOUT: usize = 4;
/// Pages waiting for the spool, in addition to those being read.
const PAGES_READY: usize = 2;
/// Messages waiting for the client.
const ANSWERS_READY: usize = 4;
/// TTL in seconds of a lease that has keys in a backup, but had ended when leases were read.
const ENDED_TTL: i64 = 1;

/// Time limit for a region or placement to process one request of a backup or a restore, also if it has no leader at first.
pub(crate) fn timeouts() -> Timeouts {
    Timeouts::within(election_timing::plus_elections(STEP_TIMEOUT))
}

/// The context of one such step at a region or the sequencer.
pub(crate) fn step() -> RequestContext {
    RequestContext::internal(election_timing::plus_elections(STEP_TIMEOUT))
}

/// Makes a backup and sends it. Stops if the client disconnects.
pub fn serve(context: Arc<ProxyContext>) -> SnapshotResponses {
    let (responses, sent) = mpsc::channel(ANSWERS_READY);
    tokio::spawn(async move {
        let made = tokio::select! {
            biased;
            () = responses.closed() => return,
            made = make(&context, responses.clone()) => made,
        };
        if let Err(why) = made {
            tracing::warn!(why = why.message(), "backup failed");
            _ = responses.send(Err(without_retry(why))).await;
        }
    });
    ReceiverStream::new(sent).boxed()
}

/// Makes the error of a snapshot final. etcd's clients silently repeat the request after `UNAVAILABLE`, so they would appear to hang.
pub(crate) fn without_retry(why: Status) -> Status {
    if why.code() != Code::Unavailable {
        return why;
    }
    Status::failed_precondition(format!(
        "braid: cannot take a snapshot ({}): it needs a quorum of the members and of every region; if that is permanently lost, see \
         `braid admin recover` and docs/operations/recover.md",
        why.message()
    ))
}

/// Fails during a restore or a move from etcd, or if that was not completed: a backup would have only a part of the keys. And `braid
/// backup follow` would watch the regions, which then reject the rest of the restore.
async fn must_be_whole(context: &ProxyContext) -> Result<(), Status> {
    context.must_be_filled().await?;
    if context.heartbeater.status().restoring { Err(RESTORING.into()) } else { Ok(()) }
}

async fn make(context: &ProxyContext, responses: mpsc::Sender<Result<SnapshotResponse, Status>>) -> Result<(), Status> {
    // With the code UNAVAILABLE, etcd's clients would repeat the request for ever.
    must_be_whole(context).await.map_err(|why| Status::failed_precondition(why.message()))?;
    let _charge = context.budget().take(run_bytes(context) + MERGE_BYTES)?;
    let leaderless = async {
        // After a restart of the whole cluster, the first election may still be running.
        if !context.heartbeater.status().has_response() {
            tokio::time::sleep(lost_after()).await;
        }
        context.heartbeater.leaderless().await;
    };
    let bound = tokio::select! {
        biased;
        bound = read_revision::take(&context.sequencer, step()) => bound?,
        () = leaderless => return Err(error::NO_LEADER.into()),
    };
    context.heartbeater.begin_backup(bound.revision);
    let read = async {
        // Leases and users have no revisions, so they are read as close to the bound as possible.
        let (leases, users) = (leases(context, HashSet::new()).await?, users(context).await?);
        Ok::<_, Status>((leases, users, collect(context, bound).await?))
    };
    let (mut leases, users, spooled) = tokio::select! {
        biased;
        read = read => read?,
        never = history_hold::keep(context, bound.revision) => match never {},
    };
    // etcd's format cannot say that a lease has ended.
    leases.values_mut().for_each(|ttl| *ttl = ttl.abs());
    for id in spooled.leases() {
        leases.entry(id as u64).or_insert(ENDED_TTL);
    }
    let member = context.config.member_id;
    let compacted = bound.compacted.max(spooled.floor());
    if compacted > bound.revision {
        return Err(overtaken(bound.revision, compacted));
    }
    let contents = SnapshotFileMetadata { revision: bound.revision, compacted, leases, users, member };
    let header = context.header(bound.revision);
    let written = at_low_priority(move || contents.write(spooled, |left| FileStream { responses, header, left })).await;
    written.flatten().map_err(|error| not_spooled(&error))
}

/// How much of a backup is sorted in memory at a time.
fn run_bytes(context: &ProxyContext) -> usize {
    RUN_BYTES.min(context.budget().limit() / 8)
}

/// Reads everything into a spool.
async fn collect(context: &ProxyContext, bound: ReadBound) -> Result<Spooled, Status> {
    let (sender, mut read) = mpsc::channel(PAGES_READY);
    let pages = PageSink { sender, block_compacted: None };
    let mut spool =
        Spool::new(context.config.spool.clone().unwrap_or_else(std::env::temp_dir)).with_runs_of(run_bytes(context));
    let spooling = at_low_priority(move || {
        while let Some(page) = read.blocking_recv() {
            spool.add(page.versions)?;
        }
        spool.finish()
    });
    let reading = async {
        let floor = versions(context, KeyRange::user(b"", &[0]), bound.revision, &pages).await;
        drop(pages);
        floor
    };
    let (spooled, floor) = tokio::join!(spooling, reading);
    // If the spool has failed, the readers only know that their receiver is gone.
    let spooled = spooled.flatten().map_err(|error| not_spooled(&error))?;
    Ok(spooled.above(floor?))
}

/// Where pages go, and in which form.
struct PageSink {
    sender: mpsc::Sender<VersionsResponse>,
    /// See [`VersionsRequest::block_compacted`].
    block_compacted: Option<i64>,
}

/// Reads all versions in `span`. Returns the revision up to which compaction has removed some.
fn versions<'a>(
    context: &'a ProxyContext,
    span: KeyRange,
    revision: i64,
    pages: &'a PageSink,
) -> BoxFuture<'a, Result<i64, Status>> {
    Box::pin(async move {
        let found = context.regions.split_by_region(&span, step()).await?;
        let read: Vec<_> =
            found.into_iter().map(|(_, piece)| read_piece(context, piece, None, revision, pages)).collect();
        stream::iter(read).buffer_unordered(FANOUT).try_fold(0, async |floor, next| Ok(i64::max(floor, next))).await
    })
}

/// The same for `piece`, which belonged to a single region when it was looked up. `before` applies to its first key: only older versions
/// are read.
async fn read_piece(
    context: &ProxyContext,
    mut piece: KeyRange,
    mut before: Option<VersionPlace>,
    revision: i64,
    pages: &PageSink,
) -> Result<i64, Status> {
    let mut floor = 0;
    loop {
        let (start, end) = (piece.start.clone(), piece.end.clone());
        let op = region_request::Op::Versions(VersionsRequest {
            revision,
            start,
            end,
            before,
            hold: false,
            block_compacted: pages.block_compacted,
        });
        let within = |range: &KeyRange| range.contains_range(&piece);
        let region_call = RegionCall { anchor: &piece.start, within, op: &op };
        let page = match context
            .regions
            .call(region_call, step().with_timeouts(timeouts().prolongable()).reporting_lost_regions())
            .await
        {
            Ok(region_response::Result::Versions(page)) => page,
            Ok(other) => return Err(unexpected(other)),
            Err(CallError::Failed(status)) => return Err(status),
            Err(CallError::Spread | CallError::TooLarge) => {
                return read_in_order(context, piece, before, revision, pages).await.map(|it| it.max(floor));
            }
        };
        floor = floor.max(page.floor);
        if floor > revision {
            return Err(overtaken(revision, floor));
        }
        (piece.start, before) = (page.next.clone(), page.before);
        if pages.sender.send(page).await.is_err() {
            return Err(error::TIMEOUT.into());
        }
        if piece.start.is_empty() {
            return Ok(floor);
        }
    }
}

/// Reads one region after the other, so that versions arrive in key order. `before` is as in [`read_piece`].
fn read_in_order<'a>(
    context: &'a ProxyContext,
    piece: KeyRange,
    before: Option<VersionPlace>,
    revision: i64,
    pages: &'a PageSink,
) -> BoxFuture<'a, Result<i64, Status>> {
    Box::pin(async move {
        let mut floor = 0;
        let found = context.regions.split_by_region(&piece, step()).await?;
        for (_, part) in found {
            let before = before.filter(|_| part.start == piece.start);
            floor = floor.max(read_piece(context, part, before, revision, pages).await?);
        }
        Ok(floor)
    })
}

/// All leases with their TTLs, as in `RestoredLease`: negative for a lease that cannot be renewed. `used` are the leases of keys in the backup, including those that have ended since the bound,
/// because otherwise their keys would stay for ever.
async fn leases(context: &ProxyContext, used: HashSet<i64>) -> Result<BTreeMap<u64, i64>, Status> {
    let responses = list::list_in(context, all_leases(), step()).await?;
    let listed = responses.into_iter().flat_map(|response| response.leases);
    let mut all: BTreeMap<u64, i64> = used.into_iter().map(|id| (id as u64, ENDED_TTL)).collect();
    all.extend(listed.map(|lease| (lease.id as u64, if lease.has_ended { -lease.ttl } else { lease.ttl })));
    Ok(all)
}

/// The current users and roles.
pub(crate) async fn users(context: &ProxyContext) -> Result<AuthStore, Status> {
    let request = FollowUsersRequest { at_once: true, ..FollowUsersRequest::default() };
    let timeouts = timeouts();
    let mut auth_store = AuthStore::default();
    let response = crate::auth::request_users(&context.placement, request, timeouts.deadline).await;
    let response = response.map_err(|_| Status::from(read_revision::no_leader(timeouts)))?;
    for row in &response.rows {
        let name = AuthRowKey::from_key(&row.name);
        let taken = name.is_some_and(|name| auth_store.apply_row(&name, row.value.as_deref()).is_ok());
        if !taken {
            return Err(Status::internal("braid: cannot read users and roles; is this server older than the others?"));
        }
    }
    Ok(auth_store)
}

fn overtaken(revision: i64, compacted: i64) -> Status {
    Status::out_of_range(format!(
        "braid: the backup at revision {revision} was overtaken by a compaction at {compacted}; try again, and do not \
         compact with --physical or on a full disk while it runs"
    ))
}

fn not_spooled(error: &std::io::Error) -> Status {
    Status::resource_exhausted(format!("braid: cannot assemble the backup: {error}"))
}
