//! Uses the Rust client `etcd-client` as programs do, round after round, until its input ends. It knows nothing of braid.

use std::collections::BTreeMap;
use std::future::Future;
use std::io::Read as _;
use std::sync::Arc;
use std::sync::atomic::{AtomicBool, Ordering};
use std::time::{Duration, Instant};

use anyhow::{Result, bail, ensure};
use etcd_client::{Client, Error, GetOptions, LockOptions, PutOptions, WatchOptions};
use parking_lot::Mutex;
use tokio::time::{sleep, timeout};
use tonic::Code;

const RECORDS: &str = "rust/records/";
/// Seconds for which a lease outlives its client's silence: longer than any server is away.
const TTL: i64 = 60;
/// How long something may take that must happen.
const WAIT_TIMEOUT: Duration = Duration::from_secs(120);
/// How long one attempt may take.
const ATTEMPT: Duration = Duration::from_secs(5);

/// What the watch has told, in its order: revision, key, value.
type WatchedEvents = Arc<Mutex<Vec<(i64, String, String)>>>;

#[tokio::main]
async fn main() -> Result<()> {
    let endpoints = std::env::var("ENDPOINTS")?;
    let client = Client::connect(endpoints.split(',').collect::<Vec<_>>(), None).await?;
    let enough = Arc::new(AtomicBool::new(false));
    let ended = enough.clone();
    std::thread::spawn(move || {
        _ = std::io::stdin().read_to_end(&mut Vec::new());
        ended.store(true, Ordering::Relaxed);
    });
    let seen = WatchedEvents::default();
    tokio::spawn(watch(client.clone(), seen.clone()));
    let lease = retry_until_done(&client, async |mut client| Ok(client.lease_grant(TTL, None).await?.id())).await?;
    let leased =
        async |mut client: Client| client.put("rust/leased", "", Some(PutOptions::new().with_lease(lease))).await;
    retry_until_done(&client, leased).await?;

    let mut acked = BTreeMap::new();
    let mut round = 0_u64;
    while !enough.load(Ordering::Relaxed) {
        round += 1;
        records(&client, round, &mut acked).await?;
        keep(&client, lease).await?;
        ensure!(read(&client, "rust/leased").await?.is_some(), "the key of a living lease is gone");
        count(&client, lease).await?;
        println!("round {round}");
    }
    watch_was_complete(&client, &seen, acked).await?;
    let counted = read(&client, "rust/counter").await?;
    ensure!(counted == Some(round.to_string()), "counted to {round} under the lock, found {counted:?}");
    println!("Rust, etcd-client: {round} rounds, all true");
    Ok(())
}

/// Asks until it is certain that it was done. Only what comes of servers that go away is tried again.
async fn retry_until_done<T, F>(client: &Client, ask: impl Fn(Client) -> F) -> Result<T>
where
    F: Future<Output = Result<T, Error>>,
{
    let started = Instant::now();
    loop {
        match timeout(ATTEMPT, ask(client.clone())).await {
            Ok(Ok(response)) => return Ok(response),
            Ok(Err(why)) if !passing(&why) => return Err(why.into()),
            _ if started.elapsed() > WAIT_TIMEOUT => bail!("no answer within {WAIT_TIMEOUT:?}"),
            _ => sleep(Duration::from_millis(20)).await,
        }
    }
}

fn passing(why: &Error) -> bool {
    match why {
        // This client calls a connection that breaks under a request "unknown" or "cancelled".
        Error::GRpcStatus(status) => matches!(status.code(), Code::Unavailable | Code::Unknown | Code::Cancelled),
        Error::TransportError(_) => true,
        _ => false,
    }
}

async fn read(client: &Client, key: &str) -> Result<Option<String>> {
    let response = retry_until_done(client, async |mut client| client.get(key, None).await).await?;
    Ok(response.kvs().first().map(|kv| String::from_utf8_lossy(kv.value()).into_owned()))
}

