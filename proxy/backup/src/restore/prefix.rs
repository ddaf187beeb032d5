//! `braid restore --prefix`: restores old values of some keys in a cluster that is in use.
//!
//! 1. Find out which keys existed, and where the last change of each one is. Only the keys are kept in memory, not their values.
//! 2. Compare them with the cluster, page by page.
//! 3. Read the backup again, and put the keys that differ, each only if it has not changed since the comparison.
//!
//! Keys that had a lease are skipped: their clients have new leases by now, and without a lease the keys would stay for ever. Keys that
//! have a lease now are skipped too, because a live client uses them for a lock, a registration or an election.

use std::collections::BTreeMap;
use std::sync::Arc;

use anyhow::{Context as _, Result, bail};
use braid_command::client::Client;
use braid_command::confirm::confirm_or_warn;
use braid_command::key_text;
use braid_proto::etcd::etcdserverpb::compare::{CompareResult, CompareTarget, TargetUnion};
use braid_proto::etcd::etcdserverpb::kv_client::KvClient;
use braid_proto::etcd::etcdserverpb::{
    Compare, DeleteRangeRequest, PutRequest, RangeRequest, RequestOp, TxnRequest, TxnResponse, request_op::Request,
    response_op,
};
use braid_proto::etcd::mvccpb::KeyValue;
use braid_proto::text::counted;
use bytes::Bytes;
use futures::stream::{self, StreamExt as _};
use ring::digest::{SHA256, SHA256_OUTPUT_LEN, digest};
use tokio::sync::mpsc;

use super::source::Source;
use crate::args::restore::RestoreArgs;
use crate::backup::{print, say};

/// Keys per comparison. Their values are read too.
const PAGE: i64 = 500;
/// Puts in progress at the same time.
const AT_ONCE: usize = 32;

struct OldState {
    /// Revision of its last change, and the change's index within that revision.
    place: (i64, u32),
    value: ValueDigest,
    leased: bool,
}

/// The SHA-256 of a value. A CRC is not enough: it is the same for all values that end with their own.
#[derive(Clone, Copy, PartialEq, Eq)]
struct ValueDigest([u8; SHA256_OUTPUT_LEN]);

impl ValueDigest {
    fn of(value: &[u8]) -> Self {
        Self(digest(&SHA256, value).as_ref().try_into().expect("SHA-256 has this length"))
    }
}

/// What to do with a key that had a value.
struct Put {
    place: (i64, u32),
    /// Its current revision; 0 if it does not exist.
    seen: i64,
}

/// The differences between the cluster and its old state.
#[derive(Default)]
struct Difference {
    puts: BTreeMap<Bytes, Put>,
    /// Keys that did not exist then, with their current revision.
    only_now: BTreeMap<Bytes, i64>,
    /// Keys that are skipped because they had a lease, or have one now.
    leased: usize,
}

/// Runs the command for [`RestoreArgs::keys`].
pub async fn run(args: &RestoreArgs, source: Arc<Source>, start: &Bytes, end: Bytes) -> Result<()> {
    if !end.is_empty() && (end <= *start || end[..] == [0]) {
        bail!("there are no keys between --from and --to: --to must be greater than --from");
    }
    let then = {
        let (source, start, end) = (Arc::clone(&source), start.clone(), end.clone());
        tokio::task::spawn_blocking(move || keys(&source, (&start, &end)))
    };
    let then = then.await?.with_context(|| super::failed(args))?;
    let client = args.connection.client()?;
    let Difference { puts, only_now, leased } = compare(&client, then, start, &end).await?;
    if args.dry_run {
        let sign = |put: &Put| if put.seen == 0 { '+' } else { '~' };
        puts.iter().try_for_each(|(key, put)| print(format_args!("{} {}", sign(put), key_text::escape(key))))?;
        only_now.keys().try_for_each(|key| print(format_args!("- {}", key_text::escape(key))))?;
    }
    let (new, old) = (puts.values().filter(|put| put.seen == 0).count(), puts.len());
    let kept = if args.delete { "" } else { " (kept unless you specify --delete)" };
    say(format_args!(
        "{} missing now, {} another value, {} did not exist then{}; skipped {leased} with a lease",
        counted(new, "key is", "keys are"),
        counted(old - new, "has", "have"),
        only_now.len(),
        if only_now.is_empty() { "" } else { kept }
    ));
    if args.dry_run {
        return Ok(());
    }
    let deletes = if args.delete { only_now } else { BTreeMap::new() };
    if puts.len() + deletes.len() > 0 {
        let what = format!("put {} and delete {}", counted(puts.len(), "key", "keys"), deletes.len());
        confirm_or_warn(
            args.yes,
            &what,
            "This cluster is in use, and its clients will see the restored values immediately.",
        )?;
    }
    let (done, changed) = carry_out(&client, source, (start.clone(), end), puts, deletes).await?;
    say(format_args!("{} restored", counted(done, "key", "keys")));
    if changed > 0 {
        let keys = counted(changed, "key", "keys");
        bail!("skipped {keys} that changed in the meantime; run the command again to see which");
    }
    Ok(())
}

/// The live keys, and where the value of each one is.
fn keys(source: &Source, range: (&[u8], &[u8])) -> Result<BTreeMap<Bytes, OldState>> {
    let mut keys = BTreeMap::new();
    source.changes(range, &mut |revision, change| {
        let kv = change.kv.unwrap_or_default();
        if change.deleted {
            keys.remove(&kv.key);
        } else {
            let then =
                OldState { place: (revision, change.sub), value: ValueDigest::of(&kv.value), leased: kv.lease != 0 };
            // A copy, because a slice would keep the whole part in memory.
            keys.insert(Bytes::copy_from_slice(&kv.key), then);
        }
    })?;
    Ok(keys)
}

