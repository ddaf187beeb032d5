//! Watches of all keys. One records the source's history. Others are resumed after a recovery, a restore or an import, as by a client with
//! a cache, and must get every change, or "compacted".

use braid_proto::etcd::etcdserverpb::watch_client::WatchClient;
use braid_proto::etcd::etcdserverpb::watch_request::RequestUnion;
use braid_proto::etcd::etcdserverpb::{WatchCreateRequest, WatchRequest, WatchResponse};
use braid_proto::etcd::mvccpb::Event;
use futures::{StreamExt as _, stream};
use tonic::{Status, Streaming};

use super::history::{apply, revision_of};
use super::session::{Session, SiteClient};
use super::state::{PROBE_KEY, Snapshot, differences};
use super::{Disaster, Outcome};

impl Disaster {
    /// Makes one more write, and records the source's history up to it. Returns its revision.
    pub(super) async fn record_history(&self) -> Outcome<i64> {
        let (marker, end) = (self.put_next().await?, self.histories.borrow_mut().current().end());
        let events = self.source.client.events(end, marker).await?;
        let events = events.ok_or_else(|| format!("the source has compacted the changes after revision {end}"))?;
        self.histories.borrow_mut().current().extend(events);
        Ok(marker)
    }

    /// Resumes the watch of a client that has this `cache`, in a cluster whose last write has the revision `marker`.
    pub(super) async fn resume_watch(&self, client: &SiteClient, cache: Snapshot, marker: i64, after: &str) -> Outcome {
        let Snapshot { revision, mut keys } = cache;
        if marker <= revision {
            let text = format!("after {after}, a watch that has seen revision {revision} misses the put at {marker}");
            self.violated("watch across loss", text);
        } else if let Some(events) = client.events(revision, marker).await? {
            apply(&mut keys, &events);
            keys.remove(PROBE_KEY.as_bytes());
            let actual = client.snapshot(marker).await?.keys;
            if keys != actual {
                let text = format!("after {after}, a watch continues from {revision}: {}", differences(&keys, &actual));
                self.violated("watch across loss", text);
            }
        }
        Ok(())
    }

    /// What a client knows that has watched the source until the end of its recorded history.
    pub(super) fn cache(&self) -> Snapshot {
        let mut histories = self.histories.borrow_mut();
        let revision = histories.current().end();
        Snapshot { revision, keys: histories.current().keys_at(revision) }
    }
}

impl SiteClient {
    /// The events after the revision `after`, up to the write at `last`. `None`: they are compacted.
    async fn events(&self, after: i64, last: i64) -> Outcome<Option<Vec<Event>>> {
        let watched = self.call("watch all keys", async |session| {
            let (mut responses, mut events) = (watch_all(&session, after + 1).await?, Vec::new());
            while events.last().map_or(after, revision_of) < last {
                match responses.message().await? {
                    Some(response) if response.compact_revision > 0 && response.cancel_reason.is_empty() => {
                        return Ok(None);
                    }
                    Some(response) if !response.canceled => events.extend(response.events),
                    ended => return Err(Status::unavailable(format!("the watch has ended: {ended:?}"))),
                }
            }
            events.retain(|event| revision_of(event) <= last);
            Ok(Some(events))
        });
        watched.await.map_err(|why| format!("{why} (from revision {after} to {last})"))
    }
}

pub async fn watch_all(session: &Session, start_revision: i64) -> Result<Streaming<WatchResponse>, Status> {
    let create = WatchCreateRequest { key: "\0".into(), range_end: "\0".into(), start_revision, ..Default::default() };
    let create = WatchRequest { request_union: Some(RequestUnion::CreateRequest(create)) };
    let requests = stream::iter([create]).chain(stream::pending());
    Ok(WatchClient::new(session.channel.clone()).watch(session.request(requests)).await?.into_inner())
}