async fn write(client: &Client, key: &str, value: &str) -> Result<i64> {
    let response = retry_until_done(client, async |mut client| client.put(key, value, None).await).await?;
    Ok(response.header().map_or(0, etcd_client::ResponseHeader::revision))
}

async fn records(client: &Client, round: u64, acked: &mut BTreeMap<i64, (String, String)>) -> Result<()> {
    for i in 0..5 {
        let (key, value) = (format!("{RECORDS}{:02}{i}", round % 26), round.to_string());
        acked.insert(write(client, &key, &value).await?, (key.clone(), value.clone()));
        let found = read(client, &key).await?;
        ensure!(found.as_ref() == Some(&value), "{key}={value} was written, {found:?} is read");
    }
    Ok(())
}

/// One keep-alive, on a stream of its own.
async fn keep(client: &Client, lease: i64) -> Result<()> {
    let ttl = retry_until_done(client, async |mut client| {
        let (mut keeper, mut answers) = client.lease_keep_alive(lease).await?;
        keeper.keep_alive().await?;
        Ok(answers.message().await?.map_or(0, |response| response.ttl()))
    });
    ensure!(ttl.await? > 0, "the lease is gone, though it was kept alive");
    Ok(())
}

/// Counts under the lock that etcd itself offers.
async fn count(client: &Client, lease: i64) -> Result<()> {
    let options = LockOptions::new().with_lease(lease);
    let lock =
        retry_until_done(client, async |mut client| client.lock("rust/lock", Some(options.clone())).await).await?;
    let before: u64 = read(client, "rust/counter").await?.map_or(Ok(0), |count| count.parse())?;
    write(client, "rust/counter", &(before + 1).to_string()).await?;
    retry_until_done(client, async |mut client| client.unlock(lock.key()).await).await?;
    Ok(())
}

/// Follows all records. This client's watch ends with its server, so the next one goes on where it was broken off.
async fn watch(mut client: Client, seen: WatchedEvents) {
    loop {
        let after = seen.lock().last().map_or(0, |&(revision, ..)| revision);
        let options = WatchOptions::new().with_prefix().with_start_revision(after + 1);
        if let Ok(mut events) = client.watch(RECORDS, Some(options)).await {
            while let Ok(Some(response)) = events.message().await {
                let records = response.events().iter().filter_map(etcd_client::Event::kv);
                seen.lock().extend(records.map(|kv| {
                    let [key, value] = [kv.key(), kv.value()].map(|text| String::from_utf8_lossy(text).into_owned());
                    (kv.mod_revision(), key, value)
                }));
            }
        }
        sleep(Duration::from_millis(20)).await;
    }
}

/// Every version of every record was one event, in order, and nothing acknowledged is missing.
async fn watch_was_complete(
    client: &Client,
    seen: &WatchedEvents,
    mut acked: BTreeMap<i64, (String, String)>,
) -> Result<()> {
    let prefix = GetOptions::new().with_prefix();
    let all = retry_until_done(client, async |mut client| client.get(RECORDS, Some(prefix.clone())).await).await?;
    let versions: i64 = all.kvs().iter().map(etcd_client::KeyValue::version).sum();
    let versions = usize::try_from(versions)?;
    let started = Instant::now();
    while seen.lock().len() < versions && started.elapsed() < WAIT_TIMEOUT {
        sleep(Duration::from_millis(5)).await;
    }
    let seen = seen.lock();
    ensure!(seen.len() == versions, "the watch has told {} of {versions} events", seen.len());
    ensure!(seen.is_sorted_by(|before, after| before.0 < after.0), "the watch went back");
    for (revision, key, value) in seen.iter() {
        if let Some(written) = acked.remove(revision) {
            ensure!(
                written == (key.clone(), value.clone()),
                "@{revision} was {written:?}, the watch says {key}={value}"
            );
        }
    }
    ensure!(acked.is_empty(), "written and not told by the watch: {acked:?}");
    Ok(())
}
