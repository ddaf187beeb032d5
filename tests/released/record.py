#!/usr/bin/env python3
"""Records what a release has stored and documented, in tests/released/VERSION. Usage: record.py BRAID [PREVIOUS]

A fixture is an archive with the data directories of stopped clusters, and a JSON file with commands and their expected results for each
cluster. tests/cluster/upgrade/fixtures.rs runs them. A fixture that exists is kept.

directories.tar.xz, checks.json    clusters with as much state as the release has, and their backups
separate.tar.xz, separate.json     three servers, a separate store and users; one member lags
upgrading.tar.xz, upgrading.json   the same, upgraded from the release PREVIOUS, before and during the rise of the cluster version
names.txt                          the documented commands, flags and metrics; src/args/tests/released.rs looks for them
"""

import json
import re
import shutil
import signal
import subprocess
import sys
import tarfile
import tempfile
import textwrap
import time
import urllib.request
from collections.abc import Callable, Iterator
from functools import partial
from pathlib import Path
from typing import Any

from servers import Cluster, Failed, Program, eventually, require

HERE = Path(__file__).resolve().parent
ALL_KEYS = ("get", "", "--from-key")
# Leases and holds expire by the clock, and the fixtures must last.
LEASE_TTL_SECONDS = 3_000_000_000
HOLD_TTL = "36500d"
SETTINGS = {"split-keys": "1234567", "operators-max": "17", "leader-tolerance": "0.25"}
LAST_VALUE = "the last value"
SEPARATE_CLUSTERS = ["separate", "held", "rising"]
# The backups of the recovered cluster, which have an ended lease.
RECOVERED_BACKUPS = "recovered-backups"

Check = dict[str, Any]


def version_numbers(version: str) -> list[int]:
    return [int(number) for number in version.split(".")]


def is_at_least(program: Program, *numbers: int) -> bool:
    return version_numbers(program.version) >= list(numbers)


def destination(program: Program, name: str) -> str:
    """A directory for backups. From 0.8.0 on, a cluster stores its absolute path, which must be the same wherever the fixture is opened."""
    return f"/proc/self/cwd/{name}" if is_at_least(program, 0, 8) else name


def pick(item: dict[str, Any], *fields: str) -> dict[str, Any]:
    return {field: item[field] for field in fields if field in item}


def etcdctl_check(cluster: Cluster, fields: tuple[str, ...], *args: str) -> Check:
    """Expects these fields to stay as the release reports them now."""
    expected = pick(cluster.etcdctl(*args), *fields)
    require(len(expected) == len(fields), f"etcdctl {' '.join(args)} reports only {expected}")
    return {"run": ["etcdctl", *cluster.user, "--write-out=json", *args], "equals": expected}


def admin_check(cluster: Cluster, included: dict[str, Any], *args: str) -> Check:
    return {"run": ["braid", "admin", *cluster.user, "--output=json", *args], "includes": included}


def closed_check(cluster: Cluster) -> Check:
    return {"run": ["etcdctl", *cluster.user, "--command-timeout=1s", "get", "a"], "fails": "restore"}


def grant_lease(cluster: Cluster) -> str:
    return f"{cluster.etcdctl('lease', 'grant', str(LEASE_TTL_SECONDS))['ID']:x}"


def renewal_check(cluster: Cluster, lease: str, *, has_ended: bool) -> Check:
    expected = {"fails": "requested lease not found"} if has_ended else {"prints": "keepalived"}
    return {"run": ["etcdctl", *cluster.user, "lease", "keep-alive", "--once", lease], **expected}


def write_keys(cluster: Cluster, label: str, lease: str) -> int:
    """Changes keys of every region, in each way that leaves other rows. Returns the last revision."""
    for key in ("a", "/shop/cart", "m", "n/\u00e9", "z"):
        cluster.etcdctl("put", key, f"{label} {key}")
    for key in (f"b/leased/{label}", f"y/leased/{label}"):
        cluster.etcdctl("put", key, label, "--lease", lease)
    cluster.etcdctl("txn", stdin=f"\nput c/{label} 1\nput o/{label} 2\nput x/{label} 3\ndel z\n\n\n")
    cluster.etcdctl("put", f"d/{label}", "deleted")
    return int(cluster.etcdctl("del", "d/", "n")["header"]["revision"])


