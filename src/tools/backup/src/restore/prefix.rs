//! `braid restore --prefix`: restores or imports some keys into a cluster that is in use. [`export`] writes them to a file instead.
//!
//! 1. Sort the backup's keys, compare them with the cluster, and note the differences ([`plan`]). Large data is sorted on disk.
//! 2. Raise the cluster's revision above the backup's, if that is requested or the backup is ahead ([`revision`]).
//! 3. Write the keys that differ, each only if it has not changed since the comparison ([`mod@write`]). Puts follow the order in which the
//!    keys were created, because running clients act on each: Kubernetes deletes an object that arrives before its owner.
//! 4. With `--with-leases`, grant the leases and write their keys ([`leases`]).
//!
//! No progress is stored: a repeated command finds fewer differences.
//!
//! By default, keys that had a lease are skipped: their clients have new leases by now, and without a lease the keys would stay for ever.
//! Keys that have another lease now are always skipped, because a live client uses them for a lock, a registration or an election.
//!
//! An empty prefix may be an unset shell variable. So it never deletes keys, and a script must confirm an empty target prefix.
//!
//! Temporary files are read and written on the command's own thread. Connections run on others.

use std::sync::Arc;
use std::time::Duration;

use anyhow::{Context as _, Result, bail, ensure};
use braid_archive::order::key_of;
use braid_command::client::CommandClient;
use braid_command::confirm::{confirm, confirm_or_warn};
use braid_command::key_text::{PrefixArg, escape};
use braid_control::pb::ReportRestoreRequest;
use braid_control::pb::restoration_client::RestorationClient;
use braid_proto::text::counted;
use braid_world::world;
use tokio::time::timeout;

use super::source::{BackupSource, SortedRange};
use crate::args::restore::RestoreArgs;
use crate::backup::{print, say, warn};

pub mod export;
mod leases;
mod plan;
mod revision;
mod write;

use leases::ImportedLeases;
use plan::{PlanOptions, PrefixRestorePlan};
use write::KeyWriter;

/// The default of `--bump-revision` if the backup is ahead of the cluster. Otherwise clients that move here would miss events.
const IMPORT_BUMP: u64 = 1_000_000;
/// A plan with more changes than this suggests `--batch`.
const UNBATCHED_KEYS_MAX: u64 = 10_000;
const REPORT_TIMEOUT: Duration = Duration::from_secs(30);
const UNFINISHED: &str = "not all keys were written; the same command continues with the rest";
const IN_USE: &str = "This cluster is in use, and its clients will see the restored values immediately.";
const IMPLIED_BATCH: &str =
    "\n--bump-revision implies --batch: keys share revisions, so stop a Kubernetes that uses them first";
const ANY_KEY: &str = "The target prefix is empty, so any key may be overwritten.";
const BUMP_RISK: &str = "A raised revision is permanent: --auto-compaction-mode revision then discards all history, \
                         and braid migrate can no longer keep an etcd in sync.";

/// Rejects flags that cannot select or exclude any key, before the backup is read.
pub fn check_selection(args: &RestoreArgs) -> Result<()> {
    let (start, end) = args.keys().unwrap_or_default();
    if !end.is_empty() && (end <= start || end[..] == [0]) {
        bail!("there are no keys between --from and --to: --to must be greater than --from");
    }
    for PrefixArg(except) in &args.except {
        ensure!(
            !except.is_empty() && *except >= start && (end.is_empty() || *except < end),
            "--except '{}' is not within the selected keys: specify the whole prefix, as it is named in the backup",
            escape(except)
        );
    }
    Ok(())
}

