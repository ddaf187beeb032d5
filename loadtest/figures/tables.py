"""Turns the reports of `loadtest` into blocks of Markdown, and puts each between its markers in a page. Reads and writes no files."""

import re
import statistics
import textwrap
from collections.abc import Callable, Iterable, Sequence
from typing import Any

Json = Any
GIB = 2**30
PHASES = {
    "load": "Load into three stores",
    "steady": "Steady",
    "join": "Three stores join three",
    "lost": "A store is killed, and its replicas are rebuilt",
    "restart": "Rolling restart",
    "backup": "Backup",
    "drain": "Drain",
    "standby": "Overwrites and compactions, with a standby",
    "verify": "Read every key",
}


class FigureError(Exception):
    """A page cannot be written. The text says what to do."""


def number(value: float | None) -> str:
    """With two or three digits, and empty if nothing was measured."""
    if value is None:
        return ""
    if value >= 9.95:
        return f"{float(f'{value:.3g}'):,.0f}"
    return f"{value:.{0 if value == 0 else 2 if value < 0.995 else 1}f}"


def spread(rounds: Iterable[float | None], unit: float = 1) -> str:
    """The median, and the range if the rounds differ."""
    values = [value / unit for value in rounds if value is not None]
    if not values:
        return ""
    median, low, high = (number(pick) for pick in (statistics.median(values), min(values), max(values)))
    return median if low == high else f"{median} ({low} to {high})"


def table(titles: Sequence[str], rows: Iterable[Sequence[str]], label_columns: int = 1) -> str:
    head, *body = (re.sub(" +", " ", f"| {' | '.join(cells)} |") for cells in [titles, *rows])
    return "\n".join([head, "|" + "---|" * label_columns + "--:|" * (len(titles) - label_columns), *body])


def paragraph(text: str) -> str:
    return textwrap.fill(text, 140, break_on_hyphens=False)


def times_as_fast(row: Json) -> str:
    """For a row of `loadtest compare`: below 1 if etcd is faster."""
    return number(row["ratio"]["median"]) + {"throughput": "", "latency": ", by p50", "tail": ", by p99"}[row["yardstick"]]


def regions_of(step: Json) -> str | None:
    """The number of regions in a step of `loadtest compare`, unless it is the default."""
    flag = re.search(r"--braid-regions (\d+)", step["command"])
    return f"{int(flag[1]):,} regions" if flag else None


def comparison(steps: list[Json]) -> str:
    lines = []
    for step, row in ((step, row) for step in steps for row in step["report"]["rows"]):
        title = ", ".join(filter(None, [f"`{row['row']}`", regions_of(step)]))
        for side, system in enumerate(["braid", "etcd"]):
            runs = [pair[side] for pair in row["rounds"]]
            lines.append(
                [
                    "" if side else title,
                    system,
                    spread(run["operations_per_second"] for run in runs),
                    "" if side else times_as_fast(row),
                    number(statistics.median(run["latency"]["p50_us"] for run in runs) / 1e3),
                    spread((run["latency"]["p99_us"] for run in runs), 1e3),
                    spread(run["server_cpu_us_per_operation"] for run in runs),
                    number(statistics.median(run["busiest_cpu_us_per_operation"] for run in runs)),
                ]
            )
    titles = ["Row", "System", "Per second", "Times as fast", "p50, ms", "p99, ms", "CPU, µs", "Busiest process, µs"]
    return table(titles, lines, 2)


def above_memory(steps: list[Json]) -> str:
    _load, updates, gets = steps[0]["report"]["phases"]
    lines = [
        [
            name,
            number(latency["count"] / phase["seconds"]),
            number(latency["p99_us"] / 1e3),
            number(latency["max_us"] / 1e3),
            number(phase["cpu_us_each"]),
            number(phase["read_bytes_each"] / 1e3),
            number(phase["written_per_byte"]),
        ]
        for name, phase, latency in [("Updates", updates, updates["puts"]), ("Gets", gets, gets["gets"])]
    ]
    return table(["", "Per second", "p99, ms", "Longest, ms", "CPU, µs", "Read from disk, KB each", "Write amplification"], lines)