def add_users(cluster: Cluster) -> None:
    for command in ("role add shop", "role grant-permission shop --prefix readwrite /shop/", "user add ann:annie", "user grant-role ann shop"):
        cluster.run("etcdctl", *command.split())
    cluster.add_root()


def user_checks(cluster: Cluster) -> list[Check]:
    return [
        etcdctl_check(cluster, ("users",), "user", "list"),
        etcdctl_check(cluster, ("roles",), "user", "get", "ann"),
        etcdctl_check(cluster, ("perm",), "role", "get", "shop"),
        {"run": ["etcdctl", "--user=ann:annie", "get", "/shop/cart"], "prints": "/shop/cart"},
        {"run": ["etcdctl", "--user=ann:annie", "get", "a"], "fails": "permission denied"},
        {"run": ["etcdctl", "get", "a"], "fails": "user name is empty"},
    ]


def watch_check(cluster: Cluster, revision: int) -> Check:
    command = ["etcdctl", *cluster.user, "watch", "", "--prefix", "--prev-kv", f"--rev={revision}"]
    lines: list[str] = []
    with subprocess.Popen(command, env=cluster.environment(), stdout=subprocess.PIPE, text=True) as watch:
        for line in watch.stdout or []:
            lines.append(line.removesuffix("\n"))
            if lines[-1] == LAST_VALUE:
                watch.kill()
    require(lines[-1:] == [LAST_VALUE], f"the watch has ended after {lines}")
    return {"run": command, "streams": lines}


def configure(cluster: Cluster, *, is_upgrading: bool = False) -> list[Check]:
    """Changes what administrators can, and returns the checks of that."""
    program = cluster.program
    ids = {store["name"]: str(store["id"]) for store in cluster.admin("store", "list")["stores"]}
    cluster.change("scheduler", "set", *(f"{name}={value}" for name, value in SETTINGS.items()))
    cluster.change("scheduler", "pause", "hot")
    cluster.change("store", "label", ids["n1"], "disk=ssd")
    cluster.change("store", "weight", ids["n2"], "2")
    settings = [{"name": name, "value": value} for name, value in SETTINGS.items()]
    stores: list[dict[str, Any]] = [{"name": name, "id": int(ids[name]), "state": "up"} for name in sorted(ids)]
    stores[0]["labels"], stores[1]["weight"] = {"disk": "ssd"}, 2.0
    if program.has("admin store evict-leaders"):
        cluster.change("store", "evict-leaders", ids["n3"], "--wait")
        stores[2] |= pick(cluster.admin("store", "show", ids["n3"])["store"], "labels", "evicts_leaders") | {"leaders": 0}
    regions = [{"id": region["id"], "start": pick(region["start"], "internal_hex")} for region in cluster.admin("region", "list")["regions"]]
    checks = [
        admin_check(cluster, pick(cluster.admin("status"), "cluster_id"), "status"),
        admin_check(cluster, {"regions": regions}, "region", "list"),
        admin_check(cluster, {"same": True}, "region", "check"),
        admin_check(cluster, {"settings": settings}, "scheduler", "settings"),
        admin_check(cluster, {"schedulers": [{"name": "hot", "paused": True}, {"name": "repair", "paused": False}]}, "scheduler", "list"),
        admin_check(cluster, {"stores": stores}, "store", "list"),
    ]
    if program.has("admin quota"):
        cluster.change("quota", "set", "/shop/", "--bytes=8GiB")
        cluster.change("quota", "set", "/blocked\\xff/", "--bytes=0")
        quotas = [{"prefix": "/shop/", "limit_bytes": 8 << 30, "state": "ok"}, {"prefix": "/blocked\\xff/", "limit_bytes": 0, "state": "blocked"}]
        checks.append(admin_check(cluster, {"quotas": quotas}, "quota", "list"))
    # Limits and names need the cluster version 0.8.
    if program.has("admin limit") and (not is_upgrading or is_at_least(program, 0, 9)):
        cluster.change("quota", "set", "/shop/", "--name=shop")
        cluster.change("limit", "set", "shop-1", "--requests=4")
        checks.append(admin_check(cluster, {"quotas": [{"prefix": "/shop/", "name": "shop"}]}, "quota", "list"))
        checks.append(admin_check(cluster, {"limits": [{"user": "shop-1", "requests": 4}]}, "limit", "list"))
    return checks


