//! `braid restore`: fills a new cluster from a backup.
//!
//! 1. Ask the cluster whether it is empty, or how far an earlier restore of this backup has come.
//! 2. Read the backup once, so that a damaged one changes nothing, and say what it does not know about its moment ([`scan`]).
//! 3. Read it again, and send it in parts ([`load`]). Proxies distribute them over the regions (`braid_proxy::restore`).
//!
//! [`source`] reads backups, [`branch`] also creates the new cluster, and [`prefix`] restores some of the keys into a cluster in use.

use std::io::{self, Write as _};
use std::sync::Arc;

use anyhow::{Context as _, Result, bail};
use braid_proto::pb::{RestoreEnd, RestoreProgress};
use braid_proto::text::counted;
use braid_snapshot::reader::EtcdSnapshotSummary;
use tokio::task::spawn_blocking;

use crate::ProgramHooks;
use crate::args::restore::RestoreArgs;
use crate::backup::say;

mod branch;
mod by_key;
mod lease_spans;
mod load;
pub mod parts;
mod prefix;
mod sampler;
pub mod scan;
pub mod source;

use load::RestoreTarget;
use source::BackupSource;

const UNFINISHED: &str = "the restore is unfinished; unless it has to start again, the same command resumes it";

pub async fn run(program: &dyn ProgramHooks, args: RestoreArgs) -> Result<()> {
    let source = Arc::new(BackupSource::open(&args).await.with_context(|| failed(&args))?);
    if let BackupSource::Archive(past, _) = &*source
        && args.revision.is_none()
        && past.links.last().is_some_and(|(name, manifest)| manifest.is_partial && name.revision == past.revision)
    {
        _ = writeln!(
            io::stderr(),
            "warning: revision {} is older than the time of its backup, which was still catching up; choose a later \
             backup if there is one",
            past.revision
        );
    }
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

/// Fills an empty cluster, or resumes that.
async fn fill(args: &RestoreArgs, source: Arc<BackupSource>) -> Result<()> {
    let shared = Arc::clone(&source);
    let mut identity = spawn_blocking(move || shared.identity()).await?.with_context(|| failed(args))?;
    let keeps_history = !marks_compacted(args);
    // Otherwise a run that keeps history could resume one that has left it out.
    identity += &format!(", --mark-compacted={}", !keeps_history);
    let target = RestoreTarget { client: args.connection.client()?, source: identity, keeps_history };
    let progress = target.begin(true).await?.progress.unwrap_or_default();
    if progress != RestoreProgress::default() {
        say("resuming an interrupted restore");
    }
    let shared = Arc::clone(&source);
    let mut scan =
        spawn_blocking(move || scan::scan(&shared, &progress, keeps_history)).await?.with_context(|| failed(args))?;
    for warning in &scan.warnings {
        _ = writeln!(io::stderr(), "warning: {warning}");
    }
    let summary = scan.summary;
    let end = end(args, &summary, source.bumped_revision(summary.revision, args.full_bump()).await?)?;
    let begun = target.begin(false).await?;
    target.load(&source, &mut scan, begun).await.context(UNFINISHED)?;
    let done = target.finish(scan, end).await.context(UNFINISHED)?;
    let what = source.display_name();
    let EtcdSnapshotSummary { changes, leases, users, revision, .. } = summary;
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
        say(format_args!("this cluster does not accept the setting {setting}"));
    }
    Ok(())
}

/// How a restore ends whose cluster continues at `revision`.
fn end(args: &RestoreArgs, summary: &EtcdSnapshotSummary, revision: i64) -> Result<RestoreEnd> {
    let mark = marks_compacted(args);
    if mark && args.full_bump() == 0 {
        bail!("--mark-compacted needs --bump-revision: otherwise, watches could start only at the newest revision");
    }
    let compacted = if mark { revision } else { summary.compacted_when_restored() };
    // A cluster cannot be compacted above its newest revision.
    Ok(RestoreEnd { revision: revision.max(compacted), compacted })
}

fn marks_compacted(args: &RestoreArgs) -> bool {
    args.mark_compacted.unwrap_or(args.full_bump() > 0)
}
