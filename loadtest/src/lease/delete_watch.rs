//! A watch on the ends of leases, as `braid_judges::leases` judges them.

use std::time::Instant;

use anyhow::{Context, bail, ensure};
use braid_judges::HistoryTime;
use braid_judges::leases::ExpiryLedger;
use braid_proto::etcd::etcdserverpb::watch_client::WatchClient;
use braid_proto::etcd::etcdserverpb::watch_create_request::FilterType;
use braid_proto::etcd::etcdserverpb::watch_request::RequestUnion;
use braid_proto::etcd::etcdserverpb::{WatchCreateRequest, WatchRequest, WatchResponse};
use bytes::Bytes;
use tokio_stream::StreamExt;
use tonic::Streaming;

use crate::client::{AuthChannel, prefix_end};

/// A watch on the deletes under a prefix.
pub struct DeleteWatch {
    responses: Streaming<WatchResponse>,
    /// Start of the ledger's time.
    begin: Instant,
}

impl DeleteWatch {
    /// Opens the watch. Returns when it was created.
    pub async fn watch(channel: AuthChannel, prefix: Bytes, begin: Instant) -> anyhow::Result<Self> {
        let create = WatchCreateRequest {
            range_end: prefix_end(&prefix),
            key: prefix,
            filters: vec![FilterType::Noput.into()],
            ..WatchCreateRequest::default()
        };
        let create = WatchRequest { request_union: Some(RequestUnion::CreateRequest(create)) };
        let requests = tokio_stream::iter([create]).chain(tokio_stream::pending());
        let mut client = WatchClient::new(channel).max_decoding_message_size(usize::MAX);
        let mut responses = client.watch(requests).await.context("no watch stream")?.into_inner();
        let first = responses.message().await?.context("the server ended a watch stream")?;
        ensure!(first.created && !first.canceled, "no watch: {:?}", first.cancel_reason);
        Ok(Self { responses, begin })
    }

    /// Waits for the next deletes, and records them.
    pub async fn next(&mut self, ledger: &mut ExpiryLedger) -> anyhow::Result<()> {
        let told = self.responses.message().await?.context("the server ended a watch stream")?;
        let now = HistoryTime::from(self.begin.elapsed());
        if told.canceled {
            bail!("the server cancelled a watch: {:?}, compact revision {}", told.cancel_reason, told.compact_revision);
        }
        for kv in told.events.into_iter().filter_map(|event| event.kv) {
            ledger.deleted(&kv.key, kv.mod_revision, now)?;
        }
        Ok(())
    }

    /// Records deletes until all keys are gone.
    pub async fn until_gone(&mut self, ledger: &mut ExpiryLedger) -> anyhow::Result<()> {
        while ledger.gone() < ledger.keys() {
            self.next(ledger).await?;
        }
        Ok(())
    }
}