def record_primary(program: Program, directory: Path) -> tuple[dict[str, Any], list[Check]]:
    """Three servers in use. Also returns the checks of a cluster that is restored from their backups."""
    has_users, has_holds = program.has("server", "--bcrypt-cost"), program.has("admin quota")
    flags = ["--initial-split-keys=c,n", *(["--bcrypt-cost=4"] if has_users else [])]
    with Cluster(program, directory, "primary", 3, *flags) as cluster:
        cluster.start_all()
        eventually("the first write", lambda: cluster.etcdctl("put", "first", "1"))
        if has_users:
            add_users(cluster)
        lease = grant_lease(cluster)
        write_keys(cluster, "one", lease)
        # A restart moves the first writes from RocksDB's log into table files.
        for server in cluster.peer_urls:
            cluster.stop(server)
        cluster.start_all()
        cluster.change("region", "split", "--key=t")
        write_keys(cluster, "two", lease)
        checks, finally_run, restored = configure(cluster), [], []
        create = ["braid", "backup", "create", *cluster.user, *([f"--next-within={HOLD_TTL}"] if has_holds else [])]
        lease_check = etcdctl_check(cluster, ("granted-ttl",), "lease", "timetolive", lease)
        if program.has("backup"):
            cluster.run(*create, destination(program, "backups"))
            restored = [etcdctl_check(cluster, ("kvs", "count"), *ALL_KEYS), lease_check, *user_checks(cluster)]
        compacted = write_keys(cluster, "three", lease)
        cluster.run("etcdctl", *cluster.user, "compaction", str(compacted))
        middle = write_keys(cluster, "four", lease)
        cluster.etcdctl("put", "a", LAST_VALUE)

        checks += [etcdctl_check(cluster, ("kvs", "count"), *ALL_KEYS, f"--rev={revision}") for revision in (0, compacted, middle - 1)]
        checks += [
            etcdctl_check(cluster, ("count",), *ALL_KEYS, "--limit=1"),
            {"run": ["etcdctl", *cluster.user, "get", "a", f"--rev={compacted - 1}"], "fails": "has been compacted"},
            watch_check(cluster, compacted + 1),
            lease_check,
            *(user_checks(cluster) if has_users else []),
        ]
        if is_at_least(program, 0, 8):
            checks.append(renewal_check(cluster, lease, has_ended=False))
            restored.append(renewal_check(cluster, lease, has_ended=True))
        if has_holds:
            eventually("the hold", lambda: cluster.finding("history_held"))
            checks.append(admin_check(cluster, {"notices": [{"kind": "history_held"}]}, "health"))
            finally_run.append({"run": [*create, destination(program, "backups")], "prints": "changes since the last backup"})
        finally_run += [
            {"run": ["etcdctl", *cluster.user, "lease", "revoke", lease], "prints": "revoked"},
            *(
                {"run": ["etcdctl", *cluster.user, "--write-out=fields", "get", "--prefix", prefix], "prints": '"Count" : 0'}
                for prefix in ("b/leased/", "y/leased/")
            ),
        ]
        # The next release also has to read what a crash has left.
        cluster.kill("n1")
        cluster.stop("n2")
        cluster.stop("n3")
    return {"members": cluster.peer_urls, "checks": checks, "finally": finally_run}, restored


def record_standby(program: Program, directory: Path, restored: list[Check]) -> dict[str, Any]:
    with Cluster(program, directory, "standby", 1) as cluster:
        cluster.start_all()
        # From 0.7.0 on, a cluster that is being filled has its source's root.
        cluster.user = ["--user=root:secret"]
        cluster.spawn("follow", program, "restore", "backups", "--follow")
        text = eventually("the standby to catch up", lambda: cluster.finding("standby"))
        cluster.kill("follow")
        cluster.stop("n1")
    facts = re.findall(r"standby of cluster \w+|has revision \d+", text)
    require(len(facts) == 2, f"the notice lacks the cluster or the revision: {text}")
    checks = [{"run": ["braid", "admin", *cluster.user, "--output=json", "health"], "says": fact} for fact in facts]
    # That needs the leases and users that the standby has stored.
    offline = ["--offline"] if program.has("restore", "--offline") else []
    promotion = {"run": ["braid", "restore", "backups", *cluster.user, *offline], "says": "restored"}
    return {"members": cluster.peer_urls, "checks": [*checks, closed_check(cluster)], "finally": [promotion, *restored]}


