//! braid's Archival service on the client port, with which `braid backup` reads the whole cluster, in parts that it chooses.
//!
//! It reads like [`super`], but without a spool and a file, because the client stores the data. Each message waits until the
//! client has taken the previous one, so a slow client slows down the reading.

use std::sync::Arc;
use std::time::Duration;

use braid_control::audit::Audited;
use braid_control::pb::archival_server::Archival;
use braid_control::pb::destination_hold_request::Change;
use braid_control::pb::{
    DestinationHoldRequest, DestinationHoldResponse, FollowedRequest, FollowedResponse, KeepHistoryRequest,
    KeepHistoryResponse, ReadOthersRequest, ReadVersionsRequest, ReadVersionsResponse, RestorePart, RestoredLease,
};
use braid_proto::etcd::mvccpb::KeyValue;
use braid_proto::key::{KeyRange, strip_user};
use braid_proto::pb::{KeyVersion, VersionsResponse};
use braid_store_client::read_revision;
use bytes::Bytes;
use futures::stream::{BoxStream, StreamExt};
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;
use tonic::{Request, Response, Status};

use super::{
    PAGES_READY, PageSink, history_hold, leases, must_be_whole, overtaken, read_in_order, step, timeouts, users,
};
use crate::audit::{self, Pollers};
use crate::auth::{Caller, RightsAge};
use crate::backup::settings;
use crate::context::ProxyContext;
use crate::control_calls::ControlCalls as _;

/// Maximum length of the name of a backup's place, in bytes.
const PLACE_BYTES_MAX: usize = 1_024;
/// The error of a failed run is cut after this, because placement stores it.
const FAILURE_CHARS_MAX: usize = 500;
/// A reading of sizes ends if its client takes no page for this long, because it holds history.
const SIZES_STALL_MAX: Duration = Duration::from_secs(60);

pub struct ArchivalService {
    context: Arc<ProxyContext>,
    pollers: Pollers,
}

impl ArchivalService {
    pub fn new(context: Arc<ProxyContext>) -> Self {
        Self { context, pollers: Pollers::default() }
    }

    /// Fails unless the caller is root, or a monitor whose request `is_for_sizes`.
    async fn authorize(&self, request: &Request<impl Audited + Sync>, is_for_sizes: bool) -> Result<Caller, Status> {
        audit::request(request.get_ref());
        let caller = self.context.caller(request, RightsAge::Newest, self.context.timeouts(request.metadata())).await?;
        if is_for_sizes && caller.is_monitor() { Ok(caller) } else { caller.require_root().map(|()| caller) }
    }

    async fn ask_placement(&self, request: DestinationHoldRequest) -> Result<DestinationHoldResponse, Status> {
        let timeouts = timeouts();
        let asked = self.context.placement.hold_for_destination(request, timeouts.deadline).await;
        asked.map_err(|error| read_revision::placement_unavailable(error, timeouts))
    }
}

type ArchivalResponses<T> = BoxStream<'static, Result<T, Status>>;

#[tonic::async_trait]
impl Archival for ArchivalService {
    type KeepHistoryStream = ArchivalResponses<KeepHistoryResponse>;
    type ReadVersionsStream = ArchivalResponses<ReadVersionsResponse>;

    async fn keep_history(
        &self,
        request: Request<KeepHistoryRequest>,
    ) -> Result<Response<Self::KeepHistoryStream>, Status> {
        // A monitor only learns the revisions. A hold without an end could fill the tenants' quotas.
        let holds = self.authorize(&request, true).await?.is_root();
        let KeepHistoryRequest { revision, all_cuts } = request.into_inner();
        must_be_whole(&self.context).await?;
        let context = Arc::clone(&self.context);
        let bound = read_revision::take(&context.sequencer, step()).await?;
        let revision = if revision == 0 { bound.revision } else { revision };
        if revision < 0 || revision > bound.revision {
            return Err(Status::invalid_argument(format!(
                "braid: there is no revision {revision} yet, the newest is {}; is this the cluster of the backup?",
                bound.revision
            )));
        }
        let response = KeepHistoryResponse {
            cluster_id: context.config.cluster_id.0,
            revision,
            newest: bound.revision,
            compacted: bound.compacted,
            cuts: if all_cuts { cuts(&context).await? } else { Vec::new() },
        };
        let (responses, sent) = mpsc::channel(1);
        _ = responses.try_send(Ok(response));
        if holds {
            tokio::spawn(async move {
                tokio::select! {
                    biased;
                    () = responses.closed() => {}
                    never = history_hold::keep(&context, revision) => match never {},
                }
            });
        }
        Ok(Response::new(ReceiverStream::new(sent).boxed()))
    }