def scaling(steps: list[Json]) -> str:
    """Compares the smallest and the largest cluster of `run growth`. Invalid rounds count in no figure."""
    rounds = steps[0]["report"]
    sizes = [pick(row["stores"] for row in rounds) for pick in (min, max)]

    def values(stores: int, name: str) -> list[float]:
        valid = (row for row in rounds if row["stores"] == stores and not row["model"]["invalid"])
        return [figure["value"] for row in valid for figure in row["figures"] if figure["name"] == name]

    def line(title: str, name: str, unit: float = 1) -> list[str]:
        few, many = (values(stores, name) for stores in sizes)
        times = statistics.median(many) / statistics.median(few) if few and many else None
        return [title, spread(few, unit), spread(many, unit), number(times)]

    operations = ["put", "get"]
    lines = [line(f"{name.capitalize()}s per second, thousands", f"{name}s per second", 1e3) for name in operations]
    for name in operations:
        lines += [line(f"CPU of {role} for a {name}, µs", f"µs of {role}' CPU for a {name}") for role in ["stores", "proxies"]]
    text = table(["Stores + proxies", *(f"{size} + {2 * size // 3}" for size in sizes), "Times"], lines)
    if invalid := sum(bool(row["model"]["invalid"]) for row in rounds):
        text += f"\n\nThe table leaves out {invalid} of {len(rounds)} rounds, which were [invalid](loadtest.md#run-growth)."
    return text