def record_unfinished_restore(program: Program, directory: Path, restored: list[Check]) -> dict[str, Any]:
    with Cluster(program, directory, "restoring", 1) as cluster:
        cluster.start_all()
        eventually("the first read", lambda: cluster.etcdctl("get", "a"))
        cluster.user = ["--user=root:secret"]
        restore = cluster.spawn("restore", program, "restore", "backups")
        # The restore takes only milliseconds. So it runs in short slices, until the cluster knows of it.
        while True:
            restore.send_signal(signal.SIGSTOP)
            if cluster.finding("restore"):
                break
            require(restore.poll() is None, "the restore has ended before it could be interrupted; try again")
            restore.send_signal(signal.SIGCONT)
            time.sleep(0.0005)
        cluster.kill("restore")
        cluster.stop("n1")
        cluster.start_all()
        eventually("the unfinished restore", lambda: cluster.finding("restore"))
        cluster.stop("n1")
    checks = [admin_check(cluster, {"findings": [{"kind": "restore"}]}, "health"), closed_check(cluster)]
    return {"members": cluster.peer_urls, "checks": checks, "finally": [{"run": ["braid", "restore", "backups"], "says": "restored"}, *restored]}


def record_restored(program: Program, directory: Path, restored: list[Check]) -> dict[str, Any]:
    """One server that is killed after a restore, which has replaced its users and created its lease as ended."""
    with Cluster(program, directory, "restored", 1) as cluster:
        cluster.start_all()
        eventually("the first read", lambda: cluster.etcdctl("get", "a"))
        cluster.run("braid", "restore", "backups")
    return {"members": cluster.peer_urls, "checks": restored, "finally": []}


def record_empty(program: Program, directory: Path, restored: list[Check]) -> dict[str, Any]:
    """One server into which a later release restores the backups of the recovered cluster."""
    with Cluster(program, directory, "empty", 1) as cluster:
        cluster.start_all()
        eventually("the first read", lambda: cluster.etcdctl("get", "a"))
        cluster.stop("n1")
    restore = {"run": ["braid", "restore", RECOVERED_BACKUPS, "--keep-leases"], "says": "restored"}
    return {"members": cluster.peer_urls, "checks": [], "finally": [restore, *restored]}


def record_scattered(program: Program, directory: Path) -> dict[str, Any]:
    """Three servers with a lease in many regions, and a failed backup. The server n3 lacks the log entries with the lease's last ranges."""
    with Cluster(program, directory, "scattered", 3, f"--initial-split-keys={','.join('bcdefghijklmno')}") as cluster:
        cluster.start_all()
        eventually("the first write", lambda: cluster.etcdctl("put", "first", "1"))
        lease = grant_lease(cluster)
        # Every second region, because adjacent ranges are joined. Beyond four ranges, a log entry has only the new one.
        for key in "bdfhj":
            cluster.etcdctl("put", f"{key}/leased", "1", "--lease", lease)
        eventually("the writes on n3", lambda: cluster.admin("region", "check")["same"])
        cluster.stop("n3")
        del cluster.client_urls["n3"]
        for key in "ln":
            eventually("a write without n3", partial(cluster.etcdctl, "put", f"{key}/leased", "2", "--lease", lease))
        (directory / "file").touch()
        failed = cluster.attempt("braid", "backup", "create", f"--next-within={HOLD_TTL}", destination(program, "file/backups"))
        require(failed.returncode != 0, "a backup below a regular file has succeeded")
        eventually("the notice of the failure", lambda: "Not a directory" in cluster.finding("backup_failed"))
        checks = [
            etcdctl_check(cluster, ("kvs", "count"), *ALL_KEYS),
            admin_check(cluster, {"same": True}, "region", "check"),
            renewal_check(cluster, lease, has_ended=False),
            admin_check(cluster, {"notices": [{"kind": "backup_failed"}]}, "health"),
            {"run": ["braid", "admin", "health"], "says": "Not a directory"},
        ]
    finally_run = [
        {"run": ["etcdctl", "lease", "revoke", lease], "prints": "revoked"},
        {"run": ["etcdctl", "--write-out=json", *ALL_KEYS], "equals": {"count": 1}},
    ]
    return {"members": cluster.peer_urls, "checks": checks, "finally": finally_run}


