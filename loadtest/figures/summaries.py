"""The text of other pages that depends on the tables of docs/benchmarks.md. Reads and writes no files."""

import re
from collections.abc import Callable

from tables import Json, measured_build, number, paragraph, regions_of, table, times_as_fast, wrap_command

# By step of `loadtest compare`, in the order of the README's table: its cluster, its regions unless the command gives them, and the rows
# that are always shown.
COMPARISONS = {
    "stores-writes": ("Six stores", "48 regions", ["put:256", "create:256"]),
    "stores-reads": ("Six stores", "48 regions", ["get:256"]),
    "hot-directory": ("Six stores", "48 regions", []),
    "servers-writes": ("Three servers", "one region", ["put:256"]),
    "servers-reads": ("Three servers", "one region", []),
    "servers-regions": ("Three servers", "1,000 regions", ["get:256", "put:256", "create:256"]),
}
WORKLOADS = {"get": "Gets", "put": "Puts", "create": "Creates of three keys", "hot-directory": "Operations in one directory"}


def rates(row: Json) -> list[str]:
    """The operations per second of braid and of etcd, in a row of `loadtest compare`."""
    return [number(side["operations_per_second"]) for side in row["medians"]]


def workload(row: Json) -> str:
    name, clients = row["row"].split(":")
    if name not in WORKLOADS:
        return f"`{row['row']}`"
    return f"{WORKLOADS[name]}, {'one client' if clients == '1' else f'{clients} clients'}"


def performance(setup: Json, finished: dict[str, Json]) -> str:
    """The chosen rows, and every other row in which etcd is faster."""
    lines = [
        [f"{cluster}, {regions_of(finished[name]) or regions}", workload(row), *rates(row), times_as_fast(row)]
        for name, (cluster, regions, chosen) in COMPARISONS.items()
        if name in finished
        for row in finished[name]["report"]["rows"]
        if row["row"] in chosen or row["ratio"]["median"] < 1
    ]
    intro = paragraph(
        f"These figures are of {measured_build(setup)}, beside three members of {setup['etcd']}. The data fit in memory, and the client "
        "and all servers shared one machine. The last column is the median of each round's ratio: below 1, etcd is faster."
    )
    return f"{intro}\n\n{table(['Cluster', 'Workload', 'braid, per second', 'etcd, per second', 'Times as fast'], lines, 2)}"


def throughput(setup: Json, finished: dict[str, Json]) -> str:
    row = next(row for row in finished["servers-writes"]["report"]["rows"] if row["row"] == "put:256")
    return paragraph(
        f"**Plan for at most {rates(row)[0]} puts per second on one store,** counting all its replicas, until you have measured more. "
        f"Each of [three servers](../benchmarks.md#comparison-with-etcd) of {measured_build(setup)} applied that many, with one region "
        "in memory, while they shared one machine with the client."
    )


def memory(setup: Json, finished: dict[str, Json]) -> str:
    step = finished["many-keys"]
    limit, report = re.findall(r"--memory-mib (\d+)", step["command"])[0], step["report"]
    _load, updates, gets = report["phases"]
    heap = max(phase["heap_bytes"] for phase in report["phases"])
    served = [number(phase[kind]["count"] / phase["seconds"]) for phase, kind in [(updates, "puts"), (gets, "gets")]]
    peaks = (row["footprint"]["peak_memory_bytes"] for row in finished["three-replicas"]["report"]["rows"] if row["footprint"])
    resident = max(peak for servers in peaks for name, peak in servers.items() if name.startswith("store"))
    text = paragraph(
        f"The guidelines rest on two runs of {measured_build(setup)}. "
        f"With [three replicas](../benchmarks.md#three-replicas-and-a-standby), stores with 2 GiB had at most {number(resident / 2**20)} "
        f"MiB resident. One server with {limit} MiB, page cache included, held {report['keys']:,} small keys with a heap of at most "
        f"{number(heap / 2**20)} MiB. It served {served[0]} updates or {served[1]} gets per second, and read "
        f"{number(gets['read_bytes_each'] / 1e3)} KB from disk for each get. The write amplification of its updates was "
        f"{number(updates['written_per_byte'])}. The command was:"
    )
    return f"{text}\n\n```sh\n{wrap_command(step['command'])}\n```"


# By page and by the name in its marker: how a block is rendered, once all steps have finished.
SUMMARIES: dict[str, dict[str, Callable[[Json, dict[str, Json]], str]]] = {
    "README.md": {"performance": performance},
    "docs/operations/sizing.md": {"throughput": throughput, "memory": memory},
}
