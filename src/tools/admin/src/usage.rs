//! `braid admin usage`: keys and bytes by prefix, like `du`.
//!
//! Keys are counted by a skip scan with the user's own permissions: read a page of keys, have the stores count the rest of the last key's
//! prefix from their stored counts, and continue behind that prefix. Pages grow while there is little to skip, as in a flat directory.
//! The pages are not of one revision, so no compaction can fail them.
//!
//! `--bytes` reads all versions at one revision instead, as a backup does, but gets only the lengths of their values.

use std::cmp::Reverse;
use std::collections::BTreeMap;

use anyhow::{Context as _, Result, ensure};
use braid_command::client::{AuthDeniedError, ClientUser, CommandClient, EndpointSession};
use braid_command::key_text::escape;
use braid_command::progress;
use braid_control::pb::archival_client::ArchivalClient;
use braid_control::pb::{KeepHistoryRequest, ReadVersionsRequest};
use braid_proto::etcd::etcdserverpb::kv_client::KvClient;
use braid_proto::etcd::etcdserverpb::{RangeRequest, RangeResponse};
use braid_proto::key::prefix_end;
use braid_proto::pb::KeyVersion;
use bytes::Bytes;
use serde::Serialize;
use tonic::Status;

use crate::args::AdminConnectArgs;
use crate::args::usage::UsageArgs;
use crate::connection::open_client;
use crate::output::CommandOutput;
use crate::table::{TextTable, size};

/// Further prefixes are only part of the total.
const PREFIXES_MAX: usize = 10_000;
const PAGE_KEYS_MIN: i64 = 16;
const PAGE_KEYS_MAX: i64 = 4_096;

#[derive(Serialize)]
pub struct UsageReport {
    /// The largest first. No key is in two of them.
    prefixes: Vec<PrefixUsage>,
    /// Prefixes beyond `--limit`.
    omitted: usize,
    /// Whether there are more than [`PREFIXES_MAX`].
    truncated: bool,
    total: UsageTotals,
}

#[derive(Serialize)]
struct PrefixUsage {
    prefix: String,
    /// Only the keys directly under it, because its children are listed separately.
    direct: bool,
    #[serde(flatten)]
    usage: UsageTotals,
}

#[derive(Clone, Copy, Default, Serialize)]
struct UsageTotals {
    keys: u64,
    #[serde(flatten)]
    sizes: Option<UsageSizes>,
}

/// Uncompressed keys and values of one replica.
#[derive(Clone, Copy, Default, Serialize)]
struct UsageSizes {
    live_bytes: u64,
    history_bytes: u64,
    /// Old values and deletes that are not compacted.
    history_versions: u64,
}

pub async fn run(connect_args: &AdminConnectArgs, args: &UsageArgs) -> Result<UsageReport> {
    let prefix = args.prefix.as_ref().map(|key| key.0.clone()).unwrap_or_default();
    let rights = match (args.bytes, prefix.is_empty()) {
        (true, _) => "the role root or braid-monitor".to_owned(),
        (false, true) => "read permission on all keys, or on a PREFIX that you specify".to_owned(),
        (false, false) => format!("read permission on the prefix {}", escape(&prefix)),
    };
    let client = open_client(connect_args, ClientUser { rights, ..connect_args.user()? })?.checking_versions();
    let mut tally = UsageCounter { prefix, depth: args.depth, ..UsageCounter::default() };
    match args.bytes {
        true => measure(&mut tally, &client, connect_args).await?,
        false => count(&mut tally, |request| range(&client, connect_args, request)).await?,
    }
    Ok(tally.into_report(args.limit.map_or(usize::MAX, |limit| limit as usize)))
}

/// Makes a call at any endpoint that responds within `--command-timeout`.
async fn call_any_endpoint<T, F>(
    client: &CommandClient,
    connect_args: &AdminConnectArgs,
    call: impl Fn(EndpointSession) -> F,
) -> Result<T>
where
    F: Future<Output = Result<T, Status>>,
{
    let response = client.call_hedged(connect_args.timeout(), false, call).await;
    response.map_err(|failures| {
        let errors = failures.iter().map(|(url, status)| client.explain(url, status));
        errors.max_by_key(anyhow::Error::is::<AuthDeniedError>).expect("there is an endpoint")
    })
}