def record_grown(program: Program, directory: Path) -> dict[str, Any]:
    """One server that has had two more stores. The default replication factor stays at three."""
    with Cluster(program, directory, "grown", 1) as cluster:
        cluster.start_all()
        stores = ("disk2", "disk3")
        for store in stores:
            cluster.start_store(store)
        eventually("three replicas", lambda: all(len(region["peers"]) == 3 for region in cluster.admin("region", "list")["regions"]))
        cluster.change("scheduler", "set", "replicas=1", "--yes")
        for store in stores:
            cluster.change("store", "drain", store, "--wait")
            cluster.stop(store)
            cluster.change("store", "remove", store, "--yes")
            shutil.rmtree(directory / cluster.name / store)
        cluster.stop("n1")
    settings = [{"name": "replicas", "value": "1", "default": "3"}]
    return {"members": cluster.peer_urls, "checks": [admin_check(cluster, {"settings": settings}, "scheduler", "settings")], "finally": []}


def record_recovered(program: Program, directory: Path) -> tuple[dict[str, Any], list[Check]]:
    """The survivor of three servers, with the state that is rare or would be in the way of the primary's checks.

    Also returns the checks of its leases, which hold too after a restore of its backups with --keep-leases.
    """
    with Cluster(program, directory, "recovered", 3, "--replicas=3") as cluster:
        cluster.start_all()
        eventually("the first write", lambda: cluster.etcdctl("put", "a", "1"))
        ended = grant_lease(cluster)
        cluster.etcdctl("put", "leased/before", "1", "--lease", ended)
        eventually("the write on n1", lambda: cluster.admin("region", "check")["same"])
        for server in ("n3", "n2", "n1"):
            cluster.kill(server)
        cluster.flags += ("--force-new-cluster",)
        cluster.start("n1")
        for server in ("n2", "n3"):
            del cluster.peer_urls[server], cluster.client_urls[server]
            shutil.rmtree(directory / cluster.name / server)
        cluster.change("recover", "--lost=n2,n3", "--yes")
        eventually("a write after the recovery", lambda: cluster.etcdctl("put", "b", "2"))
        lease = grant_lease(cluster)
        cluster.etcdctl("put", "leased/after", "2", "--lease", lease)
        lease_checks = [etcdctl_check(cluster, ("kvs", "count"), "get", "--prefix", "leased/")]
        if is_at_least(program, 0, 8):
            eventually("the lease to end", lambda: "not found" in cluster.attempt("etcdctl", "lease", "keep-alive", "--once", ended).stderr)
            cluster.run("braid", "backup", "create", destination(program, RECOVERED_BACKUPS))
            lease_checks += [renewal_check(cluster, ended, has_ended=True), renewal_check(cluster, lease, has_ended=False)]
        # Both halves of the second split are empty, so placement notes that they must not be merged.
        for key in ("p", "q"):
            cluster.change("region", "split", f"--key={key}")
        cluster.change("scheduler", "set", "history-cursors=/cursors/")
        cluster.change("upgrade", "hold")
        eventually("a learner", lambda: cluster.etcdctl("member", "add", "n4", "--learner", f"--peer-urls={cluster.free_url()}"))
        member = cluster.etcdctl("get", "a")["header"]["member_id"]
        alarm = {"action": "ACTIVATE", "memberID": str(member), "alarm": "NOSPACE"}
        urllib.request.urlopen(f"{cluster.client_urls['n1']}/v3/maintenance/alarm", json.dumps(alarm).encode(), timeout=10).close()
        stores = [pick(store, "name", "id", "state") for store in cluster.admin("store", "list", "--all")["stores"]]
        regions = [pick(region, "id") for region in cluster.admin("region", "list")["regions"]]
        checks = [
            etcdctl_check(cluster, ("kvs", "count"), *ALL_KEYS),
            {"run": ["etcdctl", "get", "a", "--rev=2"], "fails": "has been compacted"},
            {"run": ["etcdctl", "alarm", "list"], "prints": "NOSPACE"},
            {"run": ["etcdctl", "member", "list"], "prints": "unstarted"},
            admin_check(cluster, {"stores": stores}, "store", "list", "--all"),
            admin_check(cluster, {"regions": regions}, "region", "list"),
            admin_check(cluster, {"settings": [{"name": "history-cursors", "value": "/cursors/"}]}, "scheduler", "settings"),
            *lease_checks,
        ]
        cluster.stop("n1")
    finally_run = [{"run": ["etcdctl", "alarm", "disarm"], "prints": "NOSPACE"}, {"run": ["etcdctl", "put", "c", "3"], "prints": "OK"}]
    return {"members": cluster.peer_urls, "checks": checks, "finally": finally_run}, lease_checks


