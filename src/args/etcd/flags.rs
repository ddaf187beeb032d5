//! The table of etcd's flags: those of etcd 3.7, with their names in 3.5 and 3.6.

use super::EtcdFlag;
use super::FlagHandling::{Missing, Needless, Refused};
use super::FlagValueKind::{Number, Switch, Text, Time};

const V2_DISCOVERY: &str = "HTTP discovery was part of etcd's v2 API; specify --discovery-endpoints and --discovery-token, or \
     --initial-cluster";
const NO_V2_DISCOVERY: &str = "applies only to --discovery, which braid does not support";
const FIRST_ELECTION: &str = "a newly started server always waits a full election timeout before campaigning";
const CHECKS: &str = "only `braid server` and `braid placement` schedule consistency checks";
const V2: &str = "braid serves only etcd's v3 API; v2 clients are not supported";
const V2_PROXY: &str = "applies only to the v2 proxy, which braid does not have";
const BBOLT: &str = "applies only to bbolt, which braid does not use";
const PROBES: &str = "peer connections are monitored automatically";
const TRACES: &str = "braid does not support distributed tracing";
const NO_TRACES: &str = "applies only to distributed tracing, which braid does not support";
const MEMBERS_ONLY: &str = "only `braid server` and `braid placement` use discovery";
const CLIENT_PORT: &str = "the client port makes no outgoing connections";

const fn flag(
    names: &'static [&'static str],
    kind: super::FlagValueKind,
    fate: super::FlagHandling,
    why: &'static str,
) -> EtcdFlag {
    EtcdFlag { names, kind, handling: fate, why }
}

/// Settings of `braid server` and `braid placement`, as the other roles treat them: those that find or change the members are rejected, the
/// others have no effect. So command lines that worked before these settings existed still work.
pub const MEMBERS: &[EtcdFlag] = &[
    flag(
        &["force-new-cluster"],
        Switch,
        Refused(&["false"]),
        "only `braid server` and `braid placement` can force a new cluster",
    ),
    flag(&["discovery-token"], Text, Refused(&[]), MEMBERS_ONLY),
    flag(&["discovery-endpoints"], Text, Refused(&[]), MEMBERS_ONLY),
    flag(&["discovery-srv"], Text, Refused(&[]), MEMBERS_ONLY),
    flag(&["discovery-srv-name"], Text, Refused(&[]), MEMBERS_ONLY),
    flag(&["discovery-dial-timeout"], Time, Needless, MEMBERS_ONLY),
    flag(&["discovery-request-timeout"], Time, Needless, MEMBERS_ONLY),
    flag(&["discovery-keepalive-time"], Time, Needless, MEMBERS_ONLY),
    flag(&["discovery-keepalive-timeout"], Time, Needless, MEMBERS_ONLY),
    flag(&["discovery-insecure-transport"], Switch, Needless, MEMBERS_ONLY),
    flag(&["discovery-insecure-skip-tls-verify"], Switch, Needless, MEMBERS_ONLY),
    flag(&["discovery-cert"], Text, Needless, MEMBERS_ONLY),
    flag(&["discovery-key"], Text, Needless, MEMBERS_ONLY),
    flag(&["discovery-cacert"], Text, Needless, MEMBERS_ONLY),
    flag(&["discovery-user"], Text, Needless, MEMBERS_ONLY),
    flag(&["discovery-password"], Text, Needless, MEMBERS_ONLY),
    flag(&["feature-gates"], Text, Needless, CHECKS),
    flag(&["experimental-initial-corrupt-check"], Switch, Needless, CHECKS),
    flag(&["corrupt-check-time", "experimental-corrupt-check-time"], Time, Needless, CHECKS),
    flag(&["experimental-compact-hash-check-enabled"], Switch, Needless, CHECKS),
    flag(&["compact-hash-check-time", "experimental-compact-hash-check-time"], Time, Needless, CHECKS),
];

