"""Measures the figures of docs/benchmarks.md, and writes them into that page. `make figures` builds the programs and runs this.

1. The first run copies braid and etcd into the results directory. Every step uses these copies, so all figures are from one build.
2. A step is one `loadtest` command. Its result is kept, and it runs again only if it is named. A failed step does not stop the others.
3. The results directory gets a copy of the page with the tables so far. When all steps have finished, docs/ gets the page and its chart,
   and the README and sizing.md get the text that depends on the tables.

Delete the results directory to measure another build.
"""

import argparse
import contextlib
import json
import os
import platform
import re
import shutil
import signal
import subprocess
import sys
import time
from dataclasses import dataclass
from pathlib import Path

import tables
from summaries import SUMMARIES

ROOT = Path(__file__).resolve().parents[2]
DOCS = ROOT / "docs"
PAGE = "benchmarks.md"
# The run with three replicas needs this many times its size: the source and the standby need once each, moves and logs the rest.
DISK_PER_BYTE = 3


@dataclass(frozen=True)
class Step:
    name: str
    # Estimated for two cores at 2 GHz.
    minutes: float
    command: str
    flags: str
    # With --quick, these replace the flags of the same name.
    quick: str

    def words(self, is_quick: bool) -> list[str]:
        given = re.findall(r"(--\S+)(?: (?!--)(\S+))?", f"{self.flags} {self.quick if is_quick else ''}")
        return self.command.split() + [word for flag in dict(given).items() for word in flag if word]

    def uses_etcd(self) -> bool:
        return self.command in ("compare", "run overload", "run restarts")


def steps(gigabytes: int, is_quick: bool) -> list[Step]:
    short = "--keys 2000 --rounds 1 --seconds 0.3 --warmup-seconds 0.1"
    reads = "get:256,range-1000:16,page-500-count:1,put:1,watch-fanout:100,watch-keys:10000,watch-latency:300,lease-churn:64"
    writes = "--seconds 20 --rows put:256,create:256"
    # Leaders gather only after a minute of load.
    stores = "--braid-stores 6 --settle-seconds 60"
    few_regions = f"{short} --braid-regions 6 --settle-seconds 1"
    short_scaling = "--stores 3,4 --rounds 1 --seconds 0.5"
    short_phases = "--keys 10000 --phases updates:1s,gets:1s"
    small = "--size 10MB --regions 6 --steady-seconds 2"
    lifecycle = "--size 2GB --incompressible --no-control --phases steady,join,lost,restart,backup,drain,verify"
    return [
        Step("servers-writes", 5.5, "compare", writes, short),
        # As many regions as a store with half a terabyte has.
        Step(
            "servers-regions",
            7,
            "compare",
            "--braid-regions 1000 --seconds 20 --rows get:256,put:256,create:256",
            f"{short} --braid-regions 20",
        ),
        Step("servers-reads", 5.5, "compare", f"--seconds 3 --rows {reads}", f"{short} --keys 10000"),
        Step("stores-writes", 7, "compare", f"{stores} {writes}", few_regions),
        Step("stores-reads", 4, "compare", f"{stores} --seconds 3 --rows get:256,put:1,create:1", few_regions),
        Step("hot-directory", 3, "compare", f"{stores} --keys 2000 --rounds 5 --seconds 5 --rows hot-directory:32", few_regions),
        Step(
            "above-memory",
            4,
            "run overwrite",
            "--servers 1 --memory-mib 1024 --keys 3000000 --value-bytes 1000 --retention 30s --phases updates:60s,gets:15s",
            short_phases,
        ),
        # As many keys for its memory as sizing.md allows.
        Step(
            "many-keys",
            9,
            "run overwrite",
            "--servers 1 --memory-mib 512 --keys 25000000 --value-bytes 72 --compressible-percent 50 --retention 30s "
            "--phases updates:30s,gets:15s",
            short_phases,
        ),
        Step("scaling", 4.5, "run growth", "--stores 3,24 --rounds 3 --seconds 6 --workloads get,put", short_scaling),
        Step("restarts", 2, "run restarts", "", "--seconds 1"),
        Step(
            "overload",
            8,
            "run overload",
            "--rounds 3 --keys 10000 --braid-regions 24 --loads 2,4 --deadlines 1,5",
            "--rounds 1 --loads 2 --deadlines 1 --seconds 2",
        ),
        *(
            Step(f"lifecycle-{number}", 6, "lifecycle", lifecycle, f"{small} --phases steady,join,verify")
            for number in ([1] if is_quick else [1, 2, 3])
        ),
        Step(
            "three-replicas",
            6 + 1.3 * gigabytes,
            "lifecycle",
            f"--size {gigabytes}GB --value-bytes 3000 --set space-reserve=0.01 --no-control --compact-seconds 60 "
            "--overwrite-seconds 180 --phases steady,join,standby,verify",
            f"{small} --compact-seconds 3 --overwrite-seconds 10",
        ),
    ]


