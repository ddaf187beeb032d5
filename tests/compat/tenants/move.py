"""A Kubernetes control plane moves from its own etcd into a shared cluster, is restored there, and leaves for a new etcd.

    python3 move.py BRAID KUBE_APISERVER        with etcd, etcdctl and etcdutl on the PATH

Its Secrets are encrypted with aescbc and its ConfigMaps with secretbox, and its Event has a lease.
"""

import base64
import json
import os
import subprocess
import time
from typing import Any

from harness import BRAID, CONFIG_MAPS, WORK, as_user, cleanup, ctl, free_urls, kube, on_braid, run, start, start_apiserver, start_cluster, until

SECRETS = "/api/v1/namespaces/default/secrets"
EVENTS = "/api/v1/namespaces/default/events"
ENCRYPTION = f"--encryption-provider-config={WORK}/encryption.json"
BACKUP = f"{WORK}/backup"


def random_text() -> str:
    return base64.b64encode(os.urandom(32)).decode()


def configure_encryption() -> None:
    resources = [
        {"resources": [resource], "providers": [{provider: {"keys": [{"name": "key1", "secret": random_text()}]}}]}
        for resource, provider in [("secrets", "aescbc"), ("configmaps", "secretbox")]
    ]
    config = {"apiVersion": "apiserver.config.k8s.io/v1", "kind": "EncryptionConfiguration", "resources": resources}
    (WORK / "encryption.json").write_text(json.dumps(config))


def start_etcd(name: str, snapshot: str | None = None) -> str:
    """Returns its client URL."""
    client, peer = (url.replace("https", "http") for url in free_urls(2))
    member = [f"--data-dir={WORK}/{name}", f"--initial-cluster=default={peer}", f"--initial-advertise-peer-urls={peer}"]
    if snapshot:
        run("etcdutl", "snapshot", "restore", snapshot, *member)
    start(name, "etcd", *member, f"--listen-peer-urls={peer}", f"--listen-client-urls={client}", f"--advertise-client-urls={client}")
    until(name, lambda: run("etcdctl", f"--endpoints={client}", "get", "/", "-w", "json"))
    return client


def stop(process: subprocess.Popen[bytes]) -> None:
    process.kill()
    process.wait()


def create(name: str) -> None:
    for path in [SECRETS, CONFIG_MAPS]:
        kube("POST", path, {"metadata": {"name": name}, "data": {"value": random_text()}})
    kube("POST", EVENTS, {"metadata": {"name": name}, "involvedObject": {"kind": "Secret", "namespace": "default", "name": name}})


def objects(*, with_revisions: bool) -> list[Any]:
    items = [item for path in [SECRETS, CONFIG_MAPS, EVENTS] for item in kube("GET", path)["items"]]
    if not with_revisions:
        for item in items:
            del item["metadata"]["resourceVersion"]
    return items


def braid(command: str, *args: str) -> str:
    return run(BRAID, command, *as_user("root"), *args)


def arrive() -> subprocess.Popen[bytes]:
    etcd = start_etcd("old-etcd")
    apiserver = start_apiserver(f"--etcd-servers={etcd}", ENCRYPTION)
    create("before")
    expected = objects(with_revisions=False)
    stop(apiserver)
    run("etcdctl", f"--endpoints={etcd}", "snapshot", "save", f"{WORK}/old.db")
    braid("restore", f"{WORK}/old.db", "--prefix=/registry/", "--as=/shop/", "--bump-revision=1000000", "--with-leases", "--yes")
    apiserver = start_apiserver(*on_braid("shop"), ENCRYPTION)
    assert objects(with_revisions=False) == expected
    return apiserver


def undo_a_delete() -> None:
    create("during")
    expected = objects(with_revisions=False)
    braid("backup", "create", BACKUP)
    saved = int(time.time()) + 1
    # Every time that the duration can mean must lie between the two backups.
    until("the backup to age", lambda: time.time() > saved + 10)
    kube("DELETE", f"{SECRETS}/before")
    braid("backup", "create", BACKUP)
    braid("restore", BACKUP, "--prefix=/shop/", f"--at={int(time.time()) - saved}s", "--except=/shop/leases/", "--yes")
    assert objects(with_revisions=False) == expected


def leave(apiserver: subprocess.Popen[bytes]) -> str:
    expected = objects(with_revisions=True)
    stop(apiserver)
    braid("backup", "create", BACKUP)
    said = run(BRAID, "restore", BACKUP, "--prefix=/shop/", "--as=/registry/", f"--to-file={WORK}/shop.db")
    assert b"stranger" not in (WORK / "shop.db").read_bytes()
    etcd = start_etcd("new-etcd", f"{WORK}/shop.db")
    etcdctl = ["etcdctl", f"--endpoints={etcd}"]
    kvs = json.loads(run(*etcdctl, "get", "", "--prefix", "-w", "json"))["kvs"]
    leases = {int(lease, 16) for lease in run(*etcdctl, "lease", "list").splitlines()[1:]}
    assert leases and leases == {kv["lease"] for kv in kvs if "lease" in kv}, leases
    assert run(*etcdctl, "user", "list") + run(*etcdctl, "role", "list") == ""
    start_apiserver(f"--etcd-servers={etcd}", ENCRYPTION)
    assert objects(with_revisions=True) == expected
    create("after")
    return said.splitlines()[-1]


def main() -> None:
    with cleanup():
        start_cluster()
        configure_encryption()
        ctl("mail", "put", "/mail/stranger", "stranger", f"--lease={ctl('mail', 'lease', 'grant', '3600').split()[1]}")
        apiserver = arrive()
        undo_a_delete()
        print(f"Tenant: an API server was imported, restored and exported; the export {leave(apiserver)}")


main()