def restarts(steps: list[Json]) -> str:
    """`run restarts` prints a table with the lines of braid, and then those of etcd."""
    titles, _rule, *rows = ([cell.strip() for cell in line.strip("|").split("|")] for line in steps[0]["report"].splitlines())
    lines = [
        [braid[0], *(f"{ours} / {theirs}" for ours, theirs in zip(braid[3:], etcd[3:]))]
        for braid, etcd in zip(rows, rows[len(rows) // 2 :])
    ]
    return table(["braid / etcd", *titles[3:]], lines)


def overload(steps: list[Json]) -> str:
    braid, etcd = steps[0]["report"]["sides"]

    def line(title: str, cell: Callable[[list[Json]], str]) -> list[str]:
        return [title, *(f"{cell(ours)} / {cell(theirs)}" for (_, ours), (_, theirs) in zip(braid["cells"], etcd["cells"]))]

    def failed_percent(trials: list[Json]) -> str:
        failed = sum(trial["light"][outcome] for trial in trials for outcome in ["refused", "timed_out", "failed"])
        return number(100 * failed / sum(trial["light"]["due"] for trial in trials))

    def p99(trials: list[Json]) -> str:
        served = [trial["light_latency"]["p99_us"] / 1e3 for trial in trials if trial["light_latency"]["count"]]
        return number(statistics.median(served)) if served else "none"

    lines = [
        line("Goodput, % of capacity", lambda trials: spread(round(100 * it["served"] / it["borne"]) for it in trials)),
        line("A light client's failed puts, %", failed_percent),
        line("p99 of its other puts, ms", p99),
        line("Rounds in which its lease expired", lambda trials: f"{sum(not it['lease_lived'] for it in trials)} of {len(trials)}"),
    ]
    loads = [f"{cell['load']:g}x; {cell['deadline_seconds']:g} s" for cell, _ in braid["cells"]]
    capacity = [spread(trial["served"] for trial in side["closed"]) for side in (braid, etcd)]
    notes = (note for side in (braid, etcd) for _, trials in side["cells"] for trial in trials for note in trial["notes"])
    doubt = " The load generator fell behind in some rounds." if any("CANNOT KEEP UP" in note for note in notes) else ""
    below = paragraph(f"The capacity was {capacity[0]} puts per second for braid, and {capacity[1]} for etcd.{doubt}")
    return table(["Offered load; deadline (braid / etcd)", *loads], lines) + f"\n\n{below}"


def phases(steps: list[Json]) -> str:
    reports = [step["report"] for step in steps]
    lines = []
    for rounds in zip(*(report["rows"] for report in reports)):
        times = [spread(row[name] for row in rounds) for name in ["seconds", "p50_ms", "p99_ms", "max_ms"]]
        sizes = [number(statistics.median(row[name] for row in rounds) / GIB) for name in ["bytes_moved", "disk_written_bytes"]]
        lines.append([PHASES[rounds[0]["phase"]], *times, *sizes])
    requests, failed, operators = (
        sum(row[name] for report in reports for row in report["rows"]) for name in ["requests", "failed_requests", "failed_operators"]
    )
    events = sum(report["events_checked"] for report in reports)
    checked = f"{failed:,} of {requests:,} requests and {operators:,} operators failed. All {events:,} events and all keys were correct."
    return table(["Phase", "Seconds", "p50, ms", "p99, ms", "Longest, ms", "Moved, GiB", "Written to disk, GiB"], lines) + f"\n\n{checked}"


def three_replicas(steps: list[Json]) -> str:
    report, standby = steps[0]["report"], steps[0]["report"]["standby"]
    rows = {row["phase"]: row for row in report["rows"]}
    first_load = rows["standby"]["start_seconds"] - rows["join"]["start_seconds"] - rows["join"]["cost_seconds"]
    peaks = (row["footprint"]["peak_memory_bytes"] for row in rows.values() if row["footprint"])
    memory = max(peak for servers in peaks for name, peak in servers.items() if name.startswith("store"))
    lines = [
        ["Values before compression and replication, GB", number(report["keys"] * report["value_bytes"] / 1e9)],
        ["Stores' disk space after the load, with raft logs, GiB", number(rows["load"]["footprint"]["disk_bytes"] / GIB)],
        ["Peak resident memory of a store, MiB", number(memory / 2**20)],
        ["Until a new standby has caught up, including the first backup, s", number(first_load)],
        ["Values overwritten afterwards, MB", number(standby["written_bytes"] / 1e6)],
        ["The standby's lag: median; maximum, s", f"{number(standby['lag_median_seconds'])}; {number(standby['lag_max_seconds'])}"],
        [
            "Peak disk space of the source; the standby; the backups, GiB",
            "; ".join(number(standby[name] / GIB) for name in ["source_peak_disk_bytes", "standby_peak_disk_bytes", "backup_bytes"]),
        ],
        ["Full backups", str(standby["full_backups"])],
        ["From the source's loss until the standby serves clients, s", number(standby["failover_seconds"])],
        ["Keys verified on the promoted standby", f"{standby['keys_checked']:,}"],
    ]
    return f"{phases(steps)}\n\n{table(['Figure', 'Value'], lines)}"


# By the name in its marker: how a block is rendered from its steps, and a pattern for their names.
TABLES: dict[str, tuple[Callable[[list[Json]], str], str]] = {
    "three-replicas": (three_replicas, "three-replicas"),
    "servers-writes": (comparison, "servers-(writes|regions)"),
    "servers-reads": (comparison, "servers-reads"),
    "stores": (comparison, "stores-.*"),
    "above-memory": (above_memory, "above-memory"),
    "hot-directory": (comparison, "hot-directory"),
    "scaling": (scaling, "scaling"),
    "lifecycle": (phases, "lifecycle-.*"),
    "restarts": (restarts, "restarts"),
    "overload": (overload, "overload"),
}


def measured_build(setup: Json) -> str:
    version, _, commit = setup["braid"].partition("+")
    return f"{version}{commit and f' at commit {commit}'}"


def steps_of(finished: dict[str, Json], pattern: str) -> list[Json]:
    return [step for name, step in finished.items() if re.fullmatch(pattern, name)]


def blocks(setup: Json, finished: dict[str, Json]) -> dict[str, str]:
    """The blocks of the finished steps, each with its commands. `finished` has a command and a report for each step's name."""
    rendered = {
        "setup": paragraph(
            f"`make figures` measured {measured_build(setup)}, built by `{setup['build']}`, beside {setup['etcd']}. "
            f"The client and all servers shared one machine: {setup['machine']}."
        )
    }
    for name, (render, pattern) in TABLES.items():
        if steps := steps_of(finished, pattern):
            commands = "\n".join(wrap_command(command) for command in dict.fromkeys(step["command"] for step in steps))
            rendered[name] = f"```sh\n{commands}\n```\n\n{render(steps)}"
    return rendered


def wrap_command(command: str) -> str:
    lines = [""]
    for part in re.split(r"(?= --)", command):
        if len(lines[-1] + part) > 130:
            lines.append(" ")
        lines[-1] += part
    return " \\\n".join(lines)


def median_lifecycle(finished: dict[str, Json]) -> str | None:
    """The step to chart: the round with the median p99 of the join, or the worse of two."""
    rounds = sorted(
        (row["p99_ms"] or 0, name)
        for name, step in finished.items()
        if name.startswith("lifecycle-")
        for row in step["report"]["rows"]
        if row["phase"] == "join"
    )
    return rounds[len(rounds) // 2][1] if rounds else None


def fill(page: str, rendered: dict[str, str]) -> str:
    for name, block in rendered.items():
        start, end = f"<!-- figures: {name} -->", f"<!-- end of figures: {name} -->"
        before, _, rest = page.partition(start)
        _, found, after = rest.partition(end)
        if not found:
            raise FigureError(f"the page has no place for a table: add the lines {start} and {end}")
        page = f"{before}{start}\n\n{block}\n\n{end}{after}"
    return page