async fn range(
    client: &CommandClient,
    connect_args: &AdminConnectArgs,
    request: RangeRequest,
) -> Result<RangeResponse> {
    let request = &request;
    let response = call_any_endpoint(client, connect_args, |session| async move {
        let mut kv = KvClient::new(session.channel.clone()).max_decoding_message_size(usize::MAX);
        kv.range(session.request(request.clone())).await
    });
    Ok(response.await?.into_inner())
}

async fn count<F>(tally: &mut UsageCounter, range: impl Fn(RangeRequest) -> F) -> Result<()>
where
    F: Future<Output = Result<RangeResponse>>,
{
    let bar = progress::items("counting keys", None);
    let ((mut key, end), mut limit) = (tally.range(), PAGE_KEYS_MIN);
    loop {
        let request = RangeRequest { key, range_end: end.clone(), limit, keys_only: true, ..RangeRequest::default() };
        let page = range(request).await?;
        for kv in &page.kvs {
            tally.add(&kv.key, |usage| usage.keys += 1);
        }
        bar.set_position(tally.total.keys);
        let Some(last) = page.kvs.last().filter(|_| page.more) else { return Ok(()) };
        key = [&last.key[..], &[0]].concat().into();
        limit = (4 * limit).min(PAGE_KEYS_MAX);
        if tally.truncated {
            tally.total.keys += page.count as u64 - page.kvs.len() as u64;
            return Ok(());
        }
        let (prefix, false) = tally.prefix_of(&last.key) else { continue };
        let behind = prefix_end(prefix);
        let request = RangeRequest { key, range_end: behind.clone(), count_only: true, ..RangeRequest::default() };
        let skipped = range(request).await?.count;
        tally.add(&last.key, |usage| usage.keys += skipped as u64);
        if behind == end {
            return Ok(());
        }
        key = behind;
        if skipped > PAGE_KEYS_MAX / 4 {
            limit = PAGE_KEYS_MIN;
        }
    }
}

async fn measure(tally: &mut UsageCounter, client: &CommandClient, connect_args: &AdminConnectArgs) -> Result<()> {
    let (start, end) = tally.range();
    // Finds an endpoint that responds. The streams have no deadline.
    call_any_endpoint(client, connect_args, |session| async move {
        let request = session.request(KeepHistoryRequest::default());
        ArchivalClient::new(session.channel.clone()).keep_history(request).await.map(drop)
    })
    .await?;
    let explain = |status: Status| client.explain(client.url(), &status);
    let session = client.session().await.map_err(explain)?;
    let mut archival = ArchivalClient::new(session.channel.clone()).max_decoding_message_size(usize::MAX);
    // `Gate::Since0_8`: a server of 0.7.0 keeps the revision only while this stream is open.
    let mut hold =
        archival.keep_history(session.request(KeepHistoryRequest::default())).await.map_err(explain)?.into_inner();
    let held = hold.message().await.map_err(explain)?.context("the server closed the stream; try again")?;
    // `Gate::Since0_8`: only a server of 0.7.0 reads `ordered`, and sends values instead of `value_bytes`.
    let request = ReadVersionsRequest {
        revision: held.revision,
        start,
        end,
        ordered: true,
        sizes_only: true,
        block_compacted: None,
    };
    let mut pages = archival.read_versions(session.request(request)).await.map_err(explain)?.into_inner();
    let (bar, mut floor) = (progress::bytes("reading keys", None), None);
    tally.total.sizes = Some(UsageSizes::default());
    while let Some(page) = pages.message().await.map_err(explain)? {
        floor = floor.max(page.floor);
        for (at, version) in page.versions.iter().enumerate() {
            tally.add_version(version, page.value_bytes.get(at).copied(), held.compacted);
        }
        bar.set_position(tally.total.bytes());
    }
    let floor = floor.context("the response was truncated; try again")?;
    ensure!(floor <= held.revision, "the scan was overtaken by a compaction; try again");
    Ok(())
}

