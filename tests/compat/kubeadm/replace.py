"""Replaces all three servers of a stacked control plane with kubeadm: join, reset, and so on, beside a `braid proxy`.

    unshare --net python3 replace.py BRAID        as root, with kubeadm, kubectl and kube-apiserver on the PATH

Each machine is a directory, which kubeadm takes as its root, and an address. This script stands in for the kubelet: it runs etcd's
static pod with braid, and publishes the mirror pods. No step waits for anything but kubeadm.
"""

import base64
import json
import os
import re
import shutil
import subprocess
import sys
import tempfile
import time
from pathlib import Path

BRAID = sys.argv[1]
WORK = Path(tempfile.mkdtemp(prefix="braid-kubeadm-"))
API = "10.77.0.100"
PKI = WORK / "n1/etc/kubernetes/pki"
CONFIG_MAPS = 40
# This leaves the phases that check and join etcd.
SKIPPED_PHASES = "preflight,control-plane-prepare,kubelet-start,kubelet-wait-bootstrap,control-plane-join,wait-control-plane"
processes = []


def run(*command, stdin=None):
    done = subprocess.run(command, input=stdin, text=True, capture_output=True, timeout=300, check=False)
    if done.returncode != 0:
        raise RuntimeError(f"{command}: {done.stdout}{done.stderr}")
    return done.stdout


def start(log, *command):
    with open(WORK / f"{log}.log", "w") as file:
        processes.append(subprocess.Popen(command, stdout=file, stderr=file))
    return processes[-1]


def until(what, condition):
    deadline, last = time.monotonic() + 120, None
    while time.monotonic() < deadline:
        try:
            if condition():
                return
        except RuntimeError as error:
            last = error
        time.sleep(0.2)
    raise RuntimeError(f"timed out waiting for {what}: {last}")


def kubectl(*args, stdin=None):
    return run("kubectl", f"--kubeconfig={PKI.parent}/super-admin.conf", f"--cache-dir={WORK}/cache", *args, stdin=stdin)


def create(kind, metadata, **fields):
    kubectl("create", "--validate=false", "-f-", stdin=json.dumps({"apiVersion": "v1", "kind": kind, "metadata": metadata, **fields}))


class Machine:
    def __init__(self, number):
        self.number, self.name, self.address = number, f"n{number}", f"10.77.0.{number}"
        self.root = WORK / self.name
        self.manifest = self.root / "etc/kubernetes/manifests/etcd.yaml"
        self.url = f"https://{self.address}:2379"
        self.server = None
        (self.root / "etc/kubernetes/pki/etcd").mkdir(parents=True)
        # kubeadm looks for a default route even if it is given an address.
        (self.root / "proc/net").mkdir(parents=True)
        (self.root / "proc/net/route").write_text(Path("/proc/net/route").read_text())

    def kubeadm(self, *args, config):
        text = "\n---\n".join(json.dumps({"apiVersion": "kubeadm.k8s.io/v1beta4", **document}) for document in config)
        (self.root / "kubeadm.yaml").write_text(text)
        return ["kubeadm", f"--rootfs={self.root}", *args, "--config=/kubeadm.yaml"]

    def init_phase(self, *phase):
        node = {"kind": "InitConfiguration", "nodeRegistration": {"name": self.name}, "localAPIEndpoint": {"advertiseAddress": self.address}}
        version = run("kubeadm", "version", "-o", "short").strip()
        cluster = {"kind": "ClusterConfiguration", "kubernetesVersion": version, "controlPlaneEndpoint": f"{API}:6443"}
        run(*self.kubeadm("init", "phase", *phase, config=[node, cluster]))

    def flags(self):
        """Those of etcd's static pod, with this machine's paths and loopback address."""
        flags = re.findall(r"^ +- (--.*)$", self.manifest.read_text(), re.MULTILINE)
        return [flag.replace("=/", f"={self.root}/").replace("127.0.0.1", f"127.0.0.{self.number}") for flag in flags]

    def start_server(self):
        self.server = start(self.name, BRAID, "server", *self.flags())

    def register(self):
        # By this file, kubeadm recognises a control plane node.
        self.manifest.with_name("kube-apiserver.yaml").touch()
        create("Node", {"name": self.name, "annotations": {"kubeadm.alpha.kubernetes.io/cri-socket": "unix:///none"}})
        for component, key, value in [
            ("etcd", "advertise-client-urls", self.url),
            ("kube-apiserver", "advertise-address.endpoint", f"{self.address}:6443"),
        ]:
            metadata = {
                "name": f"{component}-{self.name}",
                "namespace": "kube-system",
                "labels": {"component": component, "tier": "control-plane", "machine": self.name},
                "annotations": {f"kubeadm.kubernetes.io/{component}.{key}": value},
            }
            create("Pod", metadata, spec={"nodeName": self.name, "containers": [{"name": component, "image": component}]})

    def join(self):
        for file in [*PKI.rglob("*ca.*"), *PKI.glob("sa.*")]:
            shutil.copy(file, self.root / "etc/kubernetes/pki" / file.relative_to(PKI))
        self.init_phase("certs", "all")
        self.init_phase("kubeconfig", "all")
        config = {
            "kind": "JoinConfiguration",
            "nodeRegistration": {"name": self.name},
            "controlPlane": {"localAPIEndpoint": {"advertiseAddress": self.address}},
            "discovery": {"file": {"kubeConfigPath": "/etc/kubernetes/admin.conf"}},
        }
        joining = start(f"join-{self.name}", *self.kubeadm("join", f"--skip-phases={SKIPPED_PHASES}", config=[config]))
        until("etcd's manifest", lambda: joining.poll() is not None or self.manifest.exists() and self.flags())
        self.start_server()
        assert joining.wait(600) == 0, f"kubeadm join failed on {self.name}"
        self.register()

    def reset(self):
        """kubeadm deletes the data directory, whether or not the member was removed. Then the machine is powered off."""
        command = self.kubeadm("reset", "phase", "remove-etcd-member", config=[])[:-1]
        assert start(f"reset-{self.name}", *command).wait(600) == 0, f"kubeadm reset failed on {self.name}"
        self.power_off()
        until("the pods' deletion", lambda: kubectl("delete", "pods", "-A", "--force", f"-lmachine={self.name}"))

    def power_off(self):
        self.server.kill()
        self.server.wait()

    def admin(self, *args):
        tls = [f"--cacert={PKI}/etcd/ca.crt", f"--cert={PKI}/apiserver-etcd-client.crt", f"--key={PKI}/apiserver-etcd-client.key"]
        return run(BRAID, "admin", f"--endpoints={self.url}", *tls, *args)


