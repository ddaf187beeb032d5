//! `braid admin delete`: deletes the keys of a prefix in small revisions. One delete of the whole range would be a single revision, and
//! watches would wait until all its events are there.
//!
//! 1. Count the keys and find the last one. The command ends at that key, so a client that appends keys cannot keep it running.
//! 2. Read a page of keys. It has their values too, because no cheaper call tells their sizes.
//! 3. Delete the page in batches (`batches`), one at a time and within the rate. Continue with the next page.
//! 4. Count again. Keys that are left were written meanwhile.
//!
//! The command keeps no state, and every call can be repeated, so the command can be killed and repeated too.

use std::cell::Cell;
use std::time::Duration;

use anyhow::{Context as _, Result, ensure};
use braid_command::client::{ClientUser, CommandClient};
use braid_command::confirm::confirm;
use braid_command::key_text::escape;
use braid_command::progress;
use braid_proto::etcd::etcdserverpb::kv_client::KvClient;
use braid_proto::etcd::etcdserverpb::range_request::SortOrder;
use braid_proto::etcd::etcdserverpb::{DeleteRangeRequest, RangeRequest};
use braid_proto::key::prefix_end;
use braid_world::backoff::Backoff;
use bytes::Bytes;
use serde::Serialize;
use tokio::time::{Instant, sleep_until, timeout};
use tonic::Status;
use tonic::transport::Channel;

use crate::args::AdminConnectArgs;
use crate::args::delete::DeleteArgs;
use crate::args::types::OutputFormat;
use crate::connection::open_client;
use crate::output::{CommandOutput, print};
use crate::table::count;

mod batches;

use batches::{KeyPage, after};

/// The timeout doubles each time that a call exceeds it, up to this many times `--command-timeout`. The first read of a repeated command has to
/// skip all keys that were deleted before.
const TIMEOUT_FACTOR_MAX: u32 = 32;

#[derive(Serialize)]
struct DeleteReport {
    prefix: String,
    deleted: u64,
    /// Keys that were written while the command ran.
    left: u64,
}

/// The calls of the command. Each is repeated, at the next endpoint and after growing pauses, while that may help.
struct RetryingKv {
    client: CommandClient,
    timeout: Duration,
}

pub async fn run(connect_args: &AdminConnectArgs, output: OutputFormat, args: &DeleteArgs) -> Result<()> {
    let prefix = escape(&args.prefix);
    let user =
        ClientUser { rights: format!("read and write permission on the prefix {prefix}"), ..connect_args.user()? };
    let kv =
        RetryingKv { client: open_client(connect_args, user)?.checking_versions(), timeout: connect_args.timeout() };
    let mut report = DeleteReport { prefix, deleted: 0, left: 0 };
    if let Some((keys, last)) = kv.count(&args.prefix).await? {
        confirm(
            args.confirm.yes,
            &format!("delete the prefix \"{}\"", report.prefix),
            &risk(&args.prefix, keys, &last),
        )?;
        let left = delete_up_to(&kv, args, after(&last), keys, &mut report.deleted).await;
        report.left = left.with_context(|| {
            format!("stopped after {} of {keys} keys; repeat the command to continue", report.deleted)
        })?;
    }
    print(output, &report)?;
    ensure!(
        report.left == 0,
        "the prefix has {} that clients wrote meanwhile; stop those clients, and repeat the command",
        count(report.left, "key")
    );
    Ok(())
}

/// A sentence for the confirmation.
fn risk(prefix: &[u8], keys: u64, last: &[u8]) -> String {
    let siblings = if prefix.ends_with(b"/") {
        ""
    } else {
        " The prefix does not end with a slash, so it also matches longer names."
    };
    format!("This deletes {}, of which the last is \"{}\".{siblings}", count(keys, "key"), escape(last))
}

