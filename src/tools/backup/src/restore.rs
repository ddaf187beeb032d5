//! `braid restore`: fills a new cluster from a backup.
//!
//! 1. Ask the cluster whether it is empty, or how far an earlier restore of this backup has come.
//! 2. Read the backup once, so that a damaged one changes nothing, and say what it does not know about its moment ([`scan`]).
//! 3. Read it again, and send it in parts ([`load`]). Proxies distribute them over the regions (`braid_proxy::restore`). Unless history is
//!    kept, overwritten versions are left out ([`increments`]), and the cluster is compacted on the way.
//! 4. Send leases and users. The cluster opens if it has as many keys as the backup.
//!
//! [`source`] reads backups, [`branch`] also creates the new cluster, and [`prefix`] restores some of the keys into a cluster in use or
//! into a file. A [`standby`] repeats step 3 for each new backup, and leaves step 4 to its promotion.

use std::path::Path;
use std::sync::Arc;

use anyhow::{Context as _, Result, anyhow, bail, ensure};
use braid_command::client::CommandClient;
use braid_control::pb::user_change::Change;
use braid_control::pb::{RestoreDone, RestoreEnd, RestoreProgress};
use braid_proto::text::counted;
use braid_snapshot::reader::EtcdSnapshotSummary;
use braid_world::world;
use tonic::Code;

use crate::ProgramHooks;
use crate::args::restore::RestoreArgs;
use crate::backup::{say, warn};

mod branch;
mod by_key;
pub mod increments;
mod lease_spans;
pub mod load;
pub mod parts;
mod prefix;
mod sampler;
pub mod scan;
pub mod source;
mod standby;

use load::{Ending, RestoreTarget};
use source::BackupSource;

const UNFINISHED: &str = "the restore is unfinished; unless it has to start again, the same command resumes it";
const RESTORED_ALREADY: &str =
    "this backup was restored already, so nothing was changed; clients may have written since";

pub async fn run(program: &dyn ProgramHooks, args: RestoreArgs) -> Result<()> {
    if args.follow {
        return standby::follow::run(program, &args).await;
    }
    prefix::check_selection(&args)?;
    let mut client = None;
    if args.offline {
        let client = Arc::new(args.connection.client()?);
        let is_standby = standby::promote::run_if_standby(&client, &args, load::last_restore(&client).await?).await?;
        ensure!(
            is_standby,
            "--offline promotes a standby, but this cluster has loaded no backups of that source as one"
        );
        return Ok(());
    }
    let responded = standby::must_respond(&args.backup).await;
    responded
        .context("the backup cannot be read; if the cluster is its standby, --offline promotes it with what it has")?;
    // The directory of a standby's backups may be gone.
    let may_promote = source::is_destination(&args.backup) || !Path::new(&args.backup).exists();
    if args.keys().is_none() && args.branch.is_none() && may_promote {
        let client = client.insert(args.filling_client()?);
        let last = load::last_restore(client).await;
        if last.is_err() {
            // A wrong backup is reported first, as it is without a cluster.
            BackupSource::open(&args).await.with_context(|| failed(&args))?;
        }
        if standby::promote::run_if_standby(client, &args, last?).await? {
            return Ok(());
        }
    }
    let source = Arc::new(BackupSource::open(&args).await.with_context(|| failed(&args))?);
    if let BackupSource::Archive(past, _) = &*source
        && args.revision.is_none()
        && past.links.last().is_some_and(|(name, manifest)| manifest.is_partial && name.revision == past.revision)
    {
        warn(format_args!(
            "revision {} is older than the time of its backup, which was still catching up; choose a later \
             backup if there is one",
            past.revision
        ));
    }
    match (args.branch.clone(), &args.to_file) {
        (Some(url), _) => branch::run(program, args, source, url).await,
        (None, Some(path)) => prefix::export::run(&args, source, path).await,
        (None, None) if args.keys().is_some() => prefix::run(&args, source).await,
        (None, None) => fill(&args, source, client).await,
    }
}

fn failed(args: &RestoreArgs) -> String {
    format!("{} cannot be restored", args.backup)
}