def record_separate(program: Program, directory: Path, name: str, previous: Program | None = None) -> dict[str, Any]:
    """Three servers and a separate store, with users. The cluster is killed while the member n2 lacks the last entries of placement's log.

    With `previous`, that release creates the cluster. The cluster "rising" is killed during the rise of its version.
    """
    with Cluster(previous or program, directory, name, 3, "--initial-split-keys=c,n", "--bcrypt-cost=4") as cluster:
        # The cluster is opened at these addresses again, because a store gets the peer credential only at its recorded one.
        host = f"127.98.{version_numbers(program.version)[1]}.{SEPARATE_CLUSTERS.index(name) + 1}"
        cluster.peer_urls = {f"n{number}": f"http://{host}:338{number}" for number in (1, 2, 3)}
        cluster.store_urls = {"s4": f"http://{host}:3384"}
        cluster.start_all()
        eventually("the first write", lambda: cluster.etcdctl("put", "first", "1"))
        cluster.start_store("s4")
        eventually("a replica on s4", lambda: any(it["name"] == "s4" and it["replicas"] for it in cluster.admin("store", "list")["stores"]))
        add_users(cluster)
        lease = grant_lease(cluster)
        write_keys(cluster, "one", lease)
        if previous:
            for process in list(cluster.processes):
                cluster.stop(process)
            cluster.program = program
            cluster.start_store("s4")
            cluster.start_all()
            cluster.change("upgrade", "hold")
        if name != "rising":
            eventually("the moves to end", lambda: not cluster.admin("operator", "list")["operators"])
            cluster.stop("n2")
        eventually("every region to serve", lambda: cluster.etcdctl(*ALL_KEYS))
        checks = configure(cluster, is_upgrading=previous is not None)
        write_keys(cluster, "two", lease)
        if program.has("admin quota"):
            cluster.run("braid", "backup", "create", *cluster.user, f"--next-within={HOLD_TTL}", destination(program, f"{name}-backups"))
            cluster.run("etcdctl", *cluster.user, "compaction", str(write_keys(cluster, "three", lease)))
            eventually("the hold", lambda: cluster.finding("history_held"))
            checks.append(admin_check(cluster, {"notices": [{"kind": "history_held"}]}, "health"))
        checks += [etcdctl_check(cluster, ("kvs", "count"), *ALL_KEYS), etcdctl_check(cluster, ("granted-ttl",), "lease", "timetolive", lease)]
        checks += user_checks(cluster)
        # The rise waits for the store, which cannot replace its identity while a directory has the temporary name.
        obstacle = directory / name / "s4/identity.toml.tmp"
        if name == "rising":
            obstacle.mkdir()
            cluster.spawn("finalize", program, "admin", *cluster.user, "upgrade", "finalize", "--yes")
            eventually("the rise", lambda: is_rising(cluster))
    if name == "rising":
        obstacle.rmdir()
    finally_run = [{"run": ["etcdctl", *cluster.user, "lease", "revoke", lease], "prints": "revoked"}]
    return {"members": cluster.peer_urls, "stores": cluster.store_urls, "checks": checks, "finally": finally_run}


def is_rising(cluster: Cluster) -> bool:
    """Whether the rise has begun, and waits only for the store s4."""
    status = cluster.admin("upgrade", "status")
    return status["state"] == "finalizing" and [process["name"] for process in status["processes"] if process["obstacle"]] == ["s4"]


def write_archive(directory: Path, names: list[str], archive: Path) -> None:
    def neutral(member: tarfile.TarInfo) -> tarfile.TarInfo | None:
        # RocksDB's diagnostic log, which nothing reads, names this machine.
        if re.search(r"/kv/LOG[^/]*$", member.name):
            return None
        path = directory / member.name
        require(not member.isfile() or bytes(directory) not in path.read_bytes(), f"{member.name} contains a path of this machine")
        member.uid, member.gid, member.uname, member.gname, member.mtime = 0, 0, "", "", 0
        return member

    with tarfile.open(archive, "w:xz") as tar:
        for name in names:
            if (directory / name).exists():
                tar.add(directory / name, name, filter=neutral)


