//! Checks that both sides have the same keys, with the same values, revisions, versions and leases.
//!
//! The new side hashes its own keys. The old side uses another hash function, so its keys are read and hashed here in braid's way. Only if
//! the hashes differ are both sides read, to name a key.

use std::cmp::Ordering;
use std::collections::VecDeque;

use anyhow::{Context as _, Result, bail};
use braid_command::client::Client;
use braid_command::key_text;
use braid_proto::etcd::etcdserverpb::RangeRequest;
use braid_proto::etcd::etcdserverpb::kv_client::KvClient;
use braid_proto::etcd::mvccpb::KeyValue;
use braid_proto::key::user_key;
use braid_store_core::hash::{RangeHash, never_zero};
use braid_store_core::record::Head;
use bytes::Bytes;
use futures::future::try_join_all;
use prost::Message as _;

use super::replay::VOID;
use super::sides::{NEW, OLD};
use crate::calls;

/// The first possible key. As the end of a range, etcd takes it for "no end".
const FIRST: &[u8] = &[0];
const END: &[u8] = FIRST;
/// Ranges of the old side that are read in parallel.
const AT_ONCE: usize = 4;
/// Approximate bytes per page.
const PAGE_BYTES: usize = 4 << 20;
/// Keys in the first page, and the maximum for any page.
const PAGE_KEYS: i64 = 100;
const PAGE_KEYS_MAX: i64 = 10_000;

/// Both sides have answered, and their data is not the same.
#[derive(Debug, thiserror::Error)]
#[error("the two sides differ: {0}")]
pub struct Mismatch(String);

/// What both sides have.
#[derive(Default)]
pub struct Same {
    pub keys: u64,
    /// Some of the keys, sorted, with roughly equal amounts of data in between.
    marks: Vec<Bytes>,
}

/// Fails unless both sides have the same data, each at the given revision. `before` is the result of an earlier comparison, and shows how
/// to divide the work.
pub async fn are_the_same(old: (&Client, i64), new: (&Client, i64), before: &Same) -> Result<Same> {
    let (here, there) = tokio::join!(read_and_hash(old, before), calls::hash(new.0, new.1));
    let (here, marks) = here.context(OLD)?;
    let there = there.context(NEW)?.with_context(|| format!("{NEW}: revision {} was compacted meanwhile", new.1))?;
    if never_zero(here.crc) == never_zero(there) {
        return Ok(Same { keys: here.keys, marks });
    }
    let [mut old, mut new] = [old, new].map(Keys::all);
    bail!(Mismatch(difference(&mut old, &mut new).await?))
}

async fn read_and_hash(moment: (&Client, i64), before: &Same) -> Result<(RangeHash, Vec<Bytes>)> {
    let every = before.marks.len().div_ceil(AT_ONCE).max(1);
    let cuts = before.marks.iter().skip(every).step_by(every).cloned();
    let mut starts: Vec<Bytes> = std::iter::once(Bytes::from_static(FIRST)).chain(cuts).collect();
    starts.dedup();
    let ends = starts.iter().skip(1).cloned().chain([Bytes::from_static(END)]);
    let parts = starts.iter().cloned().zip(ends).map(|ends| read_part(Keys::at(moment, ends)));
    let (mut hash, mut marks) = (RangeHash::default(), Vec::new());
    for (next, more) in try_join_all(parts).await? {
        hash = hash.then(next);
        marks.extend(more);
    }
    Ok((hash, marks))
}

async fn read_part(mut keys: Keys<'_>) -> Result<(RangeHash, Vec<Bytes>)> {
    let mut hash = RangeHash::default();
    while let Some(KeyValue { key, value, create_revision, mod_revision, version, lease }) = keys.next().await? {
        hash.add(&user_key(&key), &Head { create_revision, mod_revision, version, lease }, &value, 0);
        hash.keys += 1;
    }
    Ok((hash, keys.begun))
}

