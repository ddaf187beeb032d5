//! The flags of `braid restore`.

use std::path::PathBuf;
use std::sync::Arc;

use braid_command::client::CommandClient;
use braid_command::key_text::{KeyArg, PrefixArg};
use braid_proto::key::prefix_end;
use braid_proto::url::Url;
use bytes::Bytes;
use clap::builder::BoolishValueParser;
use clap::{ArgAction, ArgGroup, Args};
use time::OffsetDateTime;
use time::format_description::well_known::Rfc3339;

use super::backup::{ConnectionArgs, time as duration};

/// `braid restore`. Run once for the whole cluster, while its servers are running; their folders must have been empty.
#[derive(Args, Clone, Debug)]
#[command(group(ArgGroup::new("keys").multiple(true).conflicts_with("mark_compacted")))]
pub struct RestoreArgs {
    /// Directory or s3://bucket/prefix with backups by `braid backup`, or a file saved by `etcdctl snapshot save`
    #[arg(value_name = "BACKUP")]
    pub backup: String,

    /// The cluster.
    #[command(flatten)]
    pub connection: ConnectionArgs,

    /// Restore the cluster as of this revision; the default is the newest one
    #[arg(long, value_name = "REVISION", value_parser = clap::value_parser!(i64).range(1..))]
    pub revision: Option<i64>,

    /// Restore the cluster as of this time, such as 2026-12-20T14:00:00Z, or this long ago, such as 10m
    #[arg(long, value_name = "TIME", value_parser = moment, conflicts_with = "revision")]
    pub at: Option<i64>,

    /// Id of the cluster to restore; needed if there are backups of several clusters
    #[arg(long, value_name = "ID", value_parser = cluster)]
    pub cluster: Option<u64>,

    /// Overwrite keys with this prefix in a live cluster with their backed-up values; '' selects all keys. See --with-leases and --bump-revision
    #[arg(long, value_name = "KEY", group = "keys", conflicts_with_all = ["from", "to"])]
    pub prefix: Option<PrefixArg>,

    /// Like --prefix, for the range that starts at this key (inclusive)
    #[arg(long, value_name = "KEY", group = "keys")]
    pub from: Option<KeyArg>,

    /// Like --prefix, for the range that ends at this key (exclusive); can be combined with --from
    #[arg(long, value_name = "KEY", group = "keys")]
    pub to: Option<KeyArg>,

    /// With --prefix: replace that prefix with this one; '' removes it
    #[arg(long = "as", value_name = "KEY", requires_all = ["prefix", "keys"], conflicts_with_all = ["from", "to"])]
    pub new_prefix: Option<PrefixArg>,

    /// With --prefix: neither write nor delete keys with this longer prefix, as it is named in the backup; can be repeated
    #[arg(long, value_name = "KEY", requires = "keys")]
    pub except: Vec<PrefixArg>,

    /// With --prefix: write those keys, with their revisions and leases, to a new snapshot file for etcd instead of a cluster
    #[arg(long, value_name = "FILE", requires = "keys", conflicts_with_all = ["branch", "delete", "batch", "dry_run"])]
    pub to_file: Option<PathBuf>,

    /// With --prefix: also restore keys with a lease, and grant those leases with their ids and full TTLs
    #[arg(long, requires = "keys")]
    pub with_leases: bool,

    /// With --prefix: delete keys that did not exist at the restored revision; rejected with an empty --prefix or --as
    #[arg(long, requires = "keys")]
    pub delete: bool,

    /// With --prefix: write up to 128 keys in one transaction. Much faster, but those keys share a revision, which a running Kubernetes does not expect. Implied by a --bump-revision above 0
    #[arg(long, requires = "keys")]
    pub batch: bool,

    /// With --prefix: only list what would change, one key per line
    #[arg(long, requires = "keys")]
    pub dry_run: bool,

    /// With --prefix, --from or --to: do not ask for confirmation. Without a terminal, only an empty target prefix requires it
    #[arg(long, requires = "keys")]
    pub yes: bool,

    /// Serve the backup as a separate cluster at URL until this command is stopped, then delete that cluster. With --prefix, it has only those keys, and no users
    #[arg(long, value_name = "URL", num_args = 0..=1, require_equals = true, default_missing_value = "http://127.0.0.1:12379", value_parser = Url::or_socket, conflicts_with_all = ["delete", "batch", "dry_run"])]
    pub branch: Option<Url>,

    /// Keep an empty cluster in step with the backups, as a standby, until it is promoted by the same command without this flag
    #[arg(long, conflicts_with_all = ["revision", "at", "keys", "branch", "bump_revision", "mark_compacted"])]
    pub follow: bool,

    /// Promote a standby with the keys, leases and users that it has, without reading BACKUP
    #[arg(long, conflicts_with_all = ["follow", "at", "keys", "branch", "accept_loss"])]
    pub offline: bool,

    /// Let a standby that has stopped at this revision follow its recovered or rolled-back source, and delete the keys that the source has lost
    #[arg(long, value_name = "REVISION", value_parser = clap::value_parser!(i64).range(1..), conflicts_with_all = ["keys", "branch"])]
    pub accept_loss: Option<i64>,