/// Runs the command for [`RestoreArgs::keys`].
pub async fn run(args: &RestoreArgs, source: Arc<BackupSource>) -> Result<()> {
    let is_empty = |prefix: Option<&PrefixArg>| prefix.is_some_and(|prefix| prefix.0.is_empty());
    if args.delete && (is_empty(args.prefix.as_ref()) || is_empty(args.new_prefix.as_ref())) {
        bail!(
            "--delete cannot be combined with an empty --prefix or --as: check for an unset shell variable; to roll \
             back all keys, specify --from '\\x00' instead"
        );
    }
    let (client, requested) = (args.connection.client()?, args.bump_revision.filter(|bump| *bump > 0));
    if requested.is_some() {
        revision::must_be_open(&client).await?;
    }
    let mut options = PlanOptions::new(args);
    let current = revision::current(&client, options.first_key()).await?;
    let SortedRange { versions, count, revision: saved, ttls } = read(args, &source).await?;
    let is_bumped_by_default = args.bump_revision.is_none() && saved > current;
    if is_bumped_by_default && !args.dry_run {
        revision::must_be_open(&client).await.with_context(|| {
            format!(
                "the {} is at revision {saved}, this cluster at {current}, so clients that move here would miss events \
                 unless its revision is raised; if no client moves here, specify --bump-revision 0",
                source.display_name()
            )
        })?;
    }
    options.bumps |= is_bumped_by_default;
    let raised = match requested.or(is_bumped_by_default.then_some(IMPORT_BUMP)) {
        Some(bump) => Some(source.bumped_revision(saved, bump).await?),
        None => None,
    };
    let raised = raised.filter(|raised| *raised > current);

    let plan = PrefixRestorePlan::compare(&client, &options, versions, count).await?;
    let leases = ImportedLeases::new(&client, &plan.leases, &ttls);
    leases.must_be_unshared(|key| options.contains(key)).await?;
    if plan.reorders_leased_keys() {
        warn(
            "some leased keys are missing while later ones exist, so lock queues may change their order; to keep it, \
             delete the locks' keys and run the command again",
        );
    }
    let (puts, deletes) = (plan.missing + plan.different, if args.delete { plan.extra } else { 0 });
    // Running clients may expect a revision for each key, as Kubernetes does. Those of an explicit import are stopped.
    let is_batched = args.batch || requested.is_some();
    let mut summary = plan.summary(args.delete);
    summary.extend(batch_advice(is_batched, puts + deletes));
    summary.extend((is_batched && !args.batch).then_some(IMPLIED_BATCH));
    if args.dry_run {
        for version in plan.deletes.finish()? {
            print(format_args!("- {}", escape(key_of(&version?.1))))?;
        }
        say(summary);
        if let Some(raised) = raised {
            say(format_args!("the cluster's revision would be raised from {current} to {raised}"));
        }
        return Ok(());
    }
    say(summary);
    let what = format!("put {} and delete {deletes}", counted(puts, "key", "keys"));
    let (what, risk) = match raised {
        Some(raised) => (format!("raise the revision to {raised}, {what}"), format!("{IN_USE} {BUMP_RISK}")),
        None => (what, IN_USE.to_owned()),
    };
    if raised.is_some() || puts + deletes > 0 {
        match is_empty(args.new_prefix.as_ref().or(args.prefix.as_ref())) {
            true => confirm(args.yes, &what, &format!("{ANY_KEY} {risk}"))?,
            false => confirm_or_warn(args.yes, &what, &risk)?,
        }
    }

    let (key, range_end) = (options.first_key(), plan::bound(&options.end));
    let started = ReportRestoreRequest { key, range_end, revision: saved, puts, deletes, succeeded: None };
    report(&client, &started).await;
    let restored = async {
        if let Some(raised) = raised {
            let now = revision::raise(&client, raised).await?;
            say(format_args!("raised the cluster's revision from {current} to {now}"));
        }
        let writer = KeyWriter::new(&client, is_batched, puts + deletes);
        apply(plan, &leases, writer).await
    };
    let restored = restored.await;
    report(&client, &ReportRestoreRequest { succeeded: Some(restored.is_ok()), ..started }).await;
    restored
}

async fn read(args: &RestoreArgs, source: &Arc<BackupSource>) -> Result<SortedRange> {
    let (selection, source) = (args.clone(), Arc::clone(source));
    world::off_thread(move || source.sort_range(&selection)).await?.with_context(|| super::failed(args))
}

/// A further line for the summary of a plan with so many `changes`, if they would take long.
fn batch_advice(is_batched: bool, changes: u64) -> Option<&'static str> {
    (!is_batched && changes > UNBATCHED_KEYS_MAX).then_some(
        "\neach key takes a transaction of its own; --batch is several times faster, unless a running client needs a \
         revision for each key, as Kubernetes does. You can stop this command at any time, and repeat it with --batch",
    )
}

/// Has the cluster log the restore, whose writes it cannot tell from others.
async fn report(client: &CommandClient, request: &ReportRestoreRequest) {
    let reported = client.call_with_retry(async |session| {
        RestorationClient::new(session.channel.clone()).report_restore(session.request(request.clone())).await.map(drop)
    });
    if let Ok(Err(error)) | Err(error) = timeout(REPORT_TIMEOUT, reported).await.context("no response") {
        warn(format_args!("cannot record the restore in the cluster's audit log: {error:#}"));
    }
}

async fn apply(plan: PrefixRestorePlan, leases: &ImportedLeases<'_>, writer: KeyWriter<'_>) -> Result<()> {
    writer.write(plan.deletes.finish()?).await.context(UNFINISHED)?;
    writer.write_in_order(plan.puts.finish()?).await.context(UNFINISHED)?;
    leases.keep_during(writer.write_in_order(plan.leased_puts.finish()?)).await.context(UNFINISHED)?;
    let (done, conflicts, named) = writer.finish();
    say(format_args!("{} restored", counted(done, "key", "keys")));
    if conflicts > 0 {
        let keys = counted(conflicts, "key", "keys");
        let more = if conflicts > named.len() as u64 { "\n  ..." } else { "" };
        bail!(
            "skipped {keys} that changed in the meantime; run the command again, with --except for keys that change \
             all the time, such as heartbeats:\n  {}{more}",
            named.join("\n  ")
        );
    }
    Ok(())
}

#[cfg(test)]
mod tests;
