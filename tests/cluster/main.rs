//! Whole clusters of real processes, driven by an unchanged etcdctl and by braid's own load generator.
//!
//! - `startup`: what an operator gets wrong, and the one line that says so.
//! - `as_etcd`: start lines, config files and sockets of etcd's.
//! - `command_lines`: restarts without the `--initial-*` flags, and a single server in a container.
//! - `tour`: the guided tour of the README, word for word.
//! - `etcdctl`: etcd's client on eight regions over three store processes.
//! - `applications`: the measurements that imitate JuiceFS, and the cache of an API server.
//! - `growth`: the benchmark of growth, at a tiny size.
//! - `tls`: certificates on every port: good ones, bad ones, new ones.
//! - `guards`: a process that joins refuses what the members refuse; the manual's TLS, and its growth, word for word.
//! - `access`: who is served on which port: every call, asked by programs and by web pages.
//! - `audit`: the audit log.
//! - `web`: `/health`, `/version`, `/metrics`.
//! - `alerts`: alert rules, braid's own and those by etcd's names, on clusters that are well and others.
//! - `gateway`: etcd's API as JSON, every answer compared with etcd's.
//! - `compaction`: one boundary for all regions, through restarts and failures.
//! - `consistency`: all replicas hold the same, and one that does not is found.
//! - `admin`: `braid admin` against a running cluster.
//! - `console`: the pages for administrators, in a real browser.
//! - `top`: the same in a terminal.
//! - `last_hour`: calls, slow requests and load of the whole cluster, through failures and by rights.
//! - `auth`: users, roles and permissions, compared with etcd.
//! - `backup`: what braid saves is an etcd's, and what either has saved fills a new cluster.
//! - `pairs`: two commands of administrators at once: what each said it did is true afterwards.
//! - `past`: braid's own backups, in a folder and in a `bucket`: any moment of the past comes back.
//! - `backup_resume`: interrupted backups and restores continue, through compactions and restarts.
//! - `backups_at_once`: several backup commands in one folder or bucket, killed at any moment.
//! - `worst_day`: all data is lost, and the manual brings it back from a backup while others are made.
//! - `import`: a second cluster moves into one that is in use; usage by prefix.
//! - `migrate`: a running etcd moves to a new cluster, and back.
//! - `restart`: stop, start again, everything is there.
//! - `differential`: random programs, every answer compared with a model of etcd.
//! - `large_txns`: large transactions under raised limits, compared with etcd.
//! - `kill`: processes are killed under load; every acknowledged write survives.
//! - `stalls`: processes stay alive, but a link is broken or a disk hangs.
//! - `elections`: how long a failover takes is a setting.
//! - `examples`: the programs of `docs/examples`.
//! - `leases`: leases, locks and elections; stores are killed and paused under them.
//! - `discovery`: members of a new cluster meet in a running etcd.
//! - `members`: a cluster grows and shrinks by `etcdctl member add` and `remove`, under load.
//! - `joining`: stores and proxies join three servers with one command each.
//! - `lost_region`: a server with the only replicas of its regions is lost, and the others go on.
//! - `recover`: a majority is lost for good, and what is left is brought back.
//! - `reads`: answers of any size at every server; serializable reads that miss nothing, and need no quorum.
//! - `memory`: requests that would hold more memory than there is are refused, and small ones go on.
//! - `lifecycle`: `loadtest lifecycle` at a tiny size, and the move of a full-size region.
//! - `long_run`: the long run of `loadtest`, at a tiny size.
//! - `compare`: `loadtest compare` in bursts, at a tiny size.
//! - `overload`: a flood is refused, and what was refused has not happened.
//! - `ready`: machines are replaced one after the other as soon as probes allow it, and members leave.
//! - `watch`: every event once and in order, while regions fail and move.
//! - `watch_churn`: watches of all kinds come and go under failures, and each is told exactly what it asked for.
//! - `empty_folders`, `addresses`, `health`, `slow`, `limits`, `space`, `damage`: what machines do to a cluster, and what it says.
//! - `serializability`: processes are killed under transactions; what clients were told is strictly serializable.
//!
//! Clusters start on free loopback ports below the range of outgoing connections, so that a killed process finds its
//! port free when it comes back. Two clusters run at a time: they share the machine's few cores.

mod access;
mod addresses;
mod admin;
mod alerts;
mod applications;
mod as_etcd;
mod audit;
mod auth;
mod backup;
mod backup_resume;
mod backups_at_once;
mod bucket;
mod clients;
mod command_lines;
mod compaction;
mod compare;
mod consistency;
mod console;
mod damage;
mod delays;
mod differential;
mod discovery;
mod elections;
mod empty_folders;
mod etcdctl;
mod examples;
mod full_disk;
mod gateway;
mod growth;
mod guards;
mod harness;
mod health;
mod hot_keys;
mod import;
mod joining;
mod kill;
mod large_txns;
mod large_users;
mod last_hour;
mod leases;
mod lifecycle;
mod limits;
mod load_sources;
mod long_run;
mod lost_region;
mod members;
mod memory;
mod migrate;
mod overload;
mod pairs;
mod partial_folders;
mod past;
mod reads;
mod ready;
mod recover;
mod reshape;
mod restart;
mod serializability;
mod slow;
mod space;
mod stalled_clients;
mod stalls;
mod startup;
mod tls;
mod to_tls;
mod top;
mod tour;
mod watch;
mod watch_churn;
mod web;
mod worst_day;
