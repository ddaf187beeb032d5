//! A catalog of objects, with a busy counter of their bytes, a cheap count, and a listing of one level.
//!
//! ```sh
//! cargo run --example catalog -- create 10 objects/a objects/logs/1 objects/logs/2
//! cargo run --example catalog -- bytes              # 30
//! cargo run --example catalog -- fold               # keeps `bytes` cheap; run it every few seconds
//! cargo run --example catalog -- count objects/     # 3
//! cargo run --example catalog -- list objects/      # a, logs/
//! ```
//!
//! The counter is the sum of all keys below `counters/bytes/`. Each write adds a key of its own, so writers never conflict.

use std::hash::{BuildHasher as _, RandomState};

use anyhow::{Context, Result, bail};
use etcd_client::{Client, Compare, CompareOp, GetOptions, KeyValue, Txn, TxnOp};

#[allow(dead_code, reason = "a catalog needs no lease")]
mod session;

const COUNTER: &str = "counters/bytes/";
/// The keys of one request. A transaction has at most 128 operations by default.
const PAGE_KEYS: i64 = 100;

#[tokio::main]
async fn main() -> Result<()> {
    let args: Vec<String> = std::env::args().skip(1).collect();
    let mut client = session::connect().await?;
    match args.iter().map(String::as_str).collect::<Vec<_>>()[..] {
        ["create", bytes, ref keys @ ..] if !keys.is_empty() => {
            for key in keys {
                create(&mut client, key, bytes.parse()?).await?;
            }
        }
        ["bytes"] => {
            let deltas = client.get(COUNTER, Some(GetOptions::new().with_prefix())).await?;
            println!("{}", sum(deltas.kvs())?);
        }
        ["fold"] => fold(&mut client).await?,
        ["count", prefix] => {
            let counted = client.get(prefix, Some(GetOptions::new().with_prefix().with_count_only())).await?;
            println!("{}", counted.count());
        }
        ["list", directory] => list(&mut client, directory).await?,
        _ => bail!("usage: catalog create BYTES KEY... | bytes | fold | count PREFIX | list DIRECTORY"),
    }
    Ok(())
}

/// Creates an object unless it exists. Because of the compare, repeating this after a timeout does not count the object twice.
async fn create(client: &mut Client, key: &str, bytes: i64) -> Result<()> {
    let delta = format!("{COUNTER}{:016x}", RandomState::new().hash_one(key));
    let is_new = Compare::create_revision(key, CompareOp::Equal, 0);
    let puts = [TxnOp::put(key, bytes.to_string(), None), TxnOp::put(delta, bytes.to_string(), None)];
    client.txn(Txn::new().when([is_new]).and_then(puts)).await?;
    Ok(())
}

fn sum(deltas: &[KeyValue]) -> Result<i64> {
    let mut sum = 0;
    for delta in deltas {
        sum += delta.value_str()?.parse::<i64>()?;
    }
    Ok(sum)
}

/// Replaces each page of the counter's keys by one key with their sum. The total is the same at every revision.
async fn fold(client: &mut Client) -> Result<()> {
    loop {
        let page = client.get(COUNTER, Some(GetOptions::new().with_prefix().with_limit(PAGE_KEYS))).await?;
        let Some((first, others)) = page.kvs().split_first().filter(|(_, others)| !others.is_empty()) else {
            return Ok(());
        };
        // Fails only if another fold has been faster.
        let unchanged = |kv: &KeyValue| Compare::mod_revision(kv.key(), CompareOp::Equal, kv.mod_revision());
        let compares: Vec<Compare> = page.kvs().iter().map(unchanged).collect();
        let mut changes: Vec<TxnOp> = others.iter().map(|kv| TxnOp::delete(kv.key(), None)).collect();
        changes.push(TxnOp::put(first.key(), sum(page.kvs())?.to_string(), None));
        client.txn(Txn::new().when(compares).and_then(changes)).await?;
        if !page.more() {
            return Ok(());
        }
    }
}

/// Prints the objects and subdirectories of `directory` at one revision. Each page starts behind the last subdirectory that was seen.
async fn list(client: &mut Client, directory: &str) -> Result<()> {
    // The character after the slash is 0.
    let end = format!("{}0", directory.strip_suffix('/').context("a directory must end with a slash")?);
    let (mut from, mut revision) = (directory.to_owned(), 0);
    loop {
        let options = GetOptions::new().with_range(end.as_str()).with_revision(revision).with_limit(PAGE_KEYS);
        let page = client.get(from.as_str(), Some(options.with_keys_only())).await?;
        if revision == 0 {
            revision = page.header().context("a response has no header")?.revision();
        }
        for kv in page.kvs() {
            let key = kv.key_str()?;
            if key < from.as_str() {
                continue;
            }
            let name = &key[directory.len()..];
            if let Some((subdirectory, _)) = name.split_once('/') {
                println!("{subdirectory}/");
                from = format!("{directory}{subdirectory}0");
            } else {
                println!("{name}");
                from = format!("{key}\0");
            }
        }
        if !page.more() {
            return Ok(());
        }
    }
}