def version(program: Path) -> str:
    return subprocess.run([program, "--version"], check=True, capture_output=True, text=True).stdout.splitlines()[0]


def machine(directory: Path) -> str:
    model = re.search(r"^model name\s*: (.*)", Path("/proc/cpuinfo").read_text(), re.MULTILINE)
    memory = os.sysconf("SC_PAGE_SIZE") * os.sysconf("SC_PHYS_PAGES") / 2**30
    mounts = subprocess.run(["df", "--output=fstype", directory], check=True, capture_output=True, text=True)
    return (
        f"{len(os.sched_getaffinity(0))} cores ({model[1] if model else platform.machine()}), {memory:.0f} GiB of memory, "
        f"{mounts.stdout.split()[-1]}, {platform.freedesktop_os_release()['PRETTY_NAME']}"
    )


def save(path: Path, value: object) -> None:
    """An interruption leaves no partial file."""
    partial = path.with_suffix(".partial")
    partial.write_text(json.dumps(value))
    partial.replace(path)


def set_up(args: argparse.Namespace, results: Path) -> tables.Json:
    """Returns what all steps have in common."""
    path = results / "setup.json"
    if not path.exists():
        if not args.etcd:
            sys.exit("figures: give the path of etcd 3.7, as ETCD=PATH or --etcd PATH")
        braid, etcd = version(args.braid), version(args.etcd).replace(" Version:", "")
        if not args.quick and (braid.endswith("+debug") or not etcd.startswith("etcd 3.7.")):
            sys.exit(f"figures: only --quick accepts {braid} with {etcd}: give a release build of braid, and etcd 3.7")
        results.mkdir(parents=True, exist_ok=True)
        shutil.copy(args.braid, results / "braid")
        shutil.copy(args.etcd, results / "etcd")
        save(path, {"braid": braid, "etcd": etcd, "build": args.build, "machine": machine(results), "quick": args.quick})
    setup = json.loads(path.read_text())
    if (setup["machine"], setup["quick"]) != (machine(results), args.quick):
        sys.exit(f"figures: {results} has results of another machine or size: delete it, or give other --results")
    print(f"figures: measuring {setup['braid']} and {setup['etcd']}, as copied into {results}")
    return setup


def execute(line: list[str], work: Path, output: Path, log: Path) -> int:
    """Leaves no server running, also if it is interrupted."""
    environment = {**os.environ, "TMPDIR": str(work)}
    with output.open("w") as stdout, log.open("w") as stderr:
        process = subprocess.Popen(line, cwd=work, env=environment, stdout=stdout, stderr=stderr, start_new_session=True)
    try:
        return process.wait()
    finally:
        with contextlib.suppress(ProcessLookupError):
            os.killpg(process.pid, signal.SIGTERM)
            process.wait()
            os.killpg(process.pid, signal.SIGKILL)


def measure(step: Step, args: argparse.Namespace, results: Path) -> None:
    """Saves the step's result, or says why there is none. Either replaces an earlier result."""
    work, files = results / "work", results / step.name
    for directory in work, files:
        if directory.exists():
            shutil.rmtree(directory)
        directory.mkdir()
    needed, free = DISK_PER_BYTE * args.gigabytes, shutil.disk_usage(work).free // 10**9
    if step.name == "three-replicas" and not args.quick and free < needed:
        print(f"figures: {step.name} needs {needed} GB of disk, and {free} are free: lower GIGABYTES")
        return
    words, output, log = step.words(args.quick), files / "output", files / "log"
    line = [str(args.loadtest.resolve()), *words, f"--braid-bin={results / 'braid'}"]
    if step.uses_etcd():
        line.append(f"--etcd-bin={results / 'etcd'}")
    report = output
    if step.command in ("compare", "run overload"):
        report = files / "report.json"
        line.append(f"--json={report}")
    elif step.command != "run restarts":
        line.append("--output=json")
    if step.command == "lifecycle":
        line += [f"--chart={files / 'chart.svg'}", "--data-dir=cluster"]

    print(f"figures: {step.name} has started; see {log}")
    began = time.monotonic()
    status = execute(line, work, output, log)
    if status == 0:
        text = report.read_text()
        command = " ".join(["loadtest", *words, *(["--etcd-bin FILE"] if step.uses_etcd() else [])])
        save(files / "result.json", {"command": command, "report": text if step.command == "run restarts" else json.loads(text)})
        print(f"figures: {step.name} took {(time.monotonic() - began) / 60:.1f} min")
    else:
        for server_log in [*work.glob("cluster/*.log"), *work.glob("cluster/standby/*.log")]:
            shutil.copy(server_log, files / f"{server_log.parent.name}-{server_log.name}")
        print(f"figures: {step.name} FAILED with exit code {status}:", *log.read_text().splitlines()[-5:], sep="\n  ")
    shutil.rmtree(work)