/// Deletes about `total` keys from the prefix on, up to the exclusive `end`. Returns how many keys the prefix has afterwards.
async fn delete_up_to(kv: &RetryingKv, args: &DeleteArgs, end: Bytes, total: u64, deleted: &mut u64) -> Result<u64> {
    let bar = progress::items("deleting keys", Some(total));
    let (mut start, mut limit, mut due) = (args.prefix.clone(), KeyPage::new(args.rate).next_limit(), Instant::now());
    while start < end {
        // The request does not name `end`: two whole keys could exceed the size of a message.
        let range_end = prefix_end(&args.prefix);
        let request = RangeRequest { key: start.clone(), range_end, limit, ..RangeRequest::default() };
        let page = kv.read(request, &end, args.rate).await?;
        if page.batches.is_empty() {
            break;
        }
        limit = page.next_limit();
        for batch in page.batches {
            sleep_until(due).await;
            // If the response to a delete was lost, its repetition finds no keys.
            *deleted += kv.delete(batch.request()).await?.max(batch.keys);
            bar.set_position(*deleted);
            // Time that was lost is not made up in a burst.
            due = Instant::now().max(due + Duration::from_secs(batch.keys) / args.rate);
            start = batch.end;
        }
    }
    Ok(kv.count(&args.prefix).await?.map_or(0, |(keys, _)| keys))
}

impl RetryingKv {
    /// The number of keys with `prefix`, and the last one; `None` if there are none.
    async fn count(&self, prefix: &Bytes) -> Result<Option<(u64, Bytes)>> {
        let request = RangeRequest {
            key: prefix.clone(),
            range_end: prefix_end(prefix),
            limit: 1,
            keys_only: true,
            sort_order: SortOrder::Descend.into(),
            ..RangeRequest::default()
        };
        let found = self.call(request, async |mut kv, request, limit| within(limit, kv.range(request)).await);
        let found = found.await?.into_inner();
        Ok(found.kvs.first().map(|last| (found.count as u64, last.key.clone())))
    }

    /// The first keys of a range that are below `end`; none only if there are none. The server limits the size of each message of the stream.
    async fn read(&self, request: RangeRequest, end: &Bytes, rate: u32) -> Result<KeyPage> {
        self.call(request, async |mut kv, request, limit| {
            let mut chunks = within(limit, kv.range_stream(request)).await?.into_inner();
            let mut page = KeyPage::new(rate);
            while !page.is_full() {
                match within(limit, chunks.message()).await {
                    Ok(Some(chunk)) => {
                        let kvs = chunk.range_response.iter().flat_map(|part| &part.kvs);
                        kvs.filter(|kv| kv.key < *end).for_each(|kv| page.push(kv));
                    }
                    Err(status) if page.batches.is_empty() => return Err(status),
                    // A compaction may end the stream. Any error that lasts also fails the next call.
                    Ok(None) | Err(_) => break,
                }
            }
            Ok(page)
        })
        .await
    }

    /// Returns the number of keys that the last attempt has deleted.
    async fn delete(&self, request: DeleteRangeRequest) -> Result<u64> {
        let response = self.call(request, async |mut kv, request, limit| within(limit, kv.delete_range(request)).await);
        Ok(response.await?.into_inner().deleted as u64)
    }

    /// Sends `message` with `send`, which also gets the timeout of its attempt.
    async fn call<M: Clone, T>(
        &self,
        message: M,
        send: impl AsyncFn(KvClient<Channel>, tonic::Request<M>, Duration) -> Result<T, Status>,
    ) -> Result<T> {
        let (timeouts, doublings) = (Backoff::new(self.timeout, self.timeout * TIMEOUT_FACTOR_MAX), Cell::new(0));
        let response = self.client.call_with_retry(async |session| {
            let kv = KvClient::new(session.channel.clone()).max_decoding_message_size(usize::MAX);
            let limit = timeouts.after(doublings.get());
            let response = send(kv, session.request(message.clone()), limit).await;
            if response.as_ref().is_err_and(|status| status.code() == tonic::Code::DeadlineExceeded) {
                doublings.set(doublings.get() + 1);
            }
            response
        });
        response.await
    }
}

async fn within<T>(limit: Duration, response: impl Future<Output = Result<T, Status>>) -> Result<T, Status> {
    timeout(limit, response).await.unwrap_or_else(|_| {
        Err(Status::deadline_exceeded(format!("no response within {} s; see --command-timeout", limit.as_secs())))
    })
}

impl CommandOutput for DeleteReport {
    fn text(&self) -> String {
        format!("deleted {} with the prefix \"{}\"\n", count(self.deleted, "key"), self.prefix)
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn the_question_warns_of_a_prefix_without_a_slash() {
        assert_eq!(risk(b"/shop/", 1, b"/shop/\x1b"), r#"This deletes 1 key, of which the last is "/shop/\x1b"."#);
        assert!(risk(b"/shop", 2, b"/shop2/a").ends_with("so it also matches longer names."));
    }
}
