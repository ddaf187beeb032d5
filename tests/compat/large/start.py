#!/usr/bin/env python3
"""Times the start of a real API server on three braid servers that have the nodes and pods of a large cluster.

The API server first creates one node and one pod. Their stored bytes are copied with other names, and the API server is started again.
The objects are small, because an API server keeps all of them in its memory. Needs openssl.
"""

import argparse
import base64
import contextlib
import json
import os
import socket
import ssl
import subprocess
import tempfile
import time
import urllib.request
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

PODS_PER_NODE = 10
PODS_PER_NAMESPACE = 100
# etcd's limit for one transaction.
PUTS_MAX = 128
WRITERS = 4
PATIENCE_SECONDS = 900
TOKEN = "administrator"
# Its certificate is one that it has signed itself.
OPENER = urllib.request.build_opener(
    urllib.request.ProxyHandler({}), urllib.request.HTTPSHandler(context=ssl._create_unverified_context())
)


def node_name(number):
    return f"node-{number:07}"


def pod_name(number):
    return f"pod-{number:08}"


def namespace_name(number):
    return f"team-{number:06}"


def call(url, body=None, headers=None):
    data = None if body is None else json.dumps(body).encode()
    request = urllib.request.Request(url, data, {"Content-Type": "application/json", **(headers or {})})
    with OPENER.open(request, timeout=60) as answer:
        return answer.read()


def until(what, process, attempt):
    """Repeats an attempt until it succeeds, as long as the process runs."""
    deadline = time.monotonic() + PATIENCE_SECONDS
    while True:
        try:
            return attempt()
        except OSError as error:
            if process.poll() is not None or time.monotonic() > deadline:
                log = "".join(process.log.read_text(errors="replace").splitlines(keepends=True)[-10:])
                state = {None: "still runs", -9: "was killed, perhaps for lack of memory"}.get(process.poll(), "has ended")
                raise SystemExit(f"not seen: {what}: {error}; the process {state}\n{log}") from error
        time.sleep(0.5)


def free_ports(count):
    with contextlib.ExitStack() as stack:
        return [stack.enter_context(socket.create_server(("127.0.0.1", 0))).getsockname()[1] for _ in range(count)]


@contextlib.contextmanager
def running(command, log):
    with open(log, "ab") as output:
        process = subprocess.Popen(command, stdout=output, stderr=output)
    process.log = log
    try:
        yield process
    finally:
        process.kill()
        process.wait()


def start_servers(stack, program, folder):
    """Returns the processes and their client URLs."""
    urls = [f"http://127.0.0.1:{port}" for port in free_ports(6)]
    clients, peers = urls[:3], urls[3:]
    cluster = ",".join(f"n{number}={peer}" for number, peer in enumerate(peers))
    servers = []
    for number, (client, peer) in enumerate(zip(clients, peers)):
        command = [program, "server", "--name", f"n{number}", "--data-dir", folder / f"n{number}", "--initial-cluster", cluster]
        command += ["--listen-client-urls", client, "--advertise-client-urls", client, "--watch-progress-notify-interval", "5s"]
        command += ["--listen-peer-urls", peer, "--initial-advertise-peer-urls", peer]
        servers.append(stack.enter_context(running(command, folder / f"n{number}.log")))
    for server, client in zip(servers, clients):
        until("braid is ready", server, lambda: call(f"{client}/readyz"))
    return servers, clients


class ApiServer:
    def __init__(self, program, endpoints, folder):
        key, users, (self.port,) = folder / "key.pem", folder / "users", free_ports(1)
        subprocess.run(["openssl", "genrsa", "-out", key, "2048"], check=True, capture_output=True)
        users.write_text(f"{TOKEN},administrator,administrator\n")
        self.log = folder / "apiserver.log"
        self.command = [program, "--etcd-servers", ",".join(endpoints), "--cert-dir", folder / "certificates"]
        self.command += ["--bind-address", "127.0.0.1", "--advertise-address", "127.0.0.1", "--secure-port", str(self.port)]
        self.command += ["--endpoint-reconciler-type", "none", "--service-cluster-ip-range", "127.1.0.0/24"]
        self.command += ["--token-auth-file", users, "--authorization-mode", "AlwaysAllow"]
        self.command += ["--service-account-issuer", "https://localhost"]
        self.command += ["--service-account-key-file", key, "--service-account-signing-key-file", key]

    def ask(self, page, body=None):
        return call(f"https://127.0.0.1:{self.port}/{page}", body, {"Authorization": f"Bearer {TOKEN}"})

    def create_originals(self):
        node, namespace = node_name(0), namespace_name(0)
        capacity = {"cpu": "16", "memory": "64Gi", "pods": "110"}
        labels = {"kubernetes.io/hostname": node, "kubernetes.io/os": "linux", "topology.kubernetes.io/zone": "a"}
        container = {"name": "web", "image": "example.com/web:1", "resources": {"requests": {"cpu": "1", "memory": "1Gi"}}}
        pod = {"nodeName": node, "containers": [container]}
        self.ask("api/v1/nodes", {"metadata": {"name": node, "labels": labels}, "status": {"capacity": capacity}})
        self.ask("api/v1/namespaces", {"metadata": {"name": namespace}})
        self.ask(f"api/v1/namespaces/{namespace}/serviceaccounts", {"metadata": {"name": "default"}})
        self.ask(f"api/v1/namespaces/{namespace}/pods", {"metadata": {"name": pod_name(0)}, "spec": pod})

    def count(self, resource):
        page = json.loads(self.ask(f"api/v1/{resource}?limit=1"))
        return len(page["items"]) + page["metadata"].get("remainingItemCount", 0)