def publish(directory: Path, setup: tables.Json, finished: dict[str, tables.Json], results: Path) -> None:
    (directory / PAGE).write_text(tables.fill((DOCS / PAGE).read_text(), tables.blocks(setup, finished)))
    if typical := tables.median_lifecycle(finished):
        shutil.copy(results / typical / "chart.svg", directory / "lifecycle.svg")
    print(f"figures: wrote {directory / PAGE}")


def publish_summaries(setup: tables.Json, finished: dict[str, tables.Json], copies: Path | None) -> None:
    """Changes the pages themselves, unless there is a directory for `copies`."""
    for page, renderers in SUMMARIES.items():
        target = copies / Path(page).name if copies else ROOT / page
        target.write_text(tables.fill((ROOT / page).read_text(), {name: render(setup, finished) for name, render in renderers.items()}))
        print(f"figures: wrote {target}")


def check_markers() -> None:
    tables.fill((DOCS / PAGE).read_text(), dict.fromkeys(["setup", *tables.TABLES], ""))
    for page, renderers in SUMMARIES.items():
        tables.fill((ROOT / page).read_text(), dict.fromkeys(renderers, ""))


def arguments() -> argparse.Namespace:
    parser = argparse.ArgumentParser(description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter)
    add = parser.add_argument
    add("steps", nargs="*", help="run only these steps, even if they have finished")
    add("--etcd", type=Path, help="etcd 3.7")
    add("--braid", type=Path, default="target/release/braid", help="default: %(default)s")
    add("--build", default="make release", help="the command that built braid, for the page; default: %(default)s")
    add("--loadtest", type=Path, default="target/measure/loadtest", help="default: %(default)s")
    add("--results", type=Path, help="also holds the clusters' data; default: target/figures, or target/figures-quick")
    add("--gigabytes", type=int, default=15, help="size of the run with three replicas; default: %(default)s")
    add("--quick", action="store_true", help="try the steps at a tiny size, and leave docs/ unchanged")
    add("--list", action="store_true", help="print each step's name, estimated minutes and command, and run nothing")
    return parser.parse_args()


def main() -> None:
    args = arguments()
    plan = {step.name: step for step in steps(args.gigabytes, args.quick)}
    if unknown := [name for name in args.steps if name not in plan]:
        sys.exit(f"figures: there is no step {unknown[0]}: give any of {', '.join(plan)}")
    if args.list:
        for step in plan.values():
            print(f"{step.name:15} {step.minutes:3.0f} loadtest", *step.words(args.quick))
        return
    # A missing marker must not show only after the last step.
    check_markers()
    results = (args.results or Path("target/figures-quick" if args.quick else "target/figures")).resolve()
    setup = set_up(args, results)
    paths = {name: results / name / "result.json" for name in plan}
    chosen = args.steps or [name for name, path in paths.items() if not path.exists()]
    for name in chosen:
        measure(plan[name], args, results)

    finished = {name: json.loads(path.read_text()) for name, path in paths.items() if path.exists()}
    publish(results, setup, finished, results)
    if missing := [name for name in plan if name not in finished]:
        print(f"figures: run this again for the steps without a result: {' '.join(missing)}")
        sys.exit(any(name in missing for name in chosen))
    if not args.quick:
        publish(DOCS, setup, finished, results)
    publish_summaries(setup, finished, results if args.quick else None)


if __name__ == "__main__":
    signal.signal(signal.SIGTERM, signal.default_int_handler)
    try:
        main()
    except KeyboardInterrupt:
        sys.exit("figures: interrupted; the same command continues with the unfinished steps")
    except (OSError, subprocess.CalledProcessError, tables.FigureError) as error:
        sys.exit(f"figures: {error}")
