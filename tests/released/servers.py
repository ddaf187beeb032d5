"""Runs clusters of `braid server` from any release, for record.py and rolling.py."""

import json
import os
import re
import socket
import ssl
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


def free_url(scheme: str = "http") -> str:
    while True:
        with socket.create_server((HOST, 0)) as listener:
            port = listener.getsockname()[1]
        if port not in ports_given:
            ports_given.add(port)
            return f"{scheme}://{HOST}:{port}"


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
    """Servers n1, n2 and so on, and separate stores and proxies, with their data in DIRECTORY/NAME. Leaving the `with` block kills all its processes.

    Every process runs in DIRECTORY and gets relative paths, so that nothing stores a path of this machine.
    """

    def __init__(self, program: Program, directory: Path, name: str, size: int, *flags: str, has_tls: bool = False) -> None:
        self.program, self.directory, self.name, self.flags = program, directory, name, flags
        self.has_tls = has_tls
        self.peer_urls = {f"n{number}": self.free_url() for number in range(1, size + 1)}
        self.client_urls = {server: self.free_url() for server in self.peer_urls}
        self.store_urls: dict[str, str] = {}
        self.processes: dict[str, subprocess.Popen[bytes]] = {}
        self.user: list[str] = []
        for ca in ("clients", "peers") if has_tls else ():
            self.run("braid", "certificates", f"{name}-{ca}", "--name", "all", "--hosts", HOST)

    def __enter__(self) -> "Cluster":
        return self

    def __exit__(self, failure: object, *_: object) -> None:
        for name in list(self.processes):
            self.kill(name)
        for log in sorted(self.directory.glob(f"{self.name}-*.log")) if failure else []:
            print(f"---- {log.name}", *log.read_text(errors="replace").splitlines()[-25:], sep="\n")

    def log(self, name: str) -> Path:
        return self.directory / f"{self.name}-{name}.log"

    def free_url(self) -> str:
        return free_url("https" if self.has_tls else "http")

    def pem_files(self, ca: str) -> list[str]:
        """The CA file, the certificate and the key of "clients" or "peers". All processes share them."""
        return [str(self.directory / f"{self.name}-{ca}" / name) for name in ("ca.pem", "all.pem", "all-key.pem")]

    def tls_flags(self, *cas: str) -> list[str]:
        """The flags with which the ports for "clients" and "peers" require mutual TLS."""
        prefixes, names = {"clients": "--", "peers": "--peer-"}, ("trusted-ca-file", "cert-file", "key-file")
        return [f"{prefixes[ca]}{name}={file}" for ca in cas if self.has_tls for name, file in zip(names, self.pem_files(ca), strict=True)]

    def tls_context(self, ca: str) -> ssl.SSLContext:
        ca_file, certificate, key = self.pem_files(ca)
        context = ssl.SSLContext(ssl.PROTOCOL_TLS_CLIENT)
        context.load_verify_locations(ca_file)
        context.load_cert_chain(certificate, key)
        return context

    def environment(self) -> dict[str, str]:
        values = {"ENDPOINTS": ",".join(self.client_urls.values())}
        if self.has_tls:
            values |= zip(("CACERT", "CERT", "KEY"), self.pem_files("clients"), strict=True)
        return ENVIRONMENT | {f"{tool}_{name}": value for tool in ("BRAID", "ETCDCTL") for name, value in values.items()} | {"ETCDCTL_API": "3"}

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
            *self.tls_flags("clients", "peers"),
        )

    def start_store(self, name: str, program: Program | None = None) -> subprocess.Popen[bytes]:
        url = self.store_urls.setdefault(name, self.free_url())
        return self.spawn(
            name,
            program or self.program,
            *("store", "--name", name, "--data-dir", f"{self.name}/{name}", "--listen-peer-urls", url),
            *("--placement-endpoints", ",".join(self.peer_urls.values()), "--quota-backend-bytes", str(1 << 30), *self.tls_flags("peers")),
        )

    def add_root(self) -> None:
        """Enables authentication. Later commands log in as root."""
        for command in ("role add root", "user add root:secret", "user grant-role root root", "auth enable"):
            self.run("etcdctl", *command.split())
        self.user = ["--user=root:secret"]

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