    /// Let clients renew the restored leases, for a planned switch or a copy. Without it the leases end, and their keys stay for one TTL, because
    /// a client may have taken or released a lock after the backup
    #[arg(long, conflicts_with_all = ["follow", "keys"])]
    pub keep_leases: bool,

    /// Promote a standby although its keys differ from its backups, so that some may be missing or outdated, and deleted ones may be back
    #[arg(long, conflicts_with_all = ["follow", "keys", "branch"])]
    pub accept_wrong_keys: bool,

    /// With --follow: addresses that serve /metrics
    #[arg(long, value_name = "URLS", value_delimiter = ',', value_parser = Url::or_socket)]
    pub listen_metrics_urls: Vec<Url>,

    /// Do not check the file's hash: a copy of a stopped etcd's member/snap/db has none
    #[arg(long)]
    pub skip_hash_check: bool,

    /// Skip this many revisions above all backups; it must exceed the number of lost writes, or revisions are reused. 0 skips none [default: up to a revision that is derived from the time; with
    /// --prefix, --from or --to: 1000000 if the backup is ahead of the cluster; with --to-file: 0]
    #[arg(long, value_name = "COUNT")]
    pub bump_revision: Option<u64>,

    /// Cancel watches on earlier revisions with "compacted", so that clients relist; the default if the revision is bumped
    #[arg(long, value_name = "true|false", num_args = 0..=1, require_equals = true, default_missing_value = "true", action = ArgAction::Set, value_parser = BoolishValueParser::new())]
    pub mark_compacted: Option<bool>,
}

impl RestoreArgs {
    /// The first key to restore and the first one not to, if only some are restored. An empty one is no bound.
    pub fn keys(&self) -> Option<(Bytes, Bytes)> {
        let key = |key: &Option<KeyArg>| key.as_ref().map(|key| key.0.clone());
        match (self.prefix.as_ref().map(|prefix| prefix.0.clone()), key(&self.from), key(&self.to)) {
            (None, None, None) => None,
            (None, from, to) => Some((from.unwrap_or_default(), to.unwrap_or_default())),
            (Some(prefix), ..) => Some(prefix_range(prefix)),
        }
    }

    /// The client of a cluster that this command fills.
    pub(crate) fn filling_client(&self) -> anyhow::Result<Arc<CommandClient>> {
        let client = self.connection.client()?;
        client.postpone_login();
        Ok(Arc::new(client))
    }

    /// `--bump-revision` for a new cluster.
    pub(crate) fn full_bump(&self) -> u64 {
        self.bump_revision.unwrap_or(1_000_000_000)
    }
}

/// The keys with `prefix`, as in [`RestoreArgs::keys`].
pub(crate) fn prefix_range(prefix: Bytes) -> (Bytes, Bytes) {
    let end = prefix_end(&prefix);
    (prefix, if end[..] == [0] { Bytes::new() } else { end })
}

/// Length of a time up to its minutes.
const MINUTES: usize = "2026-12-20T14:00".len();

/// Parses a time, or a duration before now, to seconds since 1970.
fn moment(text: &str) -> Result<i64, String> {
    if let Ok(ago) = duration(text.trim()) {
        return Ok(crate::backup::now().saturating_sub_unsigned(ago.as_secs()).max(0));
    }
    let mut full = text.trim().replace(' ', "T");
    // The time zone may follow the minutes.
    if matches!(full.as_bytes().get(MINUTES), Some(b'Z' | b'+' | b'-')) {
        full.insert_str(MINUTES, ":00");
    }
    let time = OffsetDateTime::parse(&full, &Rfc3339);
    time.map(OffsetDateTime::unix_timestamp).map_err(|_| {
        format!(
            "{text:?} is not a time with a time zone, such as 2026-12-20T14:00:00Z or 2026-12-20T15:00:00+01:00, nor a \
             duration such as 10m"
        )
    })
}

fn cluster(text: &str) -> Result<u64, String> {
    u64::from_str_radix(text, 16).map_err(|_| format!("{text:?} is not a cluster id as shown by braid backup list"))
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn a_time_needs_its_zone_but_no_seconds() {
        let texts =
            ["2026-12-20T14:00:00Z", "2026-12-20 14:00Z", " 2026-12-20T15:00+01:00 ", "2026-12-20 09:30:00-04:30"];
        for text in texts {
            assert_eq!(moment(text), Ok(1_797_775_200), "{text}");
        }
        for wrong in ["", "2026-12-20", "2026-12-20 14:00", "2026-12-20T14:00:00", "yesterday", "10", "-10m"] {
            assert!(moment(wrong).is_err(), "{wrong}");
        }
    }

    #[test]
    fn a_duration_counts_back_from_now() {
        for (text, ago) in [("10m", 600), ("1h30m", 5_400), ("2d", 172_800)] {
            let (before, time, after) = (crate::backup::now(), moment(text).expect(text), crate::backup::now());
            assert!((before..=after).contains(&(time + ago)), "{text}");
        }
        assert_eq!(moment("4000000000d"), Ok(0));
    }
}