/// Flags that are settings of braid, with the same names.
pub const SETTINGS: &[&str] = &[
    "name",
    "data-dir",
    "listen-peer-urls",
    "listen-client-urls",
    "listen-client-http-urls",
    "quota-backend-bytes",
    "max-txn-ops",
    "max-request-bytes",
    "max-concurrent-streams",
    "grpc-keepalive-interval",
    "grpc-keepalive-timeout",
    "socket-reuse-port",
    "enable-grpc-gateway",
    "cors",
    "host-whitelist",
    "initial-advertise-peer-urls",
    "initial-cluster",
    "initial-cluster-state",
    "initial-cluster-token",
    "discovery-token",
    "discovery-endpoints",
    "discovery-srv",
    "discovery-srv-name",
    "discovery-dial-timeout",
    "discovery-request-timeout",
    "discovery-keepalive-time",
    "discovery-keepalive-timeout",
    "discovery-insecure-transport",
    "discovery-insecure-skip-tls-verify",
    "discovery-cert",
    "discovery-key",
    "discovery-cacert",
    "discovery-user",
    "discovery-password",
    "strict-reconfig-check",
    "max-learners",
    "heartbeat-interval",
    "election-timeout",
    "force-new-cluster",
    "advertise-client-urls",
    "auto-compaction-retention",
    "auto-compaction-mode",
    "cert-file",
    "key-file",
    "client-cert-auth",
    "client-crl-file",
    "client-cert-allowed-hostname",
    "trusted-ca-file",
    "auto-tls",
    "peer-cert-file",
    "peer-key-file",
    "peer-client-cert-auth",
    "peer-client-cert-file",
    "peer-client-key-file",
    "peer-trusted-ca-file",
    "peer-cert-allowed-cn",
    "peer-cert-allowed-hostname",
    "peer-auto-tls",
    "self-signed-cert-validity",
    "peer-crl-file",
    "cipher-suites",
    "tls-min-version",
    "tls-max-version",
    "auth-token",
    "bcrypt-cost",
    "auth-token-ttl",
    "listen-metrics-urls",
    "log-outputs",
    "log-level",
    "log-format",
    "warning-unary-request-duration",
    "experimental-warning-unary-request-duration",
    "watch-progress-notify-interval",
    "experimental-watch-progress-notify-interval",
    "corrupt-check-time",
    "experimental-corrupt-check-time",
    "compact-hash-check-time",
    "experimental-compact-hash-check-time",
    "experimental-initial-corrupt-check",
    "experimental-compact-hash-check-enabled",
    "feature-gates",
    "config-file",
];

/// Those of them whose values are durations.
pub const TIMES: &[&str] = &[
    "corrupt-check-time",
    "experimental-corrupt-check-time",
    "compact-hash-check-time",
    "experimental-compact-hash-check-time",
    "discovery-dial-timeout",
    "discovery-request-timeout",
    "discovery-keepalive-time",
    "discovery-keepalive-timeout",
    "grpc-keepalive-interval",
    "grpc-keepalive-timeout",
    "warning-unary-request-duration",
    "experimental-warning-unary-request-duration",
    "watch-progress-notify-interval",
    "experimental-watch-progress-notify-interval",
];

