//! `braid restore`: fills a new cluster from a backup.
//!
//! 1. Read the whole backup once, so that a damaged one changes nothing, and say what it does not know about its moment.
//! 2. Read it again, sort it by key, and send it to one endpoint in a single call. That proxy distributes it over the regions
//!    (`braid_proxy::restore`).
//!
//! [`source`] reads backups, [`branch`] also creates the new cluster, and [`prefix`] restores some of the keys into a cluster in use.

use std::io::{self, Write as _};
use std::sync::Arc;

use anyhow::{Context as _, Result, anyhow, bail};
use braid_command::security::Dial;
use braid_proto::pb::restoration_client::RestorationClient;
use braid_proto::pb::{RestoreEnd, RestorePart};
use braid_proto::text::counted;
use braid_proto::url::Url;
use braid_snapshot::saved::{Summary, Unusable};
use indicatif::{ProgressBar, ProgressStyle};
use parking_lot::Mutex;
use tokio::sync::mpsc;
use tokio_stream::wrappers::ReceiverStream;
use tonic::transport::{Channel, Endpoint};
use tonic::{Code, Status};

use crate::Program;
use crate::args::backup::{CONNECT_TIMEOUT, ConnectionArgs};
use crate::args::restore::RestoreArgs;

mod branch;
mod by_key;
pub mod parts;
mod prefix;
mod sampler;
pub mod source;

use sampler::KeySampler;
use source::Source;

/// Parts that are read ahead of sending.
const PARTS_READY: usize = 4;

/// The progress bar.
const SENT: &str = "{bar:40} {pos} of {len} changes, {eta} left";

pub async fn run(program: &dyn Program, args: RestoreArgs) -> Result<()> {
    let source = Arc::new(Source::open(&args).await.with_context(|| failed(&args))?);
    if let Some((start, end)) = args.keys() {
        return prefix::run(&args, source, &start, end).await;
    }
    match args.branch.clone() {
        Some(url) => branch::run(program, args, source, url).await,
        None => fill(&args, source).await,
    }
}

fn failed(args: &RestoreArgs) -> String {
    format!("{} cannot be restored", args.backup)
}

/// Fills an empty cluster.
async fn fill(args: &RestoreArgs, source: Arc<Source>) -> Result<()> {
    let checked = {
        let source = Arc::clone(&source);
        tokio::task::spawn_blocking(move || {
            let (sampler, leases) = (Mutex::new(KeySampler::default()), Mutex::new(Vec::new()));
            let bar =
                ProgressBar::no_length().with_style(ProgressStyle::with_template("{human_pos} changes verified")?);
            let summary = source.read(&|part| {
                bar.inc(part.txns.iter().map(|txn| txn.changes.len() as u64).sum());
                sampler.lock().add(&part);
                leases.lock().extend(part.leases.iter().map(|lease| lease.id));
                true
            })?;
            bar.finish_and_clear();
            for doubt in source.doubts(&leases.into_inner()) {
                _ = writeln!(io::stderr(), "warning: {doubt}");
            }
            anyhow::Ok((summary, sampler.into_inner().finish()))
        })
    };
    let (summary, sample) = checked.await?.with_context(|| failed(args))?;
    let highest = match &*source {
        Source::Own(past, _) if args.bump_revision > 0 => past.highest_revision().await?,
        _ => summary.revision,
    };
    let end = end(args, &summary, highest)?;
    let (url, channel) = connect(&args.connection).await?;

    let (parts, ready) = mpsc::channel(PARTS_READY);
    // Draws nothing without a terminal.
    let sent = ProgressBar::new(summary.changes).with_style(ProgressStyle::with_template(SENT)?);
    let what = source.called();
    let reading = tokio::task::spawn_blocking(move || {
        _ = parts.blocking_send(RestorePart { cuts: sample.cuts(), ..RestorePart::default() });
        let read = source.read_by_key(&sample, &|part| {
            let changes: usize = part.txns.iter().map(|txn| txn.changes.len()).sum();
            let goes_on = parts.blocking_send(part).is_ok();
            sent.inc(changes as u64);
            goes_on
        });
        sent.finish_and_clear();
        if read.is_ok() {
            _ = parts.blocking_send(RestorePart { end: Some(end), ..RestorePart::default() });
        }
        read
    });
    let mut client = RestorationClient::new(channel);
    let restored = client.restore(ReceiverStream::new(ready)).await;
    let read = reading.await?.with_context(|| failed(args));
    let done = match restored {
        // An error of the reader ends the call too. If the cluster refused, the reader only knows that its receiver is gone.
        Err(status) => {
            let is_refused = |error: &anyhow::Error| matches!(error.downcast_ref(), Some(Unusable::GivenUp));
            return Err(read.err().filter(|error| !is_refused(error)).unwrap_or_else(|| explain(&url, &status)));
        }
        Ok(done) => done.into_inner(),
    };
    read?;
    let Summary { changes, leases, users, revision, .. } = summary;
    let kept = if end.compacted == done.revision { ", and earlier history is compacted" } else { "" };
    // The cluster is restored even if this line cannot be printed.
    _ = writeln!(
        io::stdout(),
        "restored {}, {} and {}; the {what}'s revision was {revision}, the \
         cluster's is {}{kept}",
        counted(changes, "change", "changes"),
        counted(leases, "lease", "leases"),
        counted(users, "user", "users"),
        done.revision
    );
    for setting in &done.not_set {
        super::backup::say(format_args!("this cluster does not accept the setting {setting}"));
    }
    Ok(())
}

/// The revision at which the cluster continues. `highest` may be far above the restored one: recoveries and restores skip revisions too.
fn end(args: &RestoreArgs, summary: &Summary, highest: i64) -> Result<RestoreEnd> {
    let bump = i64::try_from(args.bump_revision).unwrap_or(i64::MAX);
    let revision = highest.checked_add(bump).filter(|revision| *revision < 1 << 61);
    let revision = revision.with_context(|| format!("--bump-revision {bump} is too large"))?;
    let mark = args.mark_compacted.unwrap_or(bump > 0);
    if mark && bump == 0 {
        bail!("--mark-compacted needs --bump-revision: otherwise, watches could start only at the newest revision");
    }
    let compacted = if mark { revision } else { summary.compacted_when_restored() };
    // A cluster cannot be compacted above its newest revision.
    Ok(RestoreEnd { revision: revision.max(compacted), compacted })
}

/// Connects to the first endpoint that accepts. The call itself is made only once.
async fn connect(args: &ConnectionArgs) -> Result<(Url, Channel)> {
    let (urls, dial) = Dial::of(&args.endpoints, &args.security)?;
    let mut why = Vec::new();
    for url in urls {
        let endpoint = Endpoint::from_shared(url.to_string()).with_context(|| format!("--endpoints: {url}"))?;
        match dial.to(&url).connect(endpoint.connect_timeout(CONNECT_TIMEOUT)).await {
            Ok(channel) => return Ok((url, channel)),
            Err(error) => why.push(format!("{url}: {:#}", anyhow!(error))),
        }
    }
    bail!("no endpoint of the new cluster accepts connections: {}", why.join("; "))
}

fn explain(url: &Url, status: &Status) -> anyhow::Error {
    match status.code() {
        Code::Unimplemented => {
            anyhow!("{url} is not the client URL of a braid server that supports restore; check --endpoints")
        }
        _ => anyhow!("{url}: {}", status.message()),
    }
}
