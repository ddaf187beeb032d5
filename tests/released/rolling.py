#!/usr/bin/env python3
"""Upgrades a cluster and its standby under load, downgrades both, upgrades them again and finalizes. Usage: rolling.py RELEASED BRAID

Both clusters have mutual TLS and users. The primary has quotas, a hold on history, an evicted store and a running move. The released
`backup follow` and `restore --follow` run throughout. All of that is checked after every restart. At the end, the released program must exit
on every data directory without changing it, and must be unable to join.
"""

import base64
import http.client
import itertools
import json
import os
import re
import ssl
import sys
import tempfile
import threading
import time
import urllib.request
from pathlib import Path
from typing import Any

from servers import WAIT_SECONDS, Cluster, Failed, Program, eventually, require

SERVERS = ("n1", "n2", "n3")
EVICTED = "n3"
CHEAP_LOGINS = "--bcrypt-cost=4"
QUOTAS = {"/blocked/": 0, "/load/": 8 << 30}
# The region from this key on is moved. With its size and the rate limit, the move outlasts the test.
MOVED_KEY, MOVED_MIB, MOVE_RATE = "x", 24, "64KiB"


def encode(data: bytes) -> str:
    return base64.b64encode(data).decode()


class Gateway:
    """Calls a cluster's JSON gateway as root."""

    def __init__(self, cluster: Cluster) -> None:
        self.tls, self.token = cluster.tls_context("clients"), ""

    def post(self, url: str, body: dict[str, Any], headers: dict[str, str]) -> Any:
        try:
            with urllib.request.urlopen(urllib.request.Request(url, json.dumps(body).encode(), headers), timeout=10, context=self.tls) as response:
                return json.load(response)
        except (OSError, http.client.HTTPException) as error:
            if getattr(error, "code", None) == http.client.UNAUTHORIZED:
                self.token = ""
            raise Failed(f"{url}: {error}") from error

    def put(self, url: str, pairs: dict[str, bytes]) -> int:
        """Writes keys in one transaction, and returns its revision."""
        self.token = self.token or self.post(f"{url}/v3/auth/authenticate", {"name": "root", "password": "secret"}, {})["token"]
        puts = [{"requestPut": {"key": encode(key.encode()), "value": encode(value)}} for key, value in pairs.items()]
        return int(self.post(f"{url}/v3/kv/txn", {"success": puts}, {"Authorization": self.token})["header"]["revision"])


def is_ready(url: str, tls: ssl.SSLContext) -> bool:
    try:
        with urllib.request.urlopen(f"{url}/readyz", timeout=10, context=tls):
            return True
    except (OSError, http.client.HTTPException) as error:
        raise Failed(f"{url}/readyz: {error}") from error


def is_evicted(store: dict[str, Any]) -> bool:
    # Gate::Since0_8: commands of 0.7.0 show an eviction as a label.
    return bool(store.get("evicts_leaders", store["labels"].get("evict-leaders") == "true"))


def read(cluster: Cluster, prefix: str) -> dict[str, dict[str, Any]]:
    kvs = cluster.etcdctl("--command-timeout=60s", "get", "--prefix", prefix).get("kvs", [])
    return {base64.b64decode(kv["key"]).decode(): kv for kv in kvs}


class Load(threading.Thread):
    """Writes pairs of keys in two regions, through each endpoint in turn, and remembers the acknowledged revisions."""

    def __init__(self, gateway: Gateway, urls: list[str]) -> None:
        super().__init__(daemon=True)
        self.gateway, self.urls, self.stopping = gateway, urls, threading.Event()
        self.acknowledged: list[tuple[int, int]] = []

    def run(self) -> None:
        for number in itertools.count():
            try:
                revision = self.gateway.put(self.urls[number % len(self.urls)], {f"/load/{half}/{number}": b"value" for half in "an"})
                self.acknowledged.append((number, revision))
            except Failed:
                pass
            if self.stopping.wait(0.01):
                return

    def next_revision(self) -> int:
        """Waits for further acknowledged writes."""
        count = len(self.acknowledged) + 10
        eventually("the load to make progress", lambda: len(self.acknowledged) >= count)
        return self.acknowledged[-1][1]

    def stop_and_verify(self, cluster: Cluster) -> None:
        self.stopping.set()
        self.join()
        stored = read(cluster, "/load/")
        for (number, revision), half in itertools.product(self.acknowledged, "an"):
            require(stored.get(f"/load/{half}/{number}", {}).get("mod_revision") == revision, f"write {number} at revision {revision} is lost")
        revisions = [revision for _, revision in self.acknowledged]
        require(revisions == sorted(set(revisions)), "revisions have not increased with every write")