#[derive(Default)]
struct UsageCounter {
    prefix: Bytes,
    depth: u8,
    prefixes: BTreeMap<Vec<u8>, UsageTotals>,
    truncated: bool,
    total: UsageTotals,
}

impl UsageCounter {
    /// All keys with the prefix, as etcd's API takes them.
    fn range(&self) -> (Bytes, Bytes) {
        let start = if self.prefix.is_empty() { Bytes::from_static(&[0]) } else { self.prefix.clone() };
        (start, prefix_end(&self.prefix))
    }

    /// The prefix under which `key` is listed, and whether that has fewer levels than requested. A leading slash ends no level.
    fn prefix_of<'k>(&self, key: &'k [u8]) -> (&'k [u8], bool) {
        let mut length = self.prefix.len().min(key.len());
        for _ in 0..self.depth {
            match key.iter().skip(length + 1).position(|byte| *byte == b'/') {
                Some(at) => length += at + 2,
                None => return (&key[..length], true),
            }
        }
        (&key[..length], false)
    }

    fn add(&mut self, key: &[u8], update: impl Fn(&mut UsageTotals)) {
        update(&mut self.total);
        let (prefix, _) = self.prefix_of(key);
        if let Some(usage) = self.prefixes.get_mut(prefix) {
            update(usage);
        } else if self.prefixes.len() < PREFIXES_MAX {
            update(self.prefixes.entry(prefix.to_vec()).or_default());
        } else {
            self.truncated = true;
        }
    }

    fn add_version(&mut self, version: &KeyVersion, value_bytes: Option<u64>, compacted: i64) {
        let Some(kv) = &version.kv else { return };
        let ended = if version.deleted { kv.mod_revision } else { version.until };
        // Stores drop compacted history in the background.
        if ended != 0 && ended <= compacted {
            return;
        }
        let bytes = kv.key.len() as u64 + value_bytes.unwrap_or(kv.value.len() as u64);
        self.add(&kv.key, |usage| {
            let sizes = usage.sizes.get_or_insert_default();
            if ended == 0 {
                usage.keys += 1;
                sizes.live_bytes += bytes;
            } else {
                sizes.history_versions += 1;
                sizes.history_bytes += bytes;
            }
        });
    }

    fn into_report(self, limit: usize) -> UsageReport {
        let mut prefixes = Vec::new();
        for (prefix, usage) in &self.prefixes {
            prefixes.push(PrefixUsage { prefix: escape(prefix), direct: self.prefix_of(prefix).1, usage: *usage });
        }
        prefixes.sort_by_key(|row| Reverse((row.usage.bytes(), row.usage.keys)));
        let omitted = prefixes.len().saturating_sub(limit);
        prefixes.truncate(limit);
        UsageReport { prefixes, omitted, truncated: self.truncated, total: self.total }
    }
}

impl UsageTotals {
    fn bytes(&self) -> u64 {
        self.sizes.map_or(0, |sizes| sizes.live_bytes + sizes.history_bytes)
    }

    fn cells(&self, name: String) -> Vec<String> {
        let mut cells = vec![name, self.keys.to_string()];
        if let Some(sizes) = self.sizes {
            cells.extend([size(sizes.live_bytes), size(sizes.history_bytes), sizes.history_versions.to_string()]);
        }
        cells
    }
}