/// Compares the cluster with its old state.
async fn compare(
    client: &Client,
    mut then: BTreeMap<Bytes, OldState>,
    start: &Bytes,
    end: &Bytes,
) -> Result<Difference> {
    let leased = then.values().filter(|then| then.leased).count();
    let mut found = Difference { leased, ..Difference::default() };
    let first = if start.is_empty() { Bytes::from_static(&[0]) } else { start.clone() };
    let range_end = if end.is_empty() { Bytes::from_static(&[0]) } else { end.clone() };
    let mut page = RangeRequest { key: first, range_end, limit: PAGE, ..RangeRequest::default() };
    loop {
        let answer = client.ask(async |session| {
            let mut kv = KvClient::new(session.channel.clone()).max_decoding_message_size(usize::MAX);
            Ok(kv.range(session.request(page.clone())).await?.into_inner())
        });
        let answer = answer.await?;
        let next = answer.kvs.last().map(|last| [&last.key[..], &[0]].concat());
        for KeyValue { key, value, mod_revision, lease, .. } in answer.kvs {
            match then.remove(&key) {
                Some(then) if then.leased || then.value == ValueDigest::of(&value) => {}
                // If a client attaches a lease later, the revision changes, and the key is skipped as well.
                _ if lease != 0 => found.leased += 1,
                Some(then) => _ = found.puts.insert(key, Put { place: then.place, seen: mod_revision }),
                None => _ = found.only_now.insert(key, mod_revision),
            }
        }
        match next.filter(|_| answer.more) {
            Some(next) => page.key = next.into(),
            None => break,
        }
    }
    let missing = then.into_iter().filter(|(_, then)| !then.leased);
    found.puts.extend(missing.map(|(key, then)| (key, Put { place: then.place, seen: 0 })));
    Ok(found)
}

/// Returns how many changes were made, and how many keys had changed in the meantime.
async fn carry_out(
    client: &Client,
    source: Arc<Source>,
    (start, end): (Bytes, Bytes),
    puts: BTreeMap<Bytes, Put>,
    deletes: BTreeMap<Bytes, i64>,
) -> Result<(usize, usize)> {
    let (orders, mut ready) = mpsc::channel::<(Bytes, i64, Request)>(AT_ONCE);
    let reading = tokio::task::spawn_blocking(move || {
        for (key, seen) in deletes {
            let delete = DeleteRangeRequest { key: key.clone(), ..DeleteRangeRequest::default() };
            _ = orders.blocking_send((key, seen, Request::RequestDeleteRange(delete)));
        }
        source.changes((&start, &end), &mut |revision, change| {
            let kv = change.kv.unwrap_or_default();
            if let Some(put) = puts.get(&kv.key).filter(|put| put.place == (revision, change.sub)) {
                let (key, value) = (kv.key.clone(), kv.value);
                let request = PutRequest { key: kv.key, value, ..PutRequest::default() };
                _ = orders.blocking_send((key, put.seen, Request::RequestPut(request)));
            }
        })
    });
    let orders = stream::poll_fn(move |context| ready.poll_recv(context));
    let mut ended = orders.map(|(key, seen, request)| change(client, key, seen, request)).buffer_unordered(AT_ONCE);
    let (mut done, mut changed) = (0, 0);
    while let Some(is_done) = ended.next().await {
        if is_done? { done += 1 } else { changed += 1 }
    }
    reading.await??;
    Ok((done, changed))
}

/// Carries out `request` if `key` still has the revision `seen`. Returns false if somebody else has changed it.
async fn change(client: &Client, key: Bytes, seen: i64, request: Request) -> Result<bool> {
    let wanted = if let Request::RequestPut(put) = &request { Some(put.value.clone()) } else { None };
    let now = Request::RequestRange(RangeRequest { key: key.clone(), ..RangeRequest::default() });
    let is_as_seen = Compare {
        key,
        target: CompareTarget::Mod.into(),
        result: CompareResult::Equal.into(),
        target_union: Some(TargetUnion::ModRevision(seen)),
        ..Compare::default()
    };
    let only = |request| vec![RequestOp { request: Some(request) }];
    let txn = TxnRequest { compare: vec![is_as_seen], success: only(request), failure: only(now) };
    let answer = client.ask(async |session| {
        let mut kv = KvClient::new(session.channel.clone()).max_decoding_message_size(usize::MAX);
        Ok(kv.txn(session.request(txn.clone())).await?.into_inner())
    });
    let answer = answer.await?;
    // The answer to an earlier attempt may have been lost.
    Ok(answer.succeeded || is_done(&answer, wanted.as_ref()))
}

/// Whether the key that a transaction has read has the value `wanted`; `None`: it does not exist.
fn is_done(answer: &TxnResponse, wanted: Option<&Bytes>) -> bool {
    match answer.responses.first().and_then(|first| first.response.as_ref()) {
        Some(response_op::Response::ResponseRange(range)) => {
            range.kvs.iter().all(|kv| kv.lease == 0) && range.kvs.first().map(|kv| &kv.value) == wanted
        }
        _ => false,
    }
}

#[cfg(test)]
mod tests;