/// Fills an empty cluster, or resumes that.
async fn fill(args: &RestoreArgs, source: Arc<BackupSource>, client: Option<Arc<CommandClient>>) -> Result<()> {
    let shared = Arc::clone(&source);
    let mut identity = world::off_thread(move || shared.identity()).await?.with_context(|| failed(args))?;
    let keeps_history = !marks_compacted(args);
    // Otherwise a run that keeps history could resume one that has left it out.
    identity += &format!(", --mark-compacted={}", !keeps_history);
    let client = client.map_or_else(|| args.filling_client(), Ok)?;
    let target = RestoreTarget::new(client, identity, keeps_history);
    let Some(begun) = target.begin(true, None).await? else {
        say(RESTORED_ALREADY);
        return Ok(());
    };
    let progress = begun.progress.unwrap_or_default();
    if progress != RestoreProgress::default() {
        say("resuming an interrupted restore");
    }
    let shared = Arc::clone(&source);
    let mut scan = world::off_thread(move || scan::scan(&shared, &progress, keeps_history))
        .await?
        .with_context(|| failed(args))?;
    scan.warnings.iter().for_each(warn);
    let summary = scan.summary;
    let end = end(args, &summary, source.bumped_revision(summary.revision, args.full_bump()).await?)?;
    if let Some(url) = &args.branch {
        branch::keep_readable(&mut scan.users.users, url)?;
    }
    target.protect(&scan.users);
    let Some(begun) = target.begin(false, None).await? else {
        say(RESTORED_ALREADY);
        return Ok(());
    };
    let mut loaded = target.load(&source, &mut scan, begun, None).await.context(UNFINISHED)?;
    let ending = Ending { has_explicit_bump: args.bump_revision.is_some(), ..Ending::of_scan(scan, end) };
    let mut finished = target.finish(&ending, &loaded).await.context(UNFINISHED)?;
    if finished.as_ref().is_err_and(|status| status.code() == Code::DataLoss) {
        let shared = Arc::clone(&source);
        if let Some(keys) =
            world::off_thread(move || shared.count_keys()).await??.filter(|keys| Some(*keys) != loaded.keys)
        {
            warn(
                "the incremental backups do not continue the keys before them, so their cluster has lost writes, \
                 probably in a recovery; keys that it lost are restored",
            );
            loaded.keys = Some(keys);
            finished = target.finish(&ending, &loaded).await.context(UNFINISHED)?;
        }
    }
    let done = finished.map_err(|status| anyhow!("{}", status.message()))?;
    let what = (counted(summary.changes, "change", "changes"), source.display_name(), summary.revision);
    say_restored(what, &ending, &done);
    Ok(())
}

/// Prints the result: what was loaded, from which kind of source, and its revision.
fn say_restored((loaded, source, revision): (String, &str, i64), ending: &Ending, done: &RestoreDone) {
    let RestoreEnd { revision: asked, compacted, bump, keep_leases } = ending.end;
    let is_compacted = compacted == if bump > 0 { asked } else { done.revision };
    let kept = if is_compacted { ", and earlier history is compacted" } else { "" };
    let users = ending.users.users.iter().filter(|user| matches!(user.change, Some(Change::AddUser(_)))).count();
    say(format_args!(
        "restored {loaded}, {} and {}; the {source}'s revision was {revision}, the cluster's is {}{kept}",
        counted(done.leases, "lease", "leases"),
        counted(done.users.max(users as u64), "user", "users"),
        done.revision
    ));
    if done.leases > 0 && done.has_ended_leases {
        say("the leases have ended: clients cannot renew them, and their keys stay for one more TTL");
    } else if done.leases > 0 && !keep_leases {
        // Gate::Since0_8.
        warn("a cluster of version 0.7 cannot end the leases: restart every client that holds or awaits a lock");
    }
    for setting in &done.not_set {
        say(format_args!("this cluster does not accept the setting {setting}"));
    }
}

/// How a restore ends whose cluster continues at `revision`.
fn end(args: &RestoreArgs, summary: &EtcdSnapshotSummary, revision: i64) -> Result<RestoreEnd> {
    let mark = marks_compacted(args);
    if mark && args.full_bump() == 0 {
        bail!("--mark-compacted needs --bump-revision: otherwise, watches could start only at the newest revision");
    }
    let compacted = if mark { revision } else { summary.compacted_when_restored() };
    // A cluster cannot be compacted above its newest revision.
    Ok(RestoreEnd {
        revision: revision.max(compacted),
        compacted,
        bump: args.full_bump().cast_signed(),
        keep_leases: args.keep_leases,
    })
}

fn marks_compacted(args: &RestoreArgs) -> bool {
    args.mark_compacted.unwrap_or(args.full_bump() > 0)
}
