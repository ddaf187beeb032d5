"""A file system with its metadata in the cluster, for `drive --restart`: rounds.py juicefs|seaweedfs PROGRAM.

Each round fills a new directory, renames files and removes a subdirectory. Both programs pass on the error of a write whose server is
killed. Such a round does not count, and is not repeated, which would hide lost writes. At the end, the directory of every round that
counted must hold exactly its files.
"""

import contextlib
import itertools
import json
import os
import select
import shutil
import signal
import socket
import subprocess
import sys
import tempfile
import time
import urllib.error
import urllib.request
from pathlib import Path

SERVERS = os.environ["ENDPOINTS"].replace("http://", "")
PATIENCE_SECONDS = 120


class Failed(Exception):
    """The file system has reported an error."""


def files(number, folder):
    return {f"{folder}/{file}": f"file {file} of round {number}\n".encode() * 100 for file in range(6)}


def pauses():
    return itertools.chain([0.05, 0.1, 0.2, 0.5], itertools.repeat(1))


class JuiceFS:
    """Through `juicefs sync`, which needs no mount. None of the commands used here reports usage."""

    def __init__(self, program, home, _cleanup):
        self.program, self.home, self.url = program, home, f"etcd://{SERVERS}/jfs"
        self.run("format", "--storage", "file", "--bucket", f"{home}/blocks/", "--trash-days", "0", self.url, "compat")

    def run(self, *args):
        command = [self.program, "--no-agent", *args]
        env = {**os.environ, "volume": self.url}
        if subprocess.run(command, env=env, stdin=subprocess.DEVNULL, stdout=sys.stderr, timeout=PATIENCE_SECONDS).returncode:
            raise Failed(f"juicefs {' '.join(args)}")

    def round(self, number):
        local = self.home / str(number)
        for name, content in (files(number, "kept") | files(number, "gone")).items():
            (local / name).parent.mkdir(parents=True, exist_ok=True)
            (local / name).write_bytes(content)
        # It writes each file under another name, and then renames it.
        sync = ["sync", "--dirs", f"{local}/", f"jfs://volume/rounds/{number}/"]
        self.run(*sync)
        shutil.rmtree(local / "gone")
        self.run(*sync, "--delete-dst", "--exclude", "kept/")

    def read(self, numbers):
        self.run("fsck", self.url)
        self.run("gc", "--delete", self.url)
        self.run("sync", "jfs://volume/rounds/", f"{self.home}/read/")
        for number in numbers:
            top = self.home / "read" / str(number)
            yield {str(path.relative_to(top)): path.read_bytes() for path in top.rglob("*") if path.is_file()}


class SeaweedFS:
    """Through the HTTP interface of its filer, which runs all the time."""

    def __init__(self, program, home, cleanup):
        (home / "filer.toml").write_text(f'[etcd]\nenabled = true\nservers = "{SERVERS}"\nkey_prefix = "seaweedfs."\n')
        names = [f"{part}.{port}" for part in ("master", "volume", "filer") for port in ("port", "port.grpc")]
        with contextlib.ExitStack() as held:
            ports = {name: held.enter_context(socket.create_server(("127.0.0.1", 0))).getsockname()[1] for name in names}
        command = [program, f"-logdir={home}", "server", "-filer", "-ip=127.0.0.1", f"-dir={home}", "-master.telemetry=false"]
        command += ["-master.volumeSizeLimitMB=64", f"-filer.localSocket={home}/filer.sock"]
        command += [f"-{name}={port}" for name, port in ports.items()]
        weed = subprocess.Popen(command, cwd=home, stdin=subprocess.DEVNULL, stdout=sys.stderr)
        cleanup.callback(weed.wait)
        cleanup.callback(weed.kill)
        self.url = f"http://127.0.0.1:{ports['filer.port']}"
        self.http = urllib.request.build_opener(urllib.request.ProxyHandler({}))
        for pause in pauses():
            with contextlib.suppress(Failed):
                self.call("PUT", "/ready", b"ready")
                break
            if weed.poll() is not None:
                sys.exit("weed has ended")
            time.sleep(pause)
        # Without its settings, the filer would use a database of its own.
        count = b'{"key": "AA==", "range_end": "AA==", "count_only": true}'
        with self.http.open(f"http://{SERVERS.split(',')[0]}/v3/kv/range", count, PATIENCE_SECONDS) as answer:
            if "count" not in json.load(answer):
                sys.exit("the filer has written nothing to the cluster")

    def call(self, method, path, body=None):
        headers = {"Accept": "application/json", "Content-Type": "application/octet-stream"}
        try:
            with self.http.open(urllib.request.Request(self.url + path, body, headers, method=method), timeout=PATIENCE_SECONDS) as answer:
                return answer.read()
        except urllib.error.URLError as error:
            raise Failed(f"{method} {path}: {error}") from error

    def round(self, number):
        top = f"/rounds/{number}"
        for name, content in (files(number, "new") | files(number, "gone")).items():
            self.call("PUT", f"{top}/{name}", content)
        self.call("POST", f"{top}/kept?mv.from={top}/new")
        self.call("DELETE", f"{top}/gone?recursive=true")

    def list(self, folder):
        return [entry["FullPath"] for entry in json.loads(self.call("GET", f"{folder}/"))["Entries"] or []]

    def read(self, numbers):
        for number in numbers:
            top = f"/rounds/{number}"
            yield {path.removeprefix(f"{top}/"): self.call("GET", path) for folder in self.list(top) for path in self.list(folder)}


def rounds(system):
    done, pause = [], pauses()
    for number in itertools.count():
        if select.select([sys.stdin], [], [], 0)[0]:
            break
        try:
            system.round(number)
        except Failed as error:
            print(f"round {number} failed: {error}", file=sys.stderr)
            time.sleep(next(pause))
        else:
            done.append(number)
            pause = pauses()
            print(f"round {number}", flush=True)
    for checked, found in zip(done, system.read(done), strict=True):
        if wrong := found.items() ^ files(checked, "kept").items():
            sys.exit(f"round {checked}: these files are missing, changed or not removed: {sorted(dict(wrong))}")
    print(f"{type(system).__name__}: the files of {len(done)} rounds are as they were written; {number - len(done)} rounds got an error")


def main():
    name, program = sys.argv[1:]
    signal.signal(signal.SIGTERM, lambda *_: sys.exit("terminated"))
    with tempfile.TemporaryDirectory(prefix="braid-files-") as home, contextlib.ExitStack() as cleanup:
        rounds({"juicefs": JuiceFS, "seaweedfs": SeaweedFS}[name](program, Path(home), cleanup))


if __name__ == "__main__":
    main()