def encoded(data):
    return base64.b64encode(data).decode()


def copy(endpoints, key, count, names):
    """Writes copies of the object at `key`, in which `names(number)` replace `names(0)`. Returns the size of one."""
    found = json.loads(call(f"{endpoints[0]}/v3/kv/range", {"key": encoded(key.encode())}))
    value, originals = base64.b64decode(found["kvs"][0]["value"]), names(0)

    def renamed(data, number):
        # Names have a fixed length, so the lengths in the protobuf stay right.
        for original, name in zip(originals, names(number)):
            data = data.replace(original.encode(), name.encode())
        return encoded(data)

    def write(first):
        numbers = range(first, min(first + PUTS_MAX, count))
        puts = [{"request_put": {"key": renamed(key.encode(), n), "value": renamed(value, n)}} for n in numbers]
        call(f"{endpoints[first % len(endpoints)]}/v3/kv/txn", {"success": puts})

    with ThreadPoolExecutor(WRITERS) as writers:
        list(writers.map(write, range(1, count, PUTS_MAX)))
    return len(value)


def usage(processes):
    """CPU seconds, and the highest resident memory in MiB, each added up."""
    seconds = mebibytes = 0
    for process in processes:
        fields = Path(f"/proc/{process.pid}/stat").read_text().rpartition(")")[2].split()
        seconds += (int(fields[11]) + int(fields[12])) / 100
        mebibytes += int(Path(f"/proc/{process.pid}/status").read_text().partition("VmHWM:")[2].split()[0]) / 1024
    return seconds, mebibytes


def measure(api, servers, nodes, pods):
    (before, _), begin = usage(servers), time.monotonic()
    with running(api.command, api.log) as process:
        until("the API server is ready", process, lambda: api.ask("readyz"))
        print(f"ready after {time.monotonic() - begin:.0f} s", flush=True)
        # What a kubelet asks first. It is refused until the API server's cache has all pods.
        of_a_node = f"api/v1/pods?resourceVersion=0&fieldSelector=spec.nodeName={node_name(nodes - 1)}"
        listed = len(json.loads(until("a node's pods", process, lambda: api.ask(of_a_node)))["items"])
        print(f"lists a node's pods from its cache after {time.monotonic() - begin:.0f} s")
        for name, (seconds, mebibytes), earlier in [("API server", usage([process]), 0), ("braid", usage(servers), before)]:
            print(f"{name}: {seconds - earlier:.0f} s of CPU, at most {mebibytes:.0f} MiB")
        counts = (listed, *(until(f"all {of}", process, lambda: api.count(of)) for of in ("nodes", "pods")))
        if counts != (PODS_PER_NODE, nodes, pods):
            raise SystemExit(f"WRONG: {counts} pods of a node, nodes and pods, instead of {(PODS_PER_NODE, nodes, pods)}")


def main():
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("braid", help="the braid program")
    parser.add_argument("kube_apiserver", help="the kube-apiserver program")
    parser.add_argument("--nodes", type=int, default=100_000, help=f"each has {PODS_PER_NODE} pods (default: %(default)s)")
    args = parser.parse_args()
    if not 1 <= args.nodes <= 1_000_000:
        parser.error("--nodes must be between 1 and 1000000")
    # Otherwise Go lets the API server's heap double before it collects garbage.
    os.environ.setdefault("GOMEMLIMIT", str(os.sysconf("SC_PHYS_PAGES") * os.sysconf("SC_PAGE_SIZE") * 3 // 4))
    nodes, pods = args.nodes, args.nodes * PODS_PER_NODE
    with contextlib.ExitStack() as stack:
        folder = Path(stack.enter_context(tempfile.TemporaryDirectory()))
        servers, endpoints = start_servers(stack, args.braid, folder)
        api = ApiServer(args.kube_apiserver, endpoints, folder)
        with running(api.command, api.log) as process:
            until("the API server is ready", process, lambda: api.ask("readyz"))
            api.create_originals()
        begin = time.monotonic()
        node_bytes = copy(endpoints, f"/registry/minions/{node_name(0)}", nodes, lambda n: [node_name(n)])
        of_a_pod = lambda n: [pod_name(n), node_name(n % nodes), namespace_name(n // PODS_PER_NAMESPACE)]
        pod_bytes = copy(endpoints, f"/registry/pods/{namespace_name(0)}/{pod_name(0)}", pods, of_a_pod)
        seconds = time.monotonic() - begin
        print(f"{nodes} nodes of {node_bytes} bytes and {pods} pods of {pod_bytes}, written in {seconds:.0f} s", flush=True)
        measure(api, servers, nodes, pods)


if __name__ == "__main__":
    main()