/// Finds the first key that differs.
async fn difference(old: &mut Keys<'_>, new: &mut Keys<'_>) -> Result<String> {
    loop {
        let (here, there) = (old.next().await?, new.next().await?);
        let (here, there) = match (here, there) {
            (None, None) => {
                return Ok(
                    "only in their hashes, not in what reads return; check the new side with braid admin region check"
                        .to_owned(),
                );
            }
            (Some(only), None) => return Ok(format!("only the old side has {}", key_text::escape(&only.key))),
            (None, Some(only)) => return Ok(format!("only the new side has {}", key_text::escape(&only.key))),
            (Some(here), Some(there)) => (here, there),
        };
        match here.key.cmp(&there.key) {
            Ordering::Less => return Ok(format!("only the old side has {}", key_text::escape(&here.key))),
            Ordering::Greater => return Ok(format!("only the new side has {}", key_text::escape(&there.key))),
            Ordering::Equal if here == there => {}
            Ordering::Equal => {
                return Ok(format!(
                    "{} has revision {} on the old side, and {} on the new side{}",
                    key_text::escape(&here.key),
                    here.mod_revision,
                    there.mod_revision,
                    if here.value == there.value { "" } else { ", and the values differ" }
                ));
            }
        }
    }
}

/// The keys of a cluster at one revision, in order.
pub struct Keys<'r> {
    client: &'r Client,
    revision: i64,
    /// The start of the next page; `None` after the last one.
    next: Option<Bytes>,
    end: Bytes,
    page: VecDeque<KeyValue>,
    limit: i64,
    /// The start keys of the pages so far.
    begun: Vec<Bytes>,
}

impl<'r> Keys<'r> {
    pub fn all(moment: (&'r Client, i64)) -> Self {
        Self::at(moment, (Bytes::from_static(FIRST), Bytes::from_static(END)))
    }

    fn at((client, revision): (&'r Client, i64), (start, end): (Bytes, Bytes)) -> Self {
        let (page, begun) = (VecDeque::new(), Vec::new());
        Self { client, revision, next: Some(start), end, page, limit: PAGE_KEYS, begun }
    }

    /// The next key; `None` after the last one.
    pub async fn next(&mut self) -> Result<Option<KeyValue>> {
        while self.page.is_empty() {
            let Some(key) = self.next.take() else { return Ok(None) };
            // A copy, because a slice would keep the whole page in memory.
            self.begun.push(Bytes::copy_from_slice(&key));
            let request = RangeRequest {
                key,
                range_end: self.end.clone(),
                revision: self.revision,
                limit: self.limit,
                ..RangeRequest::default()
            };
            let asked = self.client.ask(async |session| {
                let mut kv = KvClient::new(session.channel.clone()).max_decoding_message_size(usize::MAX);
                Ok(kv.range(session.request(request.clone())).await?.into_inner())
            });
            let answer = asked.await?;
            self.limit = next_limit(self.limit, answer.encoded_len());
            let last = answer.kvs.last().filter(|_| answer.more);
            self.next = last.map(|last| [&last.key[..], &[0]].concat().into());
            // Only the old side has this key, which belongs to the move.
            self.page = answer.kvs.into_iter().filter(|kv| kv.key != VOID).collect();
        }
        Ok(self.page.pop_front())
    }
}

/// The number of keys for the next page, if the last `limit` keys had `bytes`.
fn next_limit(limit: i64, bytes: usize) -> i64 {
    let wanted = limit.saturating_mul(PAGE_BYTES as i64) / (bytes.max(1) as i64);
    wanted.clamp(1, (limit * 4).min(PAGE_KEYS_MAX))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn pages_come_to_the_size_that_is_wanted() {
        let mut limit = PAGE_KEYS;
        for _ in 0..20 {
            limit = next_limit(limit, limit as usize * 1_000);
        }
        assert!((4_000..4_400).contains(&limit), "{limit} keys of a kilobyte");
        assert_eq!(next_limit(limit, 100 * PAGE_BYTES), limit / 100, "at once where they are larger");
        assert_eq!(next_limit(1, 10 * PAGE_BYTES), 1);
        assert_eq!(next_limit(PAGE_KEYS_MAX, 0), PAGE_KEYS_MAX);
    }
}