impl CommandOutput for UsageReport {
    fn text(&self) -> String {
        let total = self.total.cells("(total)".to_owned());
        let mut table = TextTable::new(&["PREFIX", "KEYS", "LIVE", "HISTORY", "OLD VERSIONS"][..total.len()]);
        for PrefixUsage { prefix, direct, usage } in &self.prefixes {
            table.row(usage.cells(match (*direct, prefix.is_empty()) {
                (true, true) => "(direct)".to_owned(),
                (true, false) => format!("{prefix} (direct)"),
                (false, _) => prefix.clone(),
            }));
        }
        table.row(total);
        let mut text = table.to_string();
        if self.omitted > 0 {
            text += &format!("{} more not shown; see --limit\n", self.omitted);
        }
        if self.truncated {
            text += &format!(
                "stopped after {PREFIXES_MAX} prefixes, so only the total is complete; specify a longer PREFIX or a lower --depth\n"
            );
        }
        text
    }
}

#[cfg(test)]
mod tests {
    use std::cell::Cell;

    use braid_proto::etcd::mvccpb::KeyValue;

    use super::*;

    /// The report, the number of calls, and the number of keys that they returned.
    async fn scan(mut keys: Vec<Bytes>, prefix: &'static [u8], depth: u8) -> (UsageReport, usize, usize) {
        keys.sort();
        let (calls, returned) = (Cell::new(0), Cell::new(0));
        let range = |request: RangeRequest| {
            let end = keys.partition_point(|key| request.range_end[..] == [0] || *key < request.range_end);
            let found = &keys[keys.partition_point(|key| *key < request.key)..end];
            let page = found.iter().take(request.limit as usize);
            let kvs: Vec<_> = page.map(|key| KeyValue { key: key.clone(), ..KeyValue::default() }).collect();
            calls.set(calls.get() + 1);
            returned.set(returned.get() + kvs.len());
            let (count, more) = (found.len() as i64, found.len() > kvs.len());
            std::future::ready(anyhow::Ok(RangeResponse { kvs, count, more, ..RangeResponse::default() }))
        };
        let mut tally = UsageCounter { prefix: prefix.into(), depth, ..UsageCounter::default() };
        count(&mut tally, range).await.unwrap();
        (tally.into_report(usize::MAX), calls.get(), returned.get())
    }

    fn keys(name: impl Fn(usize) -> String) -> Vec<Bytes> {
        (0..20_000).map(|number| name(number).into()).collect()
    }

    fn rows(report: &UsageReport) -> Vec<(&str, bool, u64)> {
        report.prefixes.iter().map(|row| (row.prefix.as_str(), row.direct, row.usage.keys)).collect()
    }

    #[tokio::test]
    async fn usage_skips_the_keys_of_large_prefixes() {
        let (report, calls, returned) = scan(keys(|number| format!("/{}/{number}", number % 10)), b"", 1).await;
        assert_eq!((rows(&report)[9], report.total.keys, calls, returned), (("/9/", false, 2_000), 20_000, 21, 160));
        let (report, calls, _) = scan(keys(|number| number.to_string()), b"", 0).await;
        assert_eq!((report.total.keys, calls), (20_000, 2));
    }

    #[tokio::test]
    async fn usage_pages_through_a_flat_directory() {
        let (report, calls, _) = scan(keys(|number| format!("/a/{number}")), b"/a/", 1).await;
        assert_eq!((rows(&report), calls), (vec![("/a/", true, 20_000)], 9));
    }

    #[tokio::test]
    async fn usage_of_too_many_prefixes_has_a_complete_total() {
        let (report, ..) = scan(keys(|number| format!("{number}/k")), b"", 1).await;
        assert_eq!((report.truncated, report.prefixes.len(), report.total.keys), (true, PREFIXES_MAX, 20_000));
    }

    #[tokio::test]
    async fn usage_lists_the_largest_first_and_escapes_binary_keys() {
        let keys: [&[u8]; 5] = [b"/a/b/c/d", b"/a/k", b"top", b"\xff/\x1b\n/", b"\xff/\x1b\n/k"];
        let (report, ..) = scan(keys.map(Bytes::from_static).to_vec(), b"", 2).await;
        assert_eq!(
            rows(&report),
            [(r"\xff/\x1b\x0a/", false, 2), ("", true, 1), ("/a/", true, 1), ("/a/b/", false, 1)]
        );
    }
}