def commands(program: Program, *words: str) -> Iterator[str]:
    """The command, followed by indented lines with the flags in its help; then the same for its subcommands."""
    text = program.help(*words)
    flags = {flag for pair in re.findall(r"^ {2,6}(?:(-\w), )?(--[a-z][\w-]*)", text, re.MULTILINE) for flag in pair} - {"", "-h", "--help"}
    yield " ".join(("braid", *words))
    yield from textwrap.wrap(" ".join(sorted(flags)), 140, initial_indent="    ", subsequent_indent="    ", break_on_hyphens=False)
    for name in re.findall(r"^  ([a-z][\w-]*)", text.partition("Commands:\n")[2].partition("\n\n")[0], re.MULTILINE):
        if name != "help":
            yield from commands(program, *words, name)


def write_names(program: Program) -> None:
    """Keeps the lists of the two newest releases: the one that is being prepared, and the one that it is compared with."""
    releases = sorted((path.parent for path in HERE.glob("*/checks.json")), key=lambda path: version_numbers(path.name))
    for release in releases[:-2]:
        (release / "names.txt").unlink(missing_ok=True)
    if HERE / program.version not in releases[-2:]:
        return
    # A debug build names no commit.
    commit = program.commit if re.fullmatch("[0-9a-f]+", program.commit) else "HEAD"
    show = ["git", "show", f"{commit}:docs/reference/metrics.md"]
    manual = subprocess.run(show, cwd=HERE, stdout=subprocess.PIPE, text=True, check=True).stdout
    cells = re.findall(r"^\| ([^|]*)\|", manual, re.MULTILINE)
    metrics = {name for cell in cells for name in re.findall(r"`((?:braid|etcd|grpc_server)_\w+)", cell)}
    header = f"# The documented commands, flags and metrics of braid {program.version}. Written by `make record-release`."
    lines = [header, *commands(program), *(f"metric {name}" for name in sorted(metrics))]
    (HERE / program.version / "names.txt").write_text("\n".join(lines) + "\n")


def format_checks(clusters: dict[str, Any]) -> str:
    """JSON with one check on each line."""
    return re.sub(r"\n {4,}|\n {3}(?=})", "", json.dumps(clusters, indent=1)) + "\n"


def record_all_state(program: Program, directory: Path) -> dict[str, Any]:
    primary, restored = record_primary(program, directory)
    clusters = {"primary": primary}
    if program.has("restore", "--follow"):
        clusters["standby"] = record_standby(program, directory, restored)
    # Before 0.5.0, a restore was one call, which could not be resumed.
    if is_at_least(program, 0, 5):
        clusters["restoring"] = record_unfinished_restore(program, directory, restored)
    if is_at_least(program, 0, 7):
        clusters["grown"] = record_grown(program, directory)
        clusters["recovered"], lease_checks = record_recovered(program, directory)
    if is_at_least(program, 0, 8):
        clusters["restored"] = record_restored(program, directory, restored)
        clusters["empty"] = record_empty(program, directory, lease_checks)
        clusters["scattered"] = record_scattered(program, directory)
    return clusters


def write_fixture(program: Program, archive: str, checks: str, record: Callable[[Path], dict[str, Any]]) -> bool:
    """Records the clusters of a fixture, unless it exists. Returns whether it is new."""
    release = HERE / program.version
    if (release / checks).exists():
        return False
    with tempfile.TemporaryDirectory(prefix="braid-record-") as temporary:
        directory = Path(temporary).resolve()
        clusters = record(directory)
        release.mkdir(exist_ok=True)
        write_archive(directory, [*clusters, "backups", RECOVERED_BACKUPS], release / archive)
    (release / checks).write_text(format_checks(clusters))
    print(f"recorded tests/released/{program.version}/{archive}: {', '.join(clusters)}")
    return True


def main(program: Program, previous: Program | None = None) -> None:
    if write_fixture(program, "directories.tar.xz", "checks.json", lambda directory: record_all_state(program, directory)):
        write_names(program)
    write_fixture(program, "separate.tar.xz", "separate.json", lambda directory: {"separate": record_separate(program, directory, "separate")})
    if previous:
        write_fixture(
            program,
            "upgrading.tar.xz",
            "upgrading.json",
            lambda directory: {name: record_separate(program, directory, name, previous) for name in ("held", "rising")},
        )


if __name__ == "__main__":
    if len(sys.argv) not in (2, 3):
        sys.exit(__doc__)
    try:
        main(*map(Program, sys.argv[1:]))
    except Failed as failure:
        sys.exit(f"record: {failure}")
