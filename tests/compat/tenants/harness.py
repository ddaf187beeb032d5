"""A cluster of six stores with three tenants, and Kubernetes' API server. The script's arguments are BRAID and KUBE_APISERVER."""

import contextlib
import json
import os
import shutil
import socket
import ssl
import subprocess
import sys
import tempfile
import time
import urllib.error
import urllib.request
from collections.abc import Callable, Iterator
from pathlib import Path
from typing import Any

BRAID, APISERVER = sys.argv[1:]
WORK = Path(tempfile.mkdtemp(prefix="braid-tenants-"))
QUOTA_BYTES = 16 << 20
CONFIG_MAPS = "/api/v1/namespaces/default/configmaps"
TOKEN = os.urandom(16).hex()
ENV = {name: value for name, value in os.environ.items() if not name.startswith(("BRAID_", "ETCD"))}
processes: list[subprocess.Popen[bytes]] = []


def free_urls(count: int) -> list[str]:
    listeners = [socket.create_server(("127.0.0.1", 0)) for _ in range(count)]
    urls = [f"https://127.0.0.1:{listener.getsockname()[1]}" for listener in listeners]
    for listener in listeners:
        listener.close()
    return urls


API, *URLS = free_urls(10)
CLIENT_URLS, PEER_URLS = URLS[:3], URLS[3:]


def run(*command: str | Path) -> str:
    done = subprocess.run(command, env=ENV, text=True, capture_output=True, timeout=120, check=False)
    if done.returncode != 0:
        raise RuntimeError(f"{command}: {done.stdout}{done.stderr}")
    return done.stdout


def start(name: str, *command: str) -> subprocess.Popen[bytes]:
    with open(WORK / f"{name}.log", "w") as log:
        processes.append(subprocess.Popen(command, env=ENV, stdout=log, stderr=log))
    return processes[-1]


def until(what: str, condition: Callable[[], object], seconds: int = 120) -> float:
    """Returns how long it took."""
    begun, last = time.monotonic(), None
    while time.monotonic() < begun + seconds:
        try:
            if condition():
                return time.monotonic() - begun
        except (RuntimeError, OSError) as error:
            last = error
        time.sleep(1)
    raise RuntimeError(f"timed out waiting for {what}: {last}")


def tls(name: str, flags: str) -> list[str]:
    """The flags for the CA, and for the certificate and key of `name`."""
    return [f"--{flag}={WORK}/{file}.pem" for flag, file in zip(flags.split(), ["ca", name, f"{name}-key"])]


def as_user(user: str) -> list[str]:
    return [f"--endpoints={','.join(CLIENT_URLS)}", *tls(user, "cacert cert key")]


def ctl(user: str, *args: str) -> str:
    return run("etcdctl", *as_user(user), "--dial-timeout=10s", "--command-timeout=10s", *args)


def admin(*args: str) -> Any:
    return json.loads(run(BRAID, "admin", *as_user("root"), "--output=json", *args))


def kube(method: str, path: str, body: Any = None) -> Any:
    headers = {"Authorization": f"Bearer {TOKEN}", "Content-Type": "application/json"}
    request = urllib.request.Request(API + path, body and json.dumps(body).encode(), headers, method=method)
    context = ssl.create_default_context(cafile=WORK / "ca.pem")
    opener = urllib.request.build_opener(urllib.request.ProxyHandler({}), urllib.request.HTTPSHandler(context=context))
    try:
        with opener.open(request, timeout=60) as response:
            return json.load(response)
    except urllib.error.HTTPError as error:
        raise RuntimeError(f"{method} {path}: {error.code} {error.read().decode()}") from None


def start_cluster() -> None:
    run(BRAID, "certificates", WORK, "--name=server", "--hosts=127.0.0.1")
    members = ",".join(f"n{number}={url}" for number, url in enumerate(PEER_URLS[:3]))
    for number, url in enumerate(PEER_URLS):
        flags = [f"--name=n{number}", f"--data-dir={WORK}/n{number}", f"--listen-peer-urls={url}", "--memtable-bytes=2MiB"]
        # A busy machine must cause no election, which would fail requests.
        flags += ["--election-timeout=5000", *tls("server", "peer-trusted-ca-file peer-cert-file peer-key-file")]
        if number < 3:
            flags += [f"--initial-cluster={members}", f"--listen-client-urls={CLIENT_URLS[number]}", "--client-cert-auth"]
            flags += ["--initial-split-keys=/mail/,/registry/configmaps/default/m3,/registry/d,/shop/m"]
            flags += ["--watch-progress-notify-interval=5s", *tls("server", "trusted-ca-file cert-file key-file")]
            start(f"n{number}", BRAID, "server", *flags)
        else:
            start(f"n{number}", BRAID, "store", f"--placement-endpoints={PEER_URLS[0]}", *flags)
    run(BRAID, "certificates", WORK, "--name=root")
    until("six stores", lambda: len(admin("store", "list")["stores"]) == 6 and admin("health")["healthy"])
    ctl("root", "user", "add", "root", "--no-password")
    ctl("root", "user", "grant-role", "root", "root")
    for tenant in ["registry", "shop", "mail"]:
        run(BRAID, "certificates", WORK, f"--name={tenant}")
        ctl("root", "role", "add", tenant)
        ctl("root", "role", "grant-permission", tenant, "readwrite", f"/{tenant}/", "--prefix")
        ctl("root", "user", "add", tenant, "--no-password")
        ctl("root", "user", "grant-role", tenant, tenant)
        admin("quota", "set", f"/{tenant}/", f"--bytes={QUOTA_BYTES}")
    ctl("root", "auth", "enable")


def on_braid(tenant: str) -> list[str]:
    """The flags of a tenant's API server."""
    return [f"--etcd-servers={','.join(CLIENT_URLS)}", f"--etcd-prefix=/{tenant}", *tls(tenant, "etcd-cafile etcd-certfile etcd-keyfile")]


def start_apiserver(*storage: str) -> subprocess.Popen[bytes]:
    (WORK / "tokens").write_text(f"{TOKEN},admin,1,system:masters\n")
    flags = {
        "etcd-compaction-interval": 0,
        "bind-address": "127.0.0.1",
        "advertise-address": "127.0.0.1",
        "endpoint-reconciler-type": "none",
        "secure-port": API.rsplit(":", 1)[1],
        "tls-cert-file": WORK / "server.pem",
        "tls-private-key-file": WORK / "server-key.pem",
        "token-auth-file": WORK / "tokens",
        "service-account-issuer": API,
        "service-account-key-file": WORK / "server.pem",
        "service-account-signing-key-file": WORK / "server-key.pem",
        "service-cluster-ip-range": "10.96.0.0/24",
    }
    process = start("apiserver", APISERVER, *(f"--{name}={value}" for name, value in flags.items()), *storage)
    until("the API server", lambda: kube("GET", "/api/v1/namespaces/default"), seconds=300)
    return process


@contextlib.contextmanager
def cleanup() -> Iterator[None]:
    """Ends all processes, and keeps their logs after a failure."""
    try:
        yield
    except BaseException:
        print(f"the logs are in {WORK}", file=sys.stderr)
        raise
    finally:
        for process in processes:
            process.kill()
            process.wait()
    shutil.rmtree(WORK)