def create_network():
    assert not run("ip", "link", "show", "up"), "run this in a new network namespace"
    run("ip", "link", "set", "lo", "up")
    run("ip", "link", "add", "eth0", "type", "veth", "peer", "name", "eth1")
    for host in [100, *range(1, 7)]:
        run("ip", "address", "add", f"10.77.0.{host}/24", "dev", "eth0")
    for link in ["eth0", "eth1"]:
        run("ip", "link", "set", link, "up")
    run("ip", "route", "add", "default", "via", "10.77.0.254")


def start_api_server(machines):
    flags = {
        "advertise-address": API,
        "bind-address": API,
        "client-ca-file": PKI / "ca.crt",
        "disable-admission-plugins": "ServiceAccount",
        "etcd-cafile": PKI / "etcd/ca.crt",
        "etcd-certfile": PKI / "apiserver-etcd-client.crt",
        "etcd-keyfile": PKI / "apiserver-etcd-client.key",
        "etcd-servers": ",".join(machine.url for machine in machines),
        "service-account-issuer": "https://kubernetes.default.svc",
        "service-account-key-file": PKI / "sa.pub",
        "service-account-signing-key-file": PKI / "sa.key",
        "tls-cert-file": PKI / "apiserver.crt",
        "tls-private-key-file": PKI / "apiserver.key",
        "watch-cache": "false",
    }
    start("apiserver", "kube-apiserver", *(f"--{name}={value}" for name, value in flags.items()))
    until("the API server", lambda: kubectl("get", "namespace", "default", "kube-system", "kube-public"))


def start_proxy(first):
    tls = [flag for flag in first.flags() if re.match(r"--[a-z-]*(-file|-cert-auth)=", flag)]
    url = f"https://{first.address}:2479"
    start("proxy", BRAID, "proxy", "--name=p1", f"--placement-endpoints=https://{first.address}:2380", f"--listen-client-urls={url}", *tls)
    until("the proxy", lambda: "p1" in first.admin("vitals"))


def main():
    create_network()
    machines = [Machine(number) for number in range(1, 7)]
    first = machines[0]
    for phase in ["certs all", "kubeconfig all", "etcd local"]:
        first.init_phase(*phase.split())
    first.start_server()
    start_api_server(machines)
    first.init_phase("upload-config", "kubeadm")
    kubelet = json.dumps({"apiVersion": "kubelet.config.k8s.io/v1beta1", "kind": "KubeletConfiguration"})
    create("ConfigMap", {"name": "kubelet-config", "namespace": "kube-system"}, data={"kubelet": kubelet})
    first.init_phase("bootstrap-token")
    first.register()
    for machine in machines[1:3]:
        machine.join()
    start_proxy(first)

    written = {f"data-{index}": {"value": base64.b64encode(os.urandom(200_000)).decode()} for index in range(CONFIG_MAPS)}
    for name, data in written.items():
        create("ConfigMap", {"name": name}, binaryData=data)
    # A copy now takes much longer than kubeadm's own steps.
    first.admin("scheduler", "set", "move-bytes-per-second=512KiB")

    for old, new in zip(machines[:3], machines[3:]):
        begun = time.monotonic()
        new.join()
        joined = time.monotonic()
        old.reset()
        assert old.address not in new.admin("member", "list"), f"{old.name} is still a member"
        print(f"kubeadm: {new.name} joined in {joined - begun:.0f} s, {old.name} was reset in {time.monotonic() - joined:.0f} s", flush=True)

    # Every region must have three replicas already.
    machines[3].power_off()

    def read():
        return {item["metadata"]["name"]: item["binaryData"] for item in json.loads(kubectl("get", "configmaps", "-ojson"))["items"]}

    until("the ConfigMaps", lambda: read() == written)
    print(f"kubeadm: two of the three new servers serve all {CONFIG_MAPS} ConfigMaps")


try:
    main()
except BaseException:
    print(f"kubeadm: the logs are in {WORK}", file=sys.stderr)
    raise
finally:
    for process in processes:
        process.kill()
        process.wait()
shutil.rmtree(WORK)