class Scenario:
    """The primary has three servers, the store `s4` and the proxy `p1`. The standby has three servers."""

    def __init__(self, released: Program, new: Program, primary: Cluster, standby: Cluster) -> None:
        self.released, self.new, self.primary, self.standby = released, new, primary, standby
        self.gateway, self.proxy_url = Gateway(primary), primary.free_url()
        self.load = Load(self.gateway, [*primary.client_urls.values(), self.proxy_url])
        self.moved_region, self.target_store, self.begun = 0, 0, time.monotonic()

    def report(self, text: str) -> None:
        print(f"{time.monotonic() - self.begun:4.0f} s  {text}", flush=True)

    def start(self, cluster: Cluster, name: str, program: Program) -> None:
        if name.startswith("s"):
            cluster.start_store(name, program)
        elif name.startswith("p"):
            url, placement = self.proxy_url if name == "p1" else cluster.free_url(), ",".join(cluster.peer_urls.values())
            flags = ("--name", name, "--placement-endpoints", placement, "--listen-client-urls", url, *cluster.tls_flags("clients", "peers"))
            cluster.spawn(name, program, "proxy", *flags)
        else:
            cluster.start(name, program)

    def stores(self, cluster: Cluster) -> dict[str, dict[str, Any]]:
        return {store["name"]: store for store in cluster.admin("store", "list")["stores"]}

    def set_up(self) -> None:
        primary, standby = self.primary, self.standby
        primary.start_all()
        eventually("the first read", lambda: primary.etcdctl("get", "a"))
        primary.add_root()
        # The standby gets the primary's root with its first backup.
        standby.user = primary.user
        primary.change("scheduler", "set", f"move-bytes-per-second={MOVE_RATE}", "snapshot-seconds-max=3600")
        # Only the administrator's move may bring a replica to the fourth store.
        for scheduler in ("balance-replicas", "hot", "teams"):
            primary.change("scheduler", "pause", scheduler)
        for number in range(MOVED_MIB):
            pairs = {f"{MOVED_KEY}{number}": os.urandom(1 << 20)}
            eventually("a put", lambda pairs=pairs: self.gateway.put(primary.client_urls["n1"], pairs))
        for name in ("s4", "p1"):
            self.start(primary, name, self.released)
        for prefix, limit in QUOTAS.items():
            primary.change("quota", "set", prefix, f"--bytes={limit}")
        primary.change("store", "evict-leaders", EVICTED, "--wait")
        self.load.start()
        primary.run("braid", "backup", "create", *primary.user, "held", "--next-within=2h")
        primary.spawn("follow", self.released, "backup", "follow", *primary.user, "backups", "--every=1s")
        eventually("the first backup", lambda: "whole" in primary.run("braid", "backup", "list", "--simple", "backups"))
        standby.start_all()
        standby.spawn("follow", self.released, "restore", *standby.user, "backups", "--follow")
        primary.run("etcdctl", *primary.user, "compaction", str(self.load.next_revision()))
        self.moved_region = primary.admin("region", "at-key", MOVED_KEY)["region"]["id"]
        self.target_store = eventually("the fourth store", lambda: self.stores(primary).get("s4"))["id"]
        primary.change("region", "move-peer", str(self.moved_region), "--from", "n2", "--to", "s4")

    def check_primary(self) -> bool:
        primary = self.primary
        quotas = primary.admin("quota", "list")["quotas"]
        require({quota["prefix"]: quota["limit_bytes"] for quota in quotas} == QUOTAS, f"the quotas are {quotas}")
        blocked = primary.attempt("etcdctl", *primary.user, "put", "/blocked/key", "value")
        require("database space exceeded" in blocked.stderr, f"the quota does not block a put: {blocked.stdout}{blocked.stderr}")
        require('"held"' in primary.finding("history_held"), f"the hold is missing from {primary.findings()}")
        evicted = self.stores(primary)[EVICTED]
        led = {region["id"] for region in primary.admin("region", "list")["regions"] if region["leader_store"] == evicted["id"]}
        # A region has one operator at a time, so the one that is moved keeps its leader.
        require(is_evicted(evicted) and led <= {self.moved_region}, f"the eviction is lost: {evicted}")
        operators = primary.admin("operator", "list")["operators"]
        require(any(operator["region"] == self.moved_region for operator in operators), f"the move is missing from {operators}")
        return True

    def standby_revision(self) -> int:
        found = re.search(r"has revision (\d+)", self.standby.finding("standby"))
        require(found, f"the standby does not follow: {self.standby.findings()}")
        return int(found[1]) if found else 0

    def check(self) -> None:
        revision = self.load.next_revision()
        ports = [(url, cluster.tls_context("clients")) for cluster in (self.primary, self.standby) for url in cluster.client_urls.values()]
        ports += [(self.proxy_url, self.gateway.tls), (self.primary.store_urls["s4"], self.primary.tls_context("peers"))]
        eventually("every process to be ready", lambda: all(is_ready(*port) for port in ports))
        eventually("the primary's state", self.check_primary)
        eventually(f"the standby to reach revision {revision}", lambda: self.standby_revision() >= revision)
        refused = self.standby.attempt("etcdctl", *self.standby.user, "--command-timeout=200ms", "get", "a")
        require(refused.returncode != 0, "the standby has served a client")
        for cluster in (self.primary, self.standby):
            require("--user" in cluster.attempt("braid", "admin", "store", "list").stderr, f"{cluster.name} needs no login")
        for cluster in (self.primary, self.standby):
            for name, process in cluster.processes.items():
                require(process.poll() is None, f"{cluster.name}'s {name} has exited with {process.returncode}")

    def restart(self, cluster: Cluster, name: str, program: Program) -> None:
        if name != "p1":
            cluster.run("braid", "admin", *cluster.user, "can-stop", name, "--wait")
        cluster.stop(name)
        self.start(cluster, name, program)
        if name != "p1":
            eventually(f"{name} to run {program.version}", lambda: self.stores(cluster)[name]["version"].startswith(program.version))

    def roll(self, program: Program) -> None:
        """Restarts every process with `program`. The admin commands are those of the other release."""
        self.primary.program = self.standby.program = self.new if program is self.released else self.released
        for name in (*SERVERS, "s4", "p1"):
            for cluster in (self.primary, self.standby) if name in SERVERS else (self.primary,):
                self.restart(cluster, name, program)
            self.check()
            self.report(f"{name} runs {program.version}")
        self.repeat_eviction(self.primary.program)
        self.primary.program = self.standby.program = self.new

    def repeat_eviction(self, command: Program) -> None:
        """Stops and starts the eviction with the admin commands of `command`."""
        for flags in (["--stop"], []):
            self.primary.program = command
            self.primary.change("store", "evict-leaders", EVICTED, *flags)
            self.primary.program = self.new
            require(is_evicted(self.stores(self.primary)[EVICTED]) != bool(flags), f"evict-leaders {flags} of {command.version} has no effect")

    def wait_for_state(self, state: str) -> None:
        for cluster in (self.primary, self.standby):
            eventually(f"{cluster.name}'s upgrade to be {state}", lambda cluster=cluster: cluster.admin("upgrade", "status")["state"] == state)

    def check_released_exits(self, cluster: Cluster, name: str) -> None:
        """The new program is restarted afterwards, so this is also a rolling restart on the converted state."""
        directory = cluster.directory / cluster.name / name
        cluster.run("braid", "admin", *cluster.user, "can-stop", name, "--wait")
        cluster.stop(name)
        before = {path: (path.stat().st_mtime_ns, path.is_file() and path.read_bytes()) for path in directory.rglob("*")}
        self.start(cluster, name, self.released)
        require(cluster.processes[name].wait(WAIT_SECONDS) != 0, f"{self.released.version} has accepted {directory}")
        advice = f"start it with braid {self.new.version.rpartition('.')[0]}"
        require(advice in cluster.log(name).read_text().splitlines()[-1], f"{self.released.version} has exited for another reason")
        after = {path: (path.stat().st_mtime_ns, path.is_file() and path.read_bytes()) for path in directory.rglob("*")}
        require(after == before, f"{self.released.version} has changed {[path for path in before | after if before.get(path) != after.get(path)]}")
        self.start(cluster, name, self.new)

    def check_released_cannot_join(self) -> None:
        primary, version = self.primary, self.new.version.rpartition(".")[0]
        self.start(primary, "s5", self.released)
        self.start(primary, "p2", self.released)
        peer_url = primary.free_url()
        eventually("a new member", lambda: primary.etcdctl("member", "add", "n4", "--learner", f"--peer-urls={peer_url}"))
        members = ",".join(f"{name}={url}" for name, url in (primary.peer_urls | {"n4": peer_url}).items())
        flags = ("--listen-peer-urls", peer_url, "--listen-client-urls", primary.free_url(), "--initial-cluster", members)
        flags += tuple(primary.tls_flags("clients", "peers"))
        primary.spawn("n4", self.released, "server", "--name=n4", "--data-dir=primary/n4", "--initial-cluster-state=existing", *flags)
        for name in ("s5", "p2", "n4"):
            refusal = rf"version (is )?{re.escape(version)}\b"
            eventually(f"{name} to be refused", lambda name=name, refusal=refusal: re.search(refusal, primary.log(name).read_text()))
            require("clients are served" not in primary.log(name).read_text(), f"{name} serves clients")
        require(set(self.stores(primary)) == {*SERVERS, "s4"}, f"a store has joined: {self.stores(primary)}")
        listed = primary.etcdctl("member", "list")["members"]
        require({member["name"] for member in listed if "name" in member} == {*SERVERS, "p1"}, f"a member has joined: {listed}")
        for name in ("s5", "p2", "n4"):
            primary.kill(name)
        unstarted = next(member for member in listed if "name" not in member)
        primary.run("etcdctl", *primary.user, "--command-timeout=60s", "member", "remove", f"{unstarted['ID']:x}")

    def finish(self) -> None:
        """Uses each piece of state for what it was kept for."""
        primary, standby = self.primary, self.standby
        primary.change("scheduler", "set", "move-bytes-per-second=100MiB")
        wanted = {store["id"] for name, store in self.stores(primary).items() if name != "n2"}

        def has_moved() -> bool:
            peers = primary.admin("region", "show", str(self.moved_region))["region"]["peers"]
            return {peer["store"] for peer in peers if not peer["learner"]} == wanted and len(peers) == len(wanted)

        eventually("the move to finish", has_moved)
        self.load.stop_and_verify(primary)
        require(primary.change("region", "check")["same"], "replicas differ")
        backup = primary.attempt("braid", "backup", "create", *primary.user, "held")
        require("changes since the last backup" in backup.stdout + backup.stderr, f"the hold has not kept the history: {backup}")
        primary.stop("follow")
        standby.run("braid", "restore", *standby.user, "backups")
        expected = read(primary, "")
        require(eventually("the promoted standby", lambda: read(standby, "")) == expected, "the promoted standby has other keys")
        self.report(f"the move has finished, and both clusters have all {len(self.load.acknowledged)} acknowledged transactions")

    def run(self) -> None:
        self.set_up()
        self.check()
        self.roll(self.new)
        self.wait_for_state("scheduled")
        for cluster in (self.primary, self.standby):
            cluster.change("upgrade", "hold")
        self.roll(self.released)
        self.roll(self.new)
        self.wait_for_state("held")
        for cluster in (self.primary, self.standby):
            require(cluster.admin("upgrade", "finalize", "--yes")["state"] == "current", f"{cluster.name} is not finalized")
        self.repeat_eviction(self.released)
        self.check()
        self.report("finalized")
        for name in (*SERVERS, "s4"):
            for cluster in (self.primary, self.standby) if name in SERVERS else (self.primary,):
                self.check_released_exits(cluster, name)
            self.check()
        self.check_released_cannot_join()
        self.report(f"{self.released.version} exits on every directory, and cannot join")
        self.finish()


def main(released: Program, new: Program) -> None:
    with tempfile.TemporaryDirectory(prefix="braid-rolling-") as temporary:
        directory = Path(temporary)
        with (
            Cluster(released, directory, "primary", len(SERVERS), f"--initial-split-keys=/load/n,{MOVED_KEY}", CHEAP_LOGINS, has_tls=True) as primary,
            Cluster(released, directory, "standby", len(SERVERS), CHEAP_LOGINS, has_tls=True) as standby,
        ):
            Scenario(released, new, primary, standby).run()


if __name__ == "__main__":
    if len(sys.argv) != 3:
        sys.exit(__doc__)
    try:
        main(Program(sys.argv[1]), Program(sys.argv[2]))
    except Failed as failure:
        sys.exit(f"rolling: {failure}")
