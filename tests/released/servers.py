"""Runs clusters of `braid server` from any release, for record.py and rolling.py."""

import json
import os
import re
import socket
import subprocess
import time
from collections.abc import Callable
from pathlib import Path
from typing import Any, TypeVar

T = TypeVar("T")

# Not 127.0.0.1: fixtures keep their peer addresses, and a server that opens one must not dial the server of another test.
HOST = "127.0.99.1"
WAIT_SECONDS = 120
ENVIRONMENT = {name: value for name, value in os.environ.items() if not name.startswith(("BRAID_", "ETCD"))}

ports_given: set[int] = set()


class Failed(Exception):
    """A command has failed, or the cluster is not in the expected state."""


def require(condition: object, message: str) -> None:
    if not condition:
        raise Failed(message)


def eventually(what: str, attempt: Callable[[], T]) -> T:
    """Repeats `attempt` until it neither fails nor returns a false value."""
    deadline, pause, reason = time.monotonic() + WAIT_SECONDS, 0.05, ""
    while time.monotonic() < deadline:
        try:
            if result := attempt():
                return result
        except Failed as failure:
            reason = f": {failure}"
        time.sleep(pause)
        pause = min(2 * pause, 1)
    raise Failed(f"waited {WAIT_SECONDS} s for {what}{reason}")


def free_url() -> str:
    while True:
        with socket.create_server((HOST, 0)) as listener:
            port = listener.getsockname()[1]
        if port not in ports_given:
            ports_given.add(port)
            return f"http://{HOST}:{port}"


class Program:
    """A braid binary."""

    def __init__(self, path: str) -> None:
        self.path = str(Path(path).resolve())
        printed = subprocess.run([self.path, "--version"], capture_output=True, text=True, check=True).stdout
        self.version, _, self.commit = printed.split()[1].partition("+")

    def help(self, *words: str) -> str:
        """The help of a command; empty if this release lacks the command."""
        command = [self.path, *words, "--help"]
        result = subprocess.run(command, capture_output=True, text=True, env=ENVIRONMENT, check=False)
        return result.stdout if result.returncode == 0 else ""

    def has(self, command: str, flag: str = "") -> bool:
        return bool(re.search(rf"^ +{flag}\s" if flag else ".", self.help(*command.split()), re.MULTILINE))


class Cluster:
    """Servers n1, n2 and so on, with their data in DIRECTORY/NAME. Leaving the `with` block kills all its processes.

    Every process runs in DIRECTORY and gets relative paths, so that nothing stores a path of this machine.
    """

    def __init__(self, program: Program, directory: Path, name: str, size: int, *flags: str) -> None:
        self.program, self.directory, self.name, self.flags = program, directory, name, flags
        self.peer_urls = {f"n{number}": free_url() for number in range(1, size + 1)}
        self.client_urls = {server: free_url() for server in self.peer_urls}
        self.processes: dict[str, subprocess.Popen[bytes]] = {}
        self.user: list[str] = []

    def __enter__(self) -> "Cluster":
        return self

    def __exit__(self, failure: object, *_: object) -> None:
        for name in list(self.processes):
            self.kill(name)
        for log in sorted(self.directory.glob(f"{self.name}-*.log")) if failure else []:
            print(f"---- {log.name}", *log.read_text(errors="replace").splitlines()[-25:], sep="\n")

    def log(self, name: str) -> Path:
        return self.directory / f"{self.name}-{name}.log"

    def environment(self) -> dict[str, str]:
        endpoints = ",".join(self.client_urls.values())
        return ENVIRONMENT | {"BRAID_ENDPOINTS": endpoints, "ETCDCTL_ENDPOINTS": endpoints, "ETCDCTL_API": "3"}

    def spawn(self, name: str, program: Program, *args: str) -> subprocess.Popen[bytes]:
        environment = ENVIRONMENT if args[0] in ("server", "store", "proxy") else self.environment()
        with self.log(name).open("ab") as log:
            self.processes[name] = subprocess.Popen(
                [program.path, *args], cwd=self.directory, env=environment, stdin=subprocess.DEVNULL, stdout=log, stderr=log
            )
        return self.processes[name]

    def start(self, server: str, program: Program | None = None) -> subprocess.Popen[bytes]:
        members = ",".join(f"{name}={url}" for name, url in self.peer_urls.items())
        peer_url = self.peer_urls[server]
        return self.spawn(
            server,
            program or self.program,
            *("server", "--name", server, "--data-dir", f"{self.name}/{server}", "--listen-client-urls", self.client_urls[server]),
            *("--listen-peer-urls", peer_url, "--initial-advertise-peer-urls", peer_url, "--initial-cluster", members),
            *("--initial-cluster-token", self.name, "--quota-backend-bytes", str(1 << 30), *self.flags),
        )

    def start_all(self, program: Program | None = None) -> None:
        for server in self.peer_urls:
            self.start(server, program)
        eventually("the stores to report", self.stores_are_up)

    def stores_are_up(self) -> bool:
        stores = self.admin("store", "list")["stores"]
        return sum(store["state"] == "up" and store["capacity_bytes"] > 0 for store in stores) >= len(self.peer_urls)

    def stop(self, name: str) -> None:
        process = self.processes[name]
        require(process.poll() is None, f"{self.name}'s {name} has exited with {process.returncode}")
        process.terminate()
        require(process.wait(WAIT_SECONDS) == 0, f"{self.name}'s {name} has stopped with {process.returncode}")
        del self.processes[name]

    def kill(self, name: str) -> None:
        process = self.processes.pop(name)
        process.kill()
        process.wait()

    def attempt(self, *words: str, stdin: str = "") -> subprocess.CompletedProcess[str]:
        """Runs a command against this cluster. The word `braid` stands for the cluster's program."""
        command = [self.program.path if words[0] == "braid" else words[0], *words[1:]]
        return subprocess.run(
            command, cwd=self.directory, env=self.environment(), input=stdin, capture_output=True, text=True, timeout=WAIT_SECONDS, check=False
        )

    def run(self, *words: str, stdin: str = "") -> str:
        result = self.attempt(*words, stdin=stdin)
        require(result.returncode == 0, f"{' '.join(words)}: {result.stdout}{result.stderr}")
        return result.stdout

    def etcdctl(self, *args: str, stdin: str = "") -> Any:
        return json.loads(self.run("etcdctl", *self.user, "--write-out=json", *args, stdin=stdin))

    def admin(self, *args: str) -> Any:
        return json.loads(self.run("braid", "admin", *self.user, "--output=json", *args))

    def change(self, *args: str) -> Any:
        """Runs an admin command that can be repeated. A new placement leader rejects changes for a moment."""
        return eventually(f"admin {' '.join(args)}", lambda: self.admin(*args))

    def findings(self) -> list[dict[str, str]]:
        """The findings and notices of `braid admin health`."""
        result = self.attempt("braid", "admin", *self.user, "--output=json", "health")
        require(result.stdout, f"health: {result.stderr}")
        health = json.loads(result.stdout)
        return [*health["findings"], *health.get("notices", [])]

    def finding(self, kind: str) -> str:
        """The text of the finding or notice of that kind; empty if there is none."""
        return next((finding["text"] for finding in self.findings() if finding.get("kind") == kind), "")
