//! The kinds of findings. Scripts rely on their names, so a released name keeps its meaning; texts may change.

/// Declares [`Kind`], with the name of each variant.
macro_rules! kinds {
    ($($kind:ident = $name:literal,)*) => {
        /// What a finding is about. docs/operations/health.md explains each.
        #[derive(Clone, Copy, Debug, PartialEq, Eq)]
        pub enum Kind {
            $($kind,)*
        }

        impl Kind {
            #[cfg(test)]
            const ALL: &[Self] = &[$(Self::$kind,)*];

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
    CallsFail = "calls_fail",
    CallsRefused = "calls_refused",
    NotKnownYet = "not_known_yet",
    NotStarted = "not_started",
    NoPlacementLeader = "no_placement_leader",
    SequencerStopped = "sequencer_stopped",
    Alarm = "alarm",
    MemberDown = "member_down",
    MemberBehind = "member_behind",
    StoreDown = "store_down",
    ProxyStopped = "proxy_stopped",
    UsersNotLoaded = "users_not_loaded",
    ProxyLimitsDiffer = "proxy_limits_differ",
    ProxyCredential = "proxy_credential",
    ProxiesSaturated = "proxies_saturated",
    Crashing = "crashing",
    TaskFailing = "task_failing",
    StoreRemoved = "store_removed",
    StoreName = "store_name",
    TooFewStores = "too_few_stores",
    StoreSlow = "store_slow",
    StoreLags = "store_lags",
    LinkBroken = "link_broken",
    NoQuorum = "no_quorum",
    NoRegionLeader = "no_region_leader",
    LeadersUnstable = "leaders_unstable",
    MergeStuck = "merge_stuck",
    ReplicasSilent = "replicas_silent",
    ReplicaCount = "replica_count",
    ReplicasDiffer = "replicas_differ",
    StoreDamaged = "store_damaged",
    CopiesSetAside = "copies_set_aside",
    ChangesDropped = "changes_dropped",
    RangesEmpty = "ranges_empty",
    Space = "space",
    RegionsFull = "regions_full",
    QuotaExceeded = "quota_exceeded",
    QuotaNearlyFull = "quota_nearly_full",
    ZoneRisk = "zone_risk",
    LabelMissing = "label_missing",
    WatchesDelayed = "watches_delayed",
    LargeDelete = "large_delete",
    LimitReached = "limit_reached",
    BrokenInvariant = "broken_invariant",
    AuditDropped = "audit_dropped",
    CertificateExpiry = "certificate_expiry",
    CertificateName = "certificate_name",
    CertificateReload = "certificate_reload",
    CertificateListIneffective = "certificate_list_ineffective",
    CertificateList = "certificate_list",
    CertificateListsDiffer = "certificate_lists_differ",
    CertificateListSaved = "certificate_list_saved",
    HandshakeRefused = "handshake_refused",
    TlsOptional = "tls_optional",
    Restore = "restore",
    Standby = "standby",
    StandbyLate = "standby_late",
    StandbyDiffers = "standby_differs",
    HistoryHeld = "history_held",
    HoldEnded = "hold_ended",
    BackupLate = "backup_late",
    SchedulersPaused = "schedulers_paused",
    Drain = "drain",
    WrongRelease = "wrong_release",
    UpgradePending = "upgrade_pending",
}

#[cfg(test)]
mod tests {
    use super::*;

    const MANUAL: &str = include_str!("../../../../../docs/operations/health.md");

    #[test]
    fn the_manual_lists_every_kind_and_no_other() {
        let table = MANUAL.lines().skip_while(|line| !line.starts_with("| Kind |"));
        let rows = table.skip(2).take_while(|line| line.starts_with('|'));
        let listed: Vec<&str> = rows.filter_map(|row| row.split('`').nth(1)).collect();
        assert_eq!(listed, Kind::ALL.iter().map(|kind| kind.name()).collect::<Vec<_>>());
    }
}
