"""The text of other pages that depends on the tables of docs/benchmarks.md. Reads and writes no files."""

import re
import statistics
import textwrap
from collections.abc import Callable

from tables import FigureError, Json, ScalingRuns, measured_build, number, paragraph, reports_of, table, wrap_command

BENCHMARKS = "docs/benchmarks.md"


def medians(step: Json, row_name: str, field: str) -> list[float]:
    """Of braid and of etcd, in a step of `loadtest compare`."""
    row = next(row for row in step["report"]["rows"] if row["row"] == row_name)
    return [side[field] for side in row["medians"]]


def some(values: list[float]) -> list[float]:
    """Fails if the valid rounds of the scaling model have left no value."""
    if not values:
        raise FigureError("a figure of the scaling model has no valid round: stop other work, and run the step `scaling` again")
    return values


def performance(setup: Json, finished: dict[str, Json]) -> str:
    def pair(step: str, row: str, field: str = "operations_per_second", unit: float = 1) -> list[str]:
        return [number(value / unit) for value in medians(finished[step], row, field)]

    puts, p99 = pair("servers-writes", "put:256"), pair("servers-writes", "put:256", "p99_us", 1e3)
    sharded, create = pair("stores-writes", "put:256"), pair("stores-reads", "create:1", "p50_us", 1e3)
    hot = pair("hot-directory", "hot-directory:32")
    large = finished["three-replicas"]["report"]
    join = next(row for row in large["rows"] if row["phase"] == "join")
    phases = [row for report in reports_of(finished, "lifecycle-.*") for row in report["rows"] if row["p99_ms"]]
    steady = statistics.median(row["p99_ms"] for row in phases if row["phase"] == "steady")
    worst = max(row["p99_ms"] for row in phases if row["phase"] != "steady")
    runs = ScalingRuns(reports_of(finished, "scaling.*"))
    bullets = [
        f"With three servers, one region in memory and 256 clients, braid serves [{puts[0]} puts per second]"
        f"({BENCHMARKS}#comparison-with-etcd) at a p99 of {p99[0]} ms, and etcd serves {puts[1]} at {p99[1]} ms.",
        f"With 48 regions on [six stores]({BENCHMARKS}#six-stores) and the same clients, braid serves {sharded[0]} against etcd's {sharded[1]}. "
        f"One client's create over two regions takes {create[0]} ms against {create[1]}, and 32 clients in one "
        f"[hot directory]({BENCHMARKS}#hot-directory) make {hot[0]} operations per second against {hot[1]}.",
        f"With all stores on one disk, p99 latency rose from {number(steady)} ms to as much as {number(worst)} during "
        f"[moves, restarts and backups]({BENCHMARKS}#lifecycle).",
        f"With [three replicas of {number(large['keys'] * large['value_bytes'] / 1e9)} GB]({BENCHMARKS}#three-replicas-and-a-standby) "
        f"that compress to a third, and 150 requests per second, three stores joined three in {number(join['seconds'])} s. A standby then "
        f"lagged by at most {number(large['standby']['lag_max_seconds'])} s while 150 keys a second were overwritten.",
        f"In a [model]({BENCHMARKS}#scaling) that gives every process 8 cores by time dilation, {runs.many} stores serve at least "
        f"{number(min(some(runs.ratios('put'))))} times the puts and {number(min(some(runs.ratios('get'))))} times the gets of {runs.few}, "
        "with proxies in proportion. The exact ratios depend on the dilation.",
    ]
    intro = paragraph(
        f"These figures are of {measured_build(setup)}. The client and all servers shared one machine. "
        f"[Benchmarks]({BENCHMARKS}) has the commands and all results."
    )
    lines = (textwrap.fill(f"- {bullet}", 140, subsequent_indent="  ", break_on_hyphens=False) for bullet in bullets)
    return "\n".join([intro, "", *lines])


def throughput(setup: Json, finished: dict[str, Json]) -> str:
    runs = ScalingRuns([finished["scaling"]["report"]])
    sizes = [runs.few, runs.many]

    def rate(role: str, stores: int, operation: str) -> str:
        micros = statistics.median(some(runs.values(stores, runs.lowest_dilation(stores), f"µs of {role}' CPU for a {operation}")))
        return number(float(f"{8e6 / micros:.2g}"))

    lines = [
        [title, *(rate(role, stores, operation) for role in ["stores", "proxies"] for stores in sizes)]
        for title, operation in [("Puts", "put"), ("Gets", "get"), ("Creates over two regions", "create")]
    ]
    titles = [*(f"One of {size} stores" for size in sizes), *(f"One of {2 * size // 3} proxies" for size in sizes)]
    return f"{table(['Per second, for 8 cores', *titles], lines)}\n\n{paragraph('The model ran on ' + setup['machine'] + '.')}"


def memory(setup: Json, finished: dict[str, Json]) -> str:
    step = finished["many-keys"]
    limit, report = re.findall(r"--memory-mib (\d+)", step["command"])[0], step["report"]
    _load, updates, gets = report["phases"]
    heap = max(phase["heap_bytes"] for phase in report["phases"])
    rates = [number(phase[kind]["count"] / phase["seconds"]) for phase, kind in [(updates, "puts"), (gets, "gets")]]
    peaks = (row["footprint"]["peak_memory_bytes"] for row in finished["three-replicas"]["report"]["rows"] if row["footprint"])
    resident = max(peak for servers in peaks for name, peak in servers.items() if name.startswith("store"))
    text = paragraph(
        f"The guidelines rest on two runs of {measured_build(setup)}. With [three replicas](../benchmarks.md#three-replicas-and-a-standby), "
        f"stores with 2 GiB had at most {number(resident / 2**20)} MiB resident. One server with {limit} MiB, page cache included, held "
        f"{report['keys']:,} small keys with a heap of at most {number(heap / 2**20)} MiB. It served {rates[0]} updates or {rates[1]} gets "
        f"per second, and read {number(gets['read_bytes_each'] / 1e3)} KB from disk for each get. The command was:"
    )
    return f"{text}\n\n```sh\n{wrap_command(step['command'])}\n```"


# By page and by the name in its marker: how a block is rendered, once all steps have finished.
SUMMARIES: dict[str, dict[str, Callable[[Json, dict[str, Json]], str]]] = {
    "README.md": {"performance": performance},
    "docs/operations/sizing.md": {"throughput": throughput, "memory": memory},
}
