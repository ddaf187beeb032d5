//! Whole clusters of real processes, driven by an unchanged etcdctl and by braid's own load generator.
//!
//! - `api::compaction`: one boundary for all regions, through restarts and failures.
//! - `api::differential`: random programs, every answer compared with a model of etcd.
//! - `api::etcdctl`: etcd's client on eight regions over three store processes.
//! - `api::gateway`: etcd's API as JSON, every answer compared with etcd's.
//! - `api::large_txns`: large transactions under raised limits, compared with etcd.
//! - `api::leases`: leases, locks and elections; stores are killed and paused under them.
//! - `api::reads`: answers of any size at every server; serializable reads that miss nothing, and need no quorum.
//! - `api::watch`: every event once and in order, while regions fail and move.
//! - `backups::closed`: a cluster that is being restored serves no clients, and opens only with the backup's keys and users.
//! - `backups::concurrent`: several backup commands in one directory or bucket, killed at any moment.
//! - `backups::disaster_recovery`: all data is lost, and the manual brings it back from a backup while others are made.
//! - `backups::etcd_snapshot`: what braid saves is an etcd's, and what either has saved fills a new cluster.
//! - `backups::import`: a second cluster moves into one that is in use; usage by prefix.
//! - `backups::migrate`: a running etcd moves to a new cluster, and back.
//! - `backups::point_in_time`: braid's own backups, in a directory and in a `harness::mock_s3`: any moment of the past comes back.
//! - `backups::resume`: interrupted backups and restores continue, through compactions and restarts.
//! - `backups::standby`: a standby follows backups through kills, `prune` and gaps, and is promoted.
//! - `benchmarks::applications`: the measurements that imitate JuiceFS, and the cache of an API server.
//! - `benchmarks::compare`: `loadtest compare` in bursts, at a tiny size.
//! - `benchmarks::growth`: the benchmark of growth, at a tiny size.
//! - `benchmarks::lifecycle`: `loadtest lifecycle` at a tiny size, and the move of a full-size region.
//! - `benchmarks::overwrite`: the long run of `loadtest`, at a tiny size.
//! - `config::command_lines`: restarts without the `--initial-*` flags, and a single server in a container.
//! - `config::election_timeout`: how long a failover takes is a setting.
//! - `config::etcd_drop_in`: start lines, config files and sockets of etcd's.
//! - `config::startup`: what an operator gets wrong, and the one line that says so.
//! - `faults::kill`: processes are killed under load; every acknowledged write survives.
//! - `faults::lost_region`: a server with the only replicas of its regions is lost, and the others go on.
//! - `faults::partial_failures`: processes stay alive, but a link is broken or a disk hangs.
//! - `faults::restart`: stop, start again, everything is there.
//! - `faults::serializability`: processes are killed under transactions; what clients were told is strictly serializable.
//! - `faults::watch_churn`: watches of all kinds come and go under failures, and each is told exactly what it asked for.
//! - `manual::examples`: the programs of `docs/examples`.
//! - `manual::standby`: a standby is set up, rehearsed and promoted by the manual, and the first site takes over again.
//! - `manual::tour`: the guided tour of the README, word for word.
//! - `membership::discovery`: members of a new cluster meet in a running etcd.
//! - `membership::join`: stores and proxies join three servers with one command each.
//! - `membership::members`: a cluster grows and shrinks by `etcdctl member add` and `remove`, under load.
//! - `membership::readiness`: machines are replaced one after the other as soon as probes allow it, and members leave.
//! - `operations::admin`: `braid admin` against a running cluster.
//! - `operations::alerts`: alert rules, braid's own and those by etcd's names, on clusters that are well and others.
//! - `operations::concurrent_admin`: two commands of administrators at once: what each said it did is true afterwards.
//! - `operations::consistency`: all replicas hold the same, and one that does not is found.
//! - `operations::console`: the pages for administrators, in a real browser.
//! - `operations::http_endpoints`: `/health`, `/version`, `/metrics`.
//! - `operations::last_hour`: calls, slow requests and load of the whole cluster, through failures and by rights.
//! - `operations::top`: the same in a terminal.
//! - `recovery::empty_data_dir`, `membership::addresses`, `operations::health`, `faults::paused_server`, `resources::os_limits`,
//!   `resources::disk_space`, `recovery::corruption`: what machines do to a cluster, and what it says.
//! - `recovery::quorum_loss`: a majority is lost for good, and what is left is brought back.
//! - `resources::memory`: requests that would hold more memory than there is are rejected, and small ones go on.
//! - `resources::overload`: a flood is rejected, and what was rejected has not happened.
//! - `resources::quotas`: a quota blocks one prefix, until a delete and a compaction.
//! - `security::access`: who is served on which port: every call, asked by programs and by web pages.
//! - `security::audit`: the audit log.
//! - `security::auth`: users, roles and permissions, compared with etcd.
//! - `security::inherited_guards`: a process that joins rejects what the members reject; the manual's TLS, and its growth, word for word.
//! - `security::tls`: certificates on every port: good ones, bad ones, new ones.
//! - `upgrade::commands`: `braid admin upgrade`, and how a pending cluster version is shown.
//! - `upgrade::fixtures`: the data directories of every release open with all their data and state.
//!
//! `make test` runs only the tests that `docs/testing.md` names for a claim, and `make test-all` all of them.
//!
//! Clusters start on free loopback ports below the range of outgoing connections, so that a killed process finds its
//! port free when it comes back. Few clusters run at a time: they share the machine's few cores.

mod api;
mod backups;
mod benchmarks;
mod config;
mod faults;
mod harness;
mod manual;
mod membership;
mod operations;
mod recovery;
mod resources;
mod security;
mod upgrade;