    async fn read_versions(
        &self,
        request: Request<ReadVersionsRequest>,
    ) -> Result<Response<Self::ReadVersionsStream>, Status> {
        self.authorize(&request, request.get_ref().sizes_only).await?;
        let ReadVersionsRequest { mut revision, start, end, mut block_compacted, sizes_only, .. } =
            request.into_inner();
        must_be_whole(&self.context).await?;
        if sizes_only {
            // A block has values. And only root may choose a revision, which stores take for a bound, and whose history is held.
            block_compacted = None;
            revision = read_revision::take(&self.context.sequencer, step()).await?.revision;
        } else if start.is_empty() {
            self.context.heartbeater.begin_backup(revision);
        }
        let end = if end.is_empty() { Bytes::from_static(&[0]) } else { end };
        let context = Arc::clone(&self.context);
        let (responses, sent) = mpsc::channel(PAGES_READY);
        tokio::spawn(async move {
            let (sender, mut read) = mpsc::channel(1);
            let pages = PageSink { sender, block_compacted };
            let (taken, stall_max) = (responses.clone(), if sizes_only { SIZES_STALL_MAX } else { Duration::MAX });
            // Ends when the receiver is dropped.
            let passing = async move {
                while let Some(VersionsResponse { mut versions, block, .. }) = read.recv().await {
                    let value_bytes = versions.iter_mut().filter(|_| sizes_only).map(remove_value).collect();
                    let page = ReadVersionsResponse { versions, floor: None, block, value_bytes };
                    if taken.send_timeout(Ok(page), stall_max).await.is_err() {
                        return;
                    }
                }
            };
            let reading = async {
                let floor = tokio::select! {
                    biased;
                    floor = read_in_order(&context, KeyRange::user(&start, &end), None, revision, &pages) => floor,
                    never = history_hold::keep(&context, revision), if sizes_only => match never {},
                };
                drop(pages);
                floor
            };
            let (floor, ()) = tokio::join!(reading, passing);
            let floor =
                floor.and_then(|floor| if floor > revision { Err(overtaken(revision, floor)) } else { Ok(floor) });
            let last = floor.map(|floor| ReadVersionsResponse { floor: Some(floor), ..Default::default() });
            _ = responses.send(last).await;
        });
        Ok(Response::new(ReceiverStream::new(sent).boxed()))
    }

    async fn read_others(&self, request: Request<ReadOthersRequest>) -> Result<Response<RestorePart>, Status> {
        self.context.require_root(&request).await?;
        must_be_whole(&self.context).await?;
        let used = request.into_inner().leases.into_iter().collect();
        let leases = leases(&self.context, used).await?;
        let leases =
            leases.into_iter().map(|(id, ttl)| RestoredLease { id: id as i64, ttl, ..Default::default() }).collect();
        let auth_store = users(&self.context).await?;
        let (users, auth_revision) = (super::auth_changes::changes(&auth_store), auth_store.revision());
        // After the users, so that a backup with authentication has it.
        let standby_secret = self.ask_placement(DestinationHoldRequest::default()).await?.standby_secret;
        let settings = settings::read(&self.context, timeouts()).await?;
        audit::with(|record| self.pollers.log_only_first(record));
        Ok(Response::new(RestorePart {
            leases,
            users,
            settings,
            auth_revision,
            standby_secret,
            ..RestorePart::default()
        }))
    }

    async fn followed(&self, request: Request<FollowedRequest>) -> Result<Response<FollowedResponse>, Status> {
        self.context.require_root(&request).await?;
        let backup = request.into_inner().backup.unwrap_or_default();
        check_destination_name(&backup.place)?;
        let request = DestinationHoldRequest { change: Some(Change::Report(backup)), ..Default::default() };
        self.ask_placement(request).await?;
        Ok(Response::new(FollowedResponse {}))
    }

    async fn hold_for_destination(
        &self,
        request: Request<DestinationHoldRequest>,
    ) -> Result<Response<DestinationHoldResponse>, Status> {
        self.context.require_root(&request).await?;
        let mut request = request.into_inner();
        check_destination_name(&request.destination)?;
        if let Some(Change::Begin(revision @ ..1) | Change::Saved(revision @ ..1)) = request.change {
            return Err(Status::invalid_argument(format!("braid: cannot hold revision {revision}: the first is 1")));
        }
        match &mut request.change {
            Some(Change::Report(backup)) => check_destination_name(&backup.place)?,
            Some(Change::Run(run)) => run.failure = run.failure.chars().take(FAILURE_CHARS_MAX).collect(),
            _ => {}
        }
        let DestinationHoldResponse { history_id, marks, .. } = self.ask_placement(request).await?;
        Ok(Response::new(DestinationHoldResponse { history_id, marks, ..DestinationHoldResponse::default() }))
    }
}

/// Leaves only the key and the revisions of `version`. Returns the length of its value.
fn remove_value(version: &mut KeyVersion) -> u64 {
    let KeyValue { key, mod_revision, value, .. } = version.kv.take().unwrap_or_default();
    version.kv = Some(KeyValue { key, mod_revision, ..KeyValue::default() });
    value.len() as u64
}

fn check_destination_name(name: &str) -> Result<(), Status> {
    if name.len() > PLACE_BYTES_MAX {
        return Err(Status::invalid_argument(format!(
            "braid: the name of a backup destination can have at most {PLACE_BYTES_MAX} bytes"
        )));
    }
    Ok(())
}

/// The start keys of all regions but the first.
async fn cuts(context: &ProxyContext) -> Result<Vec<Bytes>, Status> {
    let found = context.regions.split_by_region(&KeyRange::user(b"", &[0]), step()).await?;
    let starts = found.iter().skip(1).filter_map(|(_, piece)| strip_user(&piece.start));
    // As the end of a part, the first possible key would mean that it has no end.
    Ok(starts.filter(|start| start[..] != [0]).collect())
}