/// Flags for which braid has no setting, in the order of etcd's own help.
pub const FLAGS: &[EtcdFlag] = &[
    flag(&["wal-dir"], Text, Missing, "the raft log is in the data directory; put --data-dir on the fast disk"),
    flag(
        &["snapshot-count"],
        Number,
        Needless,
        "--raft-log-keep-entries and --raft-log-keep-bytes limit each region's raft log",
    ),
    flag(
        &[
            "snapshot-catchup-entries",
            "experimental-snapshot-catchup-entries",
            // In config files of 3.5.
            "experimental-snapshot-catch-up-entries",
        ],
        Number,
        Needless,
        "--raft-log-keep-entries sets how much raft log is retained for lagging replicas",
    ),
    flag(&["initial-election-tick-advance"], Switch, Needless, FIRST_ELECTION),
    flag(&["max-snapshots"], Number, Needless, "snapshots are deleted as soon as no replica needs them"),
    flag(&["max-wals"], Number, Needless, "raft logs are truncated as soon as no replica needs them"),
    flag(
        &["memory-mlock", "experimental-memory-mlock"],
        Switch,
        Missing,
        "braid does not lock its memory; disable swapping for the machine or the service instead",
    ),
    flag(&["backend-bbolt-freelist-type"], Text, Needless, BBOLT),
    flag(&["backend-batch-interval"], Time, Needless, BBOLT),
    flag(&["backend-batch-limit"], Number, Needless, BBOLT),
    flag(&["grpc-keepalive-min-time"], Time, Needless, "client pings are not rate-limited"),
    flag(&["socket-reuse-address"], Switch, Needless, "SO_REUSEADDR is always set"),
    flag(&["raft-read-timeout"], Time, Needless, PROBES),
    flag(&["raft-write-timeout"], Time, Needless, PROBES),
    flag(&["discovery"], Text, Refused(&[]), V2_DISCOVERY),
    flag(&["discovery-fallback"], Text, Needless, NO_V2_DISCOVERY),
    flag(&["discovery-proxy"], Text, Needless, NO_V2_DISCOVERY),
    flag(&["pre-vote"], Switch, Needless, "pre-vote is always enabled"),
    flag(&["v2-deprecation"], Text, Needless, "braid has no v2 store"),
    flag(&["enable-v2"], Switch, Missing, V2),
    flag(&["experimental-enable-v2v3"], Text, Missing, V2),
    flag(
        &["proxy"],
        Text,
        Refused(&["off"]),
        "braid has no proxy for the v2 API; `braid proxy` serves v3 clients and stores no data",
    ),
    flag(&["proxy-failure-wait"], Number, Needless, V2_PROXY),
    flag(&["proxy-refresh-interval"], Number, Needless, V2_PROXY),
    flag(&["proxy-dial-timeout"], Number, Needless, V2_PROXY),
    flag(&["proxy-write-timeout"], Number, Needless, V2_PROXY),
    flag(&["proxy-read-timeout"], Number, Needless, V2_PROXY),
    flag(&["client-cert-file"], Text, Needless, CLIENT_PORT),
    flag(&["client-key-file"], Text, Needless, CLIENT_PORT),
    flag(&["enable-pprof"], Switch, Missing, "braid does not serve profiles; profile the process with perf"),
    flag(&["metrics"], Text, Needless, "/metrics always includes all metrics"),
    flag(&["logger"], Text, Needless, "--log-format sets the format of log lines"),
    flag(
        &["enable-log-rotation"],
        Switch,
        Missing,
        "braid only appends to its log file; let logrotate truncate it (copytruncate)",
    ),
    flag(&["log-rotation-config-json"], Text, Needless, "braid leaves the rotation of log files to logrotate"),
    flag(&["enable-distributed-tracing", "experimental-enable-distributed-tracing"], Switch, Missing, TRACES),
    flag(&["distributed-tracing-address", "experimental-distributed-tracing-address"], Text, Needless, NO_TRACES),
    flag(
        &["distributed-tracing-service-name", "experimental-distributed-tracing-service-name"],
        Text,
        Needless,
        NO_TRACES,
    ),
    flag(
        &["distributed-tracing-instance-id", "experimental-distributed-tracing-instance-id"],
        Text,
        Needless,
        NO_TRACES,
    ),
    flag(
        &["distributed-tracing-sampling-rate", "experimental-distributed-tracing-sampling-rate"],
        Number,
        Needless,
        NO_TRACES,
    ),
    flag(
        &["compaction-batch-limit", "experimental-compaction-batch-limit"],
        Number,
        Needless,
        "compactions do not block requests",
    ),
    flag(
        &["compaction-sleep-interval", "experimental-compaction-sleep-interval"],
        Time,
        Needless,
        "compactions do not block requests",
    ),
    flag(
        &["peer-skip-client-san-verification", "experimental-peer-skip-client-san-verification"],
        Switch,
        Needless,
        "a peer's source address is never verified against its certificate",
    ),
    flag(
        &["warning-apply-duration", "experimental-warning-apply-duration"],
        Time,
        Needless,
        "--warning-unary-request-duration logs slow requests",
    ),
    flag(
        &["bootstrap-defrag-threshold-megabytes", "experimental-bootstrap-defrag-threshold-megabytes"],
        Number,
        Needless,
        "space is reclaimed automatically",
    ),
    flag(
        &["downgrade-check-time", "experimental-downgrade-check-time"],
        Time,
        Needless,
        "braid needs no downgrade check",
    ),
    flag(
        &["experimental-enable-lease-checkpoint", "experimental-enable-lease-checkpoint-persist"],
        Switch,
        Needless,
        "remaining lease TTLs are always checkpointed every five minutes",
    ),
    flag(
        &["experimental-txn-mode-write-with-shared-buffer"],
        Switch,
        Needless,
        "applies only to a buffer that braid does not have",
    ),
    flag(&["experimental-stop-grpc-service-on-defrag"], Switch, Needless, "defragmentation never blocks requests"),
    flag(
        &["unsafe-no-fsync"],
        Switch,
        Refused(&["false"]),
        "braid always syncs writes before acknowledging them; remove the flag, and for tests put --data-dir on \
         a tmpfs",
    ),
];
