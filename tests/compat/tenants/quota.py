"""Three tenants on six stores: a quota stops Kubernetes' API server, which recovers as docs/operations/sharing.md says.

    python3 quota.py BRAID KUBE_APISERVER        with etcdctl on the PATH

The other two tenants write, read and grant leases all the time, and none of their requests may fail.
"""

import base64
import itertools
import json
import os
import shutil
import socket
import ssl
import subprocess
import sys
import tempfile
import threading
import time
import urllib.error
import urllib.request
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

BRAID, APISERVER = sys.argv[1:]
WORK = Path(tempfile.mkdtemp(prefix="braid-quota-"))
QUOTA_BYTES = 16 << 20
OBJECT_BYTES = 256 << 10
CONFIG_MAPS = "/api/v1/namespaces/default/configmaps"
NO_SPACE = "mvcc: database space exceeded"
TOKEN = os.urandom(16).hex()
ENV = {name: value for name, value in os.environ.items() if not name.startswith(("BRAID_", "ETCD"))}
processes = []


def free_urls(count):
    listeners = [socket.create_server(("127.0.0.1", 0)) for _ in range(count)]
    urls = [f"https://127.0.0.1:{listener.getsockname()[1]}" for listener in listeners]
    for listener in listeners:
        listener.close()
    return urls


API, *URLS = free_urls(10)
CLIENT_URLS, PEER_URLS = URLS[:3], URLS[3:]


def run(*command):
    done = subprocess.run(command, env=ENV, text=True, capture_output=True, timeout=120, check=False)
    if done.returncode != 0:
        raise RuntimeError(f"{command}: {done.stdout}{done.stderr}")
    return done.stdout


def start(name, *command):
    with open(WORK / f"{name}.log", "w") as log:
        processes.append(subprocess.Popen(command, env=ENV, stdout=log, stderr=log))


def until(what, condition, seconds=120):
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


def tls(name, flags):
    """The flags for the CA, and for the certificate and key of `name`."""
    return [f"--{flag}={WORK}/{file}.pem" for flag, file in zip(flags.split(), ["ca", name, f"{name}-key"])]


def as_user(user):
    return [f"--endpoints={','.join(CLIENT_URLS)}", *tls(user, "cacert cert key")]


def ctl(user, *args):
    return run("etcdctl", *as_user(user), "--dial-timeout=10s", "--command-timeout=10s", *args)


def admin(*args):
    return json.loads(run(BRAID, "admin", *as_user("root"), "--output=json", *args))


def states():
    return {quota["prefix"]: quota["state"] for quota in admin("quota", "list")["quotas"]}


def kube(method, path, body=None):
    headers = {"Authorization": f"Bearer {TOKEN}", "Content-Type": "application/json"}
    request = urllib.request.Request(API + path, body and json.dumps(body).encode(), headers, method=method)
    context = ssl.create_default_context(cafile=WORK / "ca.pem")
    opener = urllib.request.build_opener(urllib.request.ProxyHandler({}), urllib.request.HTTPSHandler(context=context))
    try:
        with opener.open(request, timeout=60) as response:
            return json.load(response)
    except urllib.error.HTTPError as error:
        raise RuntimeError(f"{method} {path}: {error.code} {error.read().decode()}") from None


def create(name, size):
    """Whether the ConfigMap is accepted. Only the quota may reject it."""
    try:
        kube("POST", CONFIG_MAPS, {"metadata": {"name": name}, "binaryData": {"v": base64.b64encode(os.urandom(size)).decode()}})
    except RuntimeError as error:
        if NO_SPACE not in str(error):
            raise
        return False
    return True


def start_cluster():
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


def start_apiserver():
    (WORK / "tokens").write_text(f"{TOKEN},admin,1,system:masters\n")
    flags = {
        "etcd-servers": ",".join(CLIENT_URLS),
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
    flags = [f"--{name}={value}" for name, value in flags.items()]
    start("apiserver", APISERVER, *flags, *tls("registry", "etcd-cafile etcd-certfile etcd-keyfile"))
    until("the API server", lambda: kube("GET", "/api/v1/namespaces/default"), seconds=300)


def bystander(tenant, stop):
    """Returns the number of requests. The first failure ends it."""
    for number in itertools.count(1):
        lease = ctl(tenant, "lease", "grant", "600").split()[1]
        ctl(tenant, "put", f"/{tenant}/{number}", "v", f"--lease={lease}")
        assert ctl(tenant, "get", f"/{tenant}/{number}", "--print-value-only") == "v\n"
        if stop.wait(1):
            return 3 * number


def fill_and_recover():
    created = 0
    while create(f"m{created}", OBJECT_BYTES):
        created += 1
        assert created * OBJECT_BYTES < 8 * QUOTA_BYTES, "the quota stops nothing"
        time.sleep(0.25)
    assert created * OBJECT_BYTES > 0.9 * QUOTA_BYTES, f"stopped after {created} objects"
    assert states() == {"/mail/": "ok", "/registry/": "blocked", "/shop/": "ok"}, states()
    assert kube("GET", f"{CONFIG_MAPS}/m0")["metadata"]["name"] == "m0"
    assert ctl("root", "alarm", "list") == ""
    until("a healthy cluster", lambda: "quota_exceeded" in [notice["kind"] for notice in admin("health")["notices"]])

    for number in range(1, created):
        kube("DELETE", f"{CONFIG_MAPS}/m{number}")
    assert not create("early", 1), "a delete alone frees nothing"
    revision = json.loads(ctl("root", "get", "/", "-w", "json"))["header"]["revision"]
    ctl("root", "compaction", str(revision))
    seconds = until("the API server to write again", lambda: create("again", 1))
    assert [item["metadata"]["name"] for item in kube("GET", CONFIG_MAPS)["items"]] == ["again", "m0"]
    return f"stopped at {created * OBJECT_BYTES >> 20} MiB by a quota of {QUOTA_BYTES >> 20}, wrote {seconds:.0f} s after the compaction"


def main():
    stop = threading.Event()
    try:
        start_cluster()
        start_apiserver()
        with ThreadPoolExecutor() as pool:
            others = [pool.submit(bystander, tenant, stop) for tenant in ["shop", "mail"]]
            try:
                outcome = fill_and_recover()
            finally:
                stop.set()
        print(f"Quota: the API server {outcome}; none of {sum(other.result() for other in others)} requests of others failed")
    except BaseException:
        print(f"the logs are in {WORK}", file=sys.stderr)
        raise
    finally:
        for process in processes:
            process.kill()
            process.wait()
    shutil.rmtree(WORK)


main()
