//! The kinds of findings. Scripts rely on their names, so a released name keeps its meaning; texts may change.

/// Declares [`Kind`], with the name of each variant. A variant's comment is its text in docs/reference/findings.md, from where its links
/// start. Run `make reference` after a change.
macro_rules! kinds {
    ($($(#[doc = $line:literal])+ $kind:ident = $name:literal,)*) => {
        /// What a finding is about.
        #[derive(Clone, Copy, Debug, PartialEq, Eq)]
        pub enum Kind {
            $($(#[doc = $line])+ $kind,)*
        }

        impl Kind {
            /// Every kind, with the lines of its comment.
            #[cfg(test)]
            const ALL: &[(Self, &[&str])] = &[$((Self::$kind, &[$($line),+]),)*];

            /// The name for scripts.
            pub fn name(self) -> &'static str {
                match self {
                    $(Self::$kind => $name,)*
                }
            }
        }
    };
}

kinds! {
    /// [5 % of calls fail](../operations/slow.md#failing-requests). Other findings may show why.
    CallsFail = "calls_fail",
    /// 5 % of calls are rejected for client errors, such as an expired token or an exceeded quota. Fix the named client.
    CallsRefused = "calls_refused",
    /// Heartbeats from or to a new leader are pending. An error while the listed keys may lack a quorum. Retry in a few seconds.
    NotKnownYet = "not_known_yet",
    /// A new cluster awaits its initial stores.
    NotStarted = "not_started",
    /// The placement group has no leader. Start the named members, or [recover](../operations/recover.md) from those listed as having
    /// data. Other checks require a leader.
    NoPlacementLeader = "no_placement_leader",
    /// No revisions are assigned. `a client has seen ...` indicates [stale or empty placement data](../operations/files.md): stop all
    /// members and restore their latest data directories.
    SequencerStopped = "sequencer_stopped",
    /// An alarm was raised by [a migration](../operations/migration.md) to fence this cluster, or manually (then clear it with
    /// `etcdctl alarm disarm`). Nothing is damaged or full.
    Alarm = "alarm",
    /// A server does not respond: restart it. The text gives impact and cause. A warning for the first minute, if service is unaffected.
    MemberDown = "member_down",
    /// A placement member is not a voter yet, or lags far behind.
    MemberBehind = "member_behind",
    /// As `member_down`, for a store without a member.
    StoreDown = "store_down",
    /// A separate proxy is unresponsive. Warns for five minutes, or until `etcdctl member remove`. A clean shutdown only records an event.
    ProxyStopped = "proxy_stopped",
    /// A server or proxy cannot load users and roles from placement, and serves no client: see its log.
    UsersNotLoaded = "users_not_loaded",
    /// A notice: servers or proxies differ in `--max-txn-ops`, `--max-request-bytes` or `--client-cert-auth`, so one rejects what another
    /// accepts.
    ProxyLimitsDiffer = "proxy_limits_differ",
    /// A separate proxy could not restart: give it the [peer credential](../operations/security.md#the-peer-credential).
    ProxyCredential = "proxy_credential",
    /// Notice: separate proxies have used up their cores or CPU quota for 20 s. [Add proxies](../operations/growing.md#add-a-proxy), or
    /// spread clients over them; more stores do not help.
    ProxiesSaturated = "proxies_saturated",
    /// Three crashes or error exits in ten minutes, with no clean shutdown since. Check the process and system logs.
    Crashing = "crashing",
    /// A background task, such as purging the raft log or saving a file, has failed for ten seconds or more. Remove the cause of the quoted
    /// error; for a checksum or I/O error, see [disk failures](../operations/damage.md).
    TaskFailing = "task_failing",
    /// Regions still depend on a removed store, and are being repaired. Or the store of a running server was removed, so that the server
    /// cannot start again: [remove the member](../operations/members.md), or start it with an empty data directory.
    StoreRemoved = "store_removed",
    /// Two stores share a name, or a [removed store has returned](../operations/stores.md#a-store-with-an-empty-data-directory).
    StoreName = "store_name",
    /// Fewer stores than the replication factor: add stores.
    TooFewStores = "too_few_stores",
    /// A store is slow: check the named resource. Its [leaders are evicted](../operations/stores.md#slow-stores) meanwhile.
    StoreSlow = "store_slow",
    /// A store has lagged for a minute, cannot receive a raft snapshot, or applies writes 5 s late. Check its disk, network, CPU and
    /// [memory](../operations/sizing.md).
    StoreLags = "store_lags",
    /// Network partition between a process and a running store, or a store whose new connections fail. Check firewalls, peer certificates,
    /// and that the store listens on its advertised address. An [unreachable store](../operations/growing.md#store-address) gets no replicas.
    LinkBroken = "link_broken",
    /// Regions have lost their quorum, so their keys are unavailable. Start the named stores. After a minute, the text suggests
    /// [unsafe recovery](../operations/recover.md) as a last resort.
    NoQuorum = "no_quorum",
    /// Regions have no known leader. They elect one within seconds if a majority of their stores is up.
    NoRegionLeader = "no_region_leader",
    /// The leaders of regions change every few seconds. Check the store logs. An overloaded machine or network may need a longer
    /// `--election-timeout`.
    LeadersUnstable = "leaders_unstable",
    /// A stuck merge blocks reads and writes of its regions. Restore regions without a quorum or leader, then restart the named stores
    /// one at a time.
    MergeStuck = "merge_stuck",
    /// Regions have unresponsive replicas, so one more failure may cause quorum loss: see the store findings.
    ReplicasSilent = "replicas_silent",
    /// Regions are under- or over-replicated: [check the schedulers](../operations/health.md#why-nothing-is-moving). Or the [replication
    /// factor](../operations/sizing.md#replication-factor) cannot rise: add the stores or space that it names. A notice if
    /// the choice is yours.
    ReplicaCount = "replica_count",
    /// The replicas of a region have different data: see [inconsistent replicas](../operations/consistency.md#when-replicas-differ).
    ReplicasDiffer = "replicas_differ",
    /// A store has found damaged data on its disk: see [disk failures](../operations/damage.md).
    StoreDamaged = "store_damaged",
    /// A [recovery](../operations/recover.md) excluded newer writes, which are kept for a week.
    CopiesSetAside = "copies_set_aside",
    /// `--force-new-cluster` [lost changes](../operations/recover.md#what-may-be-lost) to users or settings: reapply them. A warning for an
    /// hour, then a notice for a week.
    ChangesDropped = "changes_dropped",
    /// Notice: a recovery found [no replica of these keys](../operations/recover.md#keys-without-a-surviving-replica) and left their region
    /// empty. Restore them from a backup.
    RangesEmpty = "ranges_empty",
    /// A store is [full](../operations/full.md), or [will be](../operations/full.md#prevention).
    Space = "space",
    /// Puts to these keys fail with `database space exceeded`: see `space`.
    RegionsFull = "regions_full",
    /// Notice: puts under these prefixes are rejected. [Unblock the tenant](../operations/sharing.md#unblock-a-tenant).
    QuotaExceeded = "quota_exceeded",
    /// Notice: these prefixes have reached 80 % of their [quotas](../operations/sharing.md#quotas).
    QuotaNearlyFull = "quota_nearly_full",
    /// Notice: one user causes two thirds of the load, and small requests of other users are slow. [Limit the user](../operations/limits.md).
    HeavyUser = "heavy_user",
    /// Leases take 80 % of the [memory that a store has for them](../operations/sizing.md#memory-for-leases). An error at 100 %, where
    /// grants are rejected. Find the client that leaks leases, or add memory.
    TooManyLeases = "too_many_leases",
    /// One zone or machine has a quorum of some regions. Surviving its loss requires three of them; an unlabelled store may be in any zone.
    /// Within a single zone, racks are checked. To accept the risk, remove that label from the setting `location-labels`.
    ZoneRisk = "zone_risk",
    /// Only some stores have a [location label](../operations/stores.md#labels), so the others may get no data: label them. A notice while
    /// labels are being set.
    LabelMissing = "label_missing",
    /// Watches on that server are stalled. Restart the region leader's store, or transfer leadership. Only a warning while the watches wait
    /// for a large delete or its events: they continue by themselves.
    WatchesDelayed = "watches_delayed",
    /// Notice: regions are applying a [large delete](../decisions/transactions.md#large-deletes) or lease revocation. Shows its
    /// revision and remaining keys, as does `braid admin region show`.
    LargeDelete = "large_delete",
    /// A server has reached a global or per-client [limit](../operations/overload.md#limits); it logs the client's address.
    LimitReached = "limit_reached",
    /// A bug in braid. Save the log, [report it](../operations/health.md#reporting-a-bug), and restart the process.
    BrokenInvariant = "broken_invariant",
    /// A process has [dropped audit records](../operations/audit.md#dropped-records) in the last ten minutes. Check the disk or collector
    /// of its `--audit-log`.
    AuditDropped = "audit_dropped",
    /// A certificate expires within 30 days, and within a quarter of its lifetime: [replace
    /// it](../operations/security.md#certificate-rotation).
    CertificateExpiry = "certificate_expiry",
    /// Notice: the certificate of a connected client expires within 30 days, and within a quarter of its lifetime. Names the
    /// [first to expire](../operations/security.md#clients-certificates).
    ClientCertificateExpiry = "client_certificate_expiry",
    /// A certificate does not match the advertised host: [replace it](../operations/security.md#certificate-rotation).
    CertificateName = "certificate_name",
    /// A certificate, key, CA or CRL file is unusable, so its previous contents apply and a restart would fail: [replace
    /// it](../operations/security.md#certificate-rotation).
    CertificateReload = "certificate_reload",
    /// A port has allowed names or a CRL, but asks for no certificates: use `https://` and a trusted CA file.
    CertificateListIneffective = "certificate_list_ineffective",
    /// A process lacks a member's [allowlist or revocation list](../operations/security.md#allowed-names-and-revoked-certificates): restart
    /// it with the flag. A notice if it does not report its lists.
    CertificateList = "certificate_list",
    /// Members have different lists: use identical flags and files. A notice if their flags allow different names.
    CertificateListsDiffer = "certificate_lists_differ",
    /// Notice: a process applies a [saved list](../operations/security.md#saved-lists) instead of a flag.
    CertificateListSaved = "certificate_list_saved",
    /// Notice: a TLS handshake was rejected within three minutes. Shows the last caller and [reason](errors.md#tls-and-the-peer-credential).
    HandshakeRefused = "handshake_refused",
    /// Notice: at a client port, 18 of the last 20 TLS handshakes failed within three minutes, because either side
    /// [rejected a certificate](../operations/security.md#clients-certificates). `handshake_refused` has the reason.
    HandshakesFail = "handshakes_fail",
    /// A process has `--peer-tls-optional`: [finish the switch to TLS](../operations/security.md#enable-tls-on-a-running-cluster).
    TlsOptional = "tls_optional",
    /// A restore, a promotion or a [migration](../operations/migration.md) is in progress. If it was interrupted, run the same `braid
    /// restore` again.
    Restore = "restore",
    /// Notice: this cluster is a [standby](../operations/standby.md), and rejects clients. Shows its lag and revision.
    Standby = "standby",
    /// A standby has not had all backups for 90 s, its next backup is 90 s overdue, or it is in its first load. Says why `braid restore
    /// --follow` cannot continue, if that is known.
    StandbyLate = "standby_late",
    /// A standby's keys differ from the backups, so it is promoted only with `--accept-wrong-keys`: [repair it](../operations/standby.md#monitor).
    StandbyDiffers = "standby_differs",
    /// Notice: a backup [holds compacted history](../operations/backup.md#held-history) on disk.
    HistoryHeld = "history_held",
    /// Notice: stores have [dropped held history](../operations/backup.md#held-history), so that destination's next backup is full. It
    /// names the blocked prefix, if a quota was the cause.
    HoldEnded = "hold_ended",
    /// Notice: names the oldest [history cursor](../operations/compaction.md#history-cursors), whose revision automatic compaction does not
    /// pass. Or the cursors cannot be read, so automatic compaction waits.
    HistoryCursor = "history_cursor",
    /// Notice: a [history cursor](../operations/compaction.md#history-cursors) holds nothing, because its value is no revision, or is
    /// compacted already. Fix or restart the client that writes it.
    HistoryCursorIgnored = "history_cursor_ignored",
    /// [`braid backup`](../operations/backup.md#create-backups) is failing or stopped: see its log. A first backup may still be running.
    /// Lasts until a backup succeeds, or `braid backup forget`.
    BackupLate = "backup_late",
    /// Notice: the last run of an [expected backup](../operations/backup.md#monitor-backups) has failed, with this error. Lasts until that
    /// command succeeds, or `braid backup forget`.
    BackupFailed = "backup_failed",
    /// The named schedulers are paused. `braid admin scheduler resume NAME` resumes one.
    SchedulersPaused = "schedulers_paused",
    /// A [drain](../operations/stores.md#drain-a-store) is blocked (keep the store running, or cancel it with `--stop`), or has finished
    /// and left the store empty.
    Drain = "drain",
    /// A proxy is refused, because its release [does not work with the cluster
    /// version](../operations/upgrade.md#which-releases-work-together). Upgrade it.
    WrongRelease = "wrong_release",
    /// Notice: the [cluster version](../operations/upgrade.md#the-cluster-version) has not risen since an upgrade, so a downgrade is still
    /// possible. Says what the rise waits for.
    UpgradePending = "upgrade_pending",
}

#[cfg(test)]
mod tests {
    use super::*;

    const INTRODUCTION: &str = "\
# Health findings

The kinds of findings that [`braid admin health`](../operations/health.md) reports, each with its meaning and remedy. Scripts can rely on
these names; the text of a finding may change. A notice does not affect the exit code.
";

    #[test]
    fn the_reference_has_every_finding() {
        let mut page = INTRODUCTION.to_owned();
        for (kind, comment) in Kind::ALL {
            let lines: Vec<&str> = comment.iter().copied().map(str::trim).collect();
            page += &format!("\n## `{}`\n\n{}\n", kind.name(), lines.join("\n"));
        }
        braid_scripts::reference::check("findings.md", &page);
    }
}
