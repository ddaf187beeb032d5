#!/usr/bin/env python3
"""Lets many Kubernetes events expire at the same moment on three braid servers, and times other writes meanwhile.

As with an API server, a thousand events share a lease, and those of one lease are spread over all namespaces.
"""

import argparse
import contextlib
import json
import os
import sys
import tempfile
import threading
import time
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

sys.dont_write_bytecode = True
from start import PATIENCE_SECONDS, WRITERS, call, encoded, namespace_name, start_servers, usage

EVENTS_PER_LEASE = 1000
EVENTS_PER_TRANSACTION = 125
NAMESPACES = 1000
VALUE = encoded(os.urandom(200) + b"x" * 400)
# Other writes: one far from the events, one among them.
PROBES = ["/registry/leases/kube-node-lease/node", f"/registry/events/{namespace_name(0)}/new"]


def ask(endpoint, page, **body):
    return json.loads(call(f"{endpoint}/v3/{page}", body))


def load(endpoints, events, end):
    """Writes events whose leases all expire at `end`."""

    def write(first):
        endpoint = endpoints[first % len(endpoints)]
        seconds = round(end - time.monotonic())
        if seconds < 5:
            raise SystemExit("the events expire before all are written: give more --seconds")
        lease = ask(endpoint, "lease/grant", TTL=seconds)["ID"]
        numbers = range(first, min(first + EVENTS_PER_LEASE, events))
        keys = [f"/registry/events/{namespace_name(n % NAMESPACES)}/event-{n:08}" for n in numbers]
        puts = [{"request_put": {"key": encoded(key.encode()), "value": VALUE, "lease": lease}} for key in keys]
        for at in range(0, len(puts), EVENTS_PER_TRANSACTION):
            ask(endpoint, "kv/txn", success=puts[at : at + EVENTS_PER_TRANSACTION])

    with ThreadPoolExecutor(WRITERS) as writers:
        list(writers.map(write, range(0, events, EVENTS_PER_LEASE)))


def probe(endpoint, key, over):
    """Puts `key` twenty times a second. Returns a line about these puts."""
    times, failed = [], 0
    while not over.wait(0.05) or not times:
        begin = time.monotonic()
        try:
            ask(endpoint, "kv/put", key=encoded(key.encode()), value=VALUE)
        except OSError:
            failed += 1
        times.append((time.monotonic() - begin) * 1000)
    times.sort()
    p50, p99 = (times[len(times) * percent // 100] for percent in (50, 99))
    return f"{key}: {len(times)} puts, {failed} failed; p50 {p50:.0f} ms, p99 {p99:.0f} ms, longest {times[-1]:.0f} ms"


def await_expiry(endpoint, end):
    """Waits until no lease is left, and checks that no event is."""
    while leases := ask(endpoint, "lease/leases").get("leases"):
        if time.monotonic() > end + PATIENCE_SECONDS:
            raise SystemExit(f"{len(leases)} leases are left after {PATIENCE_SECONDS} s")
        time.sleep(1)
    span = {"key": encoded(b"/registry/events/"), "range_end": encoded(b"/registry/events0")}
    left = ask(endpoint, "kv/range", keys_only=True, limit=2, **span).get("kvs", [])
    if any(found["key"] != encoded(PROBES[1].encode()) for found in left):
        raise SystemExit("WRONG: events have outlived their leases")


def main():
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("braid", help="the braid program")
    parser.add_argument("--events", type=int, default=1_000_000, help="(default: %(default)s)")
    parser.add_argument("--seconds", type=int, default=180, help="time to write them (default: %(default)s)")
    args = parser.parse_args()
    if not 1 <= args.events <= 10_000_000:
        parser.error("--events must be between 1 and 10000000")
    with contextlib.ExitStack() as stack:
        servers, endpoints = start_servers(stack, args.braid, Path(stack.enter_context(tempfile.TemporaryDirectory())))
        begin = time.monotonic()
        end = begin + args.seconds
        load(endpoints, args.events, end)
        print(f"{args.events} events, written in {time.monotonic() - begin:.0f} s", flush=True)
        time.sleep(max(0, end - time.monotonic()))
        (before, _), over = usage(servers), threading.Event()
        with ThreadPoolExecutor(len(PROBES)) as probing:
            probes = [probing.submit(probe, endpoints[1], key, over) for key in PROBES]
            try:
                await_expiry(endpoints[2], end)
            finally:
                over.set()
        seconds, mebibytes = usage(servers)
        print(f"gone after {time.monotonic() - end:.0f} s; braid: {seconds - before:.0f} s of CPU, at most {mebibytes:.0f} MiB")
        print("\n".join(done.result() for done in probes))


if __name__ == "__main__":
    main()
