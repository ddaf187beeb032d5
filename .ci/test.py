"""Runs the tests of `make test`, or of the nextest profile in NEXTEST_PROFILE, and prints the time of each topic.

The simulation uses all cores, so it runs after the tests that start real servers, even if one of those fails. Each of the two runs
leaves a JUnit report in target/nextest/PROFILE.
"""

import math
import os
import re
import subprocess
import sys
import xml.etree.ElementTree as ElementTree
from collections import defaultdict
from pathlib import Path

ROOT = Path(__file__).resolve().parent.parent
# The name of each run's report, and its filter.
RUNS = {"main": "not binary(=simulation)", "simulation": "binary(=simulation)"}
# The cores for which .config/nextest.toml states its limits.
CORES_OF_CONFIG = 2
# More cores add no concurrency, because all clusters sync to one disk.
CORES_MAX = 16
# A limit that follows the number of cores.
SCALED_LIMIT = re.compile(r"(-threads = )(\d+)(?=.* # scaled$)", re.MULTILINE)
# The line by which a test names the etcd that it starts.
ETCD_VERSION = re.compile(r"^etcd Version: (\S+) at ", re.MULTILINE)


def count_cores() -> int:
    """The cores that this process may use, also in a container with a CPU quota."""
    cores = len(os.sched_getaffinity(0))
    limit = Path("/sys/fs/cgroup/cpu.max")
    quota, period = limit.read_text().split() if limit.exists() else ("max", "")
    return cores if quota == "max" else min(cores, math.ceil(int(quota) / int(period)))


def scale_limits(config: str, cores: int) -> str:
    """nextest's configuration for this many cores. nextest itself cannot multiply, and lets no other file override a limit."""
    factor = min(cores, CORES_MAX) / CORES_OF_CONFIG
    return SCALED_LIMIT.sub(lambda limit: f"{limit[1]}{math.ceil(int(limit[2]) * factor)}", config)


def topic_of(test: ElementTree.Element) -> str:
    """The top-level module for a test of tests/cluster, and otherwise the crate."""
    binary, module = test.attrib["classname"], test.attrib["name"].split("::")[0]
    return f"cluster/{module}" if binary == "braid::cluster" else binary.split("::")[0]


def print_summary(reports: list[Path]) -> None:
    """Prints the summed durations of each topic, the releases of etcd that tests have started, and the time of each run."""
    runs = {report.stem.removeprefix("junit-"): ElementTree.parse(report).getroot() for report in reports}
    durations: dict[str, list[float]] = defaultdict(list)
    etcd_users: dict[str, set[str]] = defaultdict(set)
    for test in (test for run in runs.values() for test in run.iter("testcase")):
        durations[topic_of(test)].append(float(test.get("time", 0)))
        for version in ETCD_VERSION.findall(test.findtext("system-out", "")):
            etcd_users[version].add("::".join(test.attrib["name"].split("::")[:2]))
    print(f"\n{'TOPIC':<28}{'TESTS':>6}{'SECONDS':>9}")
    for topic, seconds in sorted(durations.items(), key=lambda item: -sum(item[1])):
        print(f"{topic:<28}{len(seconds):>6}{sum(seconds):>9.1f}")
    for version, modules in sorted(etcd_users.items()):
        print(f"etcd {version} was used by {', '.join(sorted(modules))}")
    elapsed = ", ".join(f"{name} {float(run.attrib['time']):.0f} s" for name, run in runs.items())
    print(f"Tests overlap, so the runs took less than these sums: {elapsed}")


def main() -> int:
    # nextest ignores CARGO_TARGET_DIR for its reports.
    directory = ROOT / "target/nextest" / os.environ.get("NEXTEST_PROFILE", "default")
    directory.mkdir(parents=True, exist_ok=True)
    for stale in directory.glob("*.xml"):
        stale.unlink()
    config, cores = directory / "nextest.toml", count_cores()
    config.write_text(scale_limits((ROOT / ".config/nextest.toml").read_text(), cores))
    print(f"test: the limits for {cores} cores are in {config}", flush=True)

    nextest = [os.environ.get("CARGO", "cargo"), "nextest", "run", "--locked", "--workspace", "--config-file", str(config)]
    has_failed, reports = False, []
    for name, tests in RUNS.items():
        has_failed |= subprocess.run([*nextest, "-E", tests], cwd=ROOT, check=False).returncode != 0
        report = directory / "junit.xml"
        if report.exists():
            reports.append(report.rename(directory / f"junit-{name}.xml"))
    if reports:
        print_summary(reports)
    return int(has_failed)


if __name__ == "__main__":
    sys.exit(main())
