"""Three tenants on six stores: a quota stops Kubernetes' API server, which recovers as docs/operations/sharing.md says.

    python3 quota.py BRAID KUBE_APISERVER        with etcdctl on the PATH

The other two tenants write, read and grant leases all the time, and none of their requests may fail.
"""

import base64
import itertools
import json
import os
import threading
import time
from concurrent.futures import ThreadPoolExecutor

from harness import CONFIG_MAPS, QUOTA_BYTES, admin, cleanup, ctl, kube, on_braid, start_apiserver, start_cluster, until

OBJECT_BYTES = 256 << 10
NO_SPACE = "mvcc: database space exceeded"


def states():
    return {quota["prefix"]: quota["state"] for quota in admin("quota", "list")["quotas"]}


def create(name, size):
    """Whether the ConfigMap is accepted. Only the quota may reject it."""
    try:
        kube("POST", CONFIG_MAPS, {"metadata": {"name": name}, "binaryData": {"v": base64.b64encode(os.urandom(size)).decode()}})
    except RuntimeError as error:
        if NO_SPACE not in str(error):
            raise
        return False
    return True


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
    with cleanup():
        start_cluster()
        start_apiserver(*on_braid("registry"))
        with ThreadPoolExecutor() as pool:
            others = [pool.submit(bystander, tenant, stop) for tenant in ["shop", "mail"]]
            try:
                outcome = fill_and_recover()
            finally:
                stop.set()
        print(f"Quota: the API server {outcome}; none of {sum(other.result() for other in others)} requests of others failed")


main()
