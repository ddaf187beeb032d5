"""The rendering of reports. `loadtest`'s integration tests run this."""

import unittest

import tables
from run import DOCS, PAGE, check_markers, steps
from summaries import SUMMARIES

SETUP = {"braid": "braid 1.0.0+1a2b3c4d5", "etcd": "etcd 3.7.1", "build": "make release", "machine": "2 cores"}


def measured(rate):
    return {
        "operations_per_second": rate,
        "latency": {"p50_us": 2_540, "p99_us": 84_300},
        "server_cpu_us_per_operation": 186.4,
        "busiest_cpu_us_per_operation": 71,
    }


def lifecycle(p99):
    row = {"phase": "join", "seconds": 25, "p50_ms": 6, "p99_ms": p99, "max_ms": None, "bytes_moved": 3 << 30, "disk_written_bytes": 0}
    row |= {"requests": 1_000, "failed_requests": 1, "failed_operators": 0}
    return {"command": "loadtest lifecycle", "report": {"rows": [row], "events_checked": 500}}


def growth(*runs):
    """Each run has its stores, its dilation, and its puts and gets per second."""

    def row(stores, dilation, puts, gets):
        figures = {"puts per second": puts, "gets per second": gets}
        figures |= {f"µs of {role}' CPU for a {name}": 73 for role in ["stores", "proxies"] for name in ["put", "get", "create"]}
        model = {"dilation": dilation, "invalid": None}
        return {"stores": stores, "model": model, "figures": [{"name": name, "value": value} for name, value in figures.items()]}

    return {"command": "loadtest run growth", "report": [row(*run) for run in runs]}


SCALING = {
    "scaling": growth((3, 30, 150e3, 400e3), (24, 240, 900e3, 2e6)),
    "scaling-same": growth((3, 240, 125e3, 100e3)),
    "scaling-slower": growth((3, 360, 120e3, 100e3), (24, 360, 660e3, 1e6)),
}


def all_steps():
    def compared(*rows):
        sides = [{"operations_per_second": rate, "p50_us": 3_000, "p99_us": 36_000} for rate in (24_300, 7_510)]
        return {"report": {"rows": [{"row": row, "medians": sides} for row in rows]}}

    phase = {"seconds": 10, "puts": {"count": 50_000}, "gets": {"count": 90_000}, "heap_bytes": 200 << 20, "read_bytes_each": 8_000}
    join = {"phase": "join", "seconds": 64, "footprint": {"peak_memory_bytes": {"store-1": 807 << 20, "proxy-1": 900 << 20}}}
    return SCALING | {
        "servers-writes": compared("put:256"),
        "stores-writes": compared("put:256"),
        "stores-reads": compared("put:1", "create:1"),
        "hot-directory": compared("hot-directory:32"),
        "many-keys": {"command": "loadtest run overwrite --memory-mib 512", "report": {"keys": 25_000_000, "phases": [phase] * 3}},
        "lifecycle-1": {"report": {"rows": [{"phase": name, "p99_ms": p99} for name, p99 in [("load", None), ("steady", 6), ("join", 47)]]}},
        "three-replicas": {"report": {"keys": 5e6, "value_bytes": 3_000, "rows": [join], "standby": {"lag_max_seconds": 7.4}}},
    }


class TablesTest(unittest.TestCase):
    def test_numbers_have_two_or_three_digits(self):
        values = [None, 0, 0.164, 0.999, 7.54, 9.97, 25.4, 186.4, 8_774, 326_499]
        self.assertEqual([tables.number(value) for value in values], ["", "0", "0.16", "1.0", "7.5", "10", "25", "186", "8,770", "326,000"])

    def test_a_comparison_has_medians_and_ranges_also_where_braid_loses(self):
        rounds = [[measured(rate), measured(2_000)] for rate in (1_200, 800, 1_000)]
        row = {"row": "create:256", "yardstick": "throughput", "ratio": {"median": 0.5}, "rounds": rounds}
        self.assertEqual(
            tables.comparison([{"rows": [row]}]).splitlines()[1:],
            [
                "|---|---|--:|--:|--:|--:|--:|--:|",
                "| `create:256` | braid | 1,000 (800 to 1,200) | 0.50 | 2.5 | 84 | 186 | 71 |",
                "| | etcd | 2,000 | | 2.5 | 84 | 186 | 71 |",
            ],
        )

    def test_the_chart_is_the_median_round_and_the_table_covers_all(self):
        finished = {f"lifecycle-{number}": lifecycle(p99) for number, p99 in [(1, 225), (2, 41), (3, 90)]}
        self.assertEqual(tables.median_lifecycle(finished), "lifecycle-3")
        blocks = tables.blocks(SETUP, finished)
        self.assertEqual(list(blocks), ["setup", "lifecycle"])
        self.assertIn("braid 1.0.0 at commit 1a2b3c4d5, built by `make release`", blocks["setup"])
        self.assertEqual(blocks["lifecycle"].count("loadtest lifecycle"), 1)
        self.assertIn("| Three stores join three | 25 | 6.0 | 90 (41 to 225) | | 3.0 | 0 |", blocks["lifecycle"])
        self.assertIn("3 of 3,000 requests and 0 operators failed", blocks["lifecycle"])

    def test_scaling_compares_each_size_at_its_own_dilation_and_both_at_the_same(self):
        block = tables.blocks(SETUP, SCALING)["scaling"]
        self.assertEqual(
            [line.removeprefix("| Puts per second, thousands ") for line in block.splitlines() if line.startswith("| Puts")],
            ["| 30 and 240 | 150 | 900 | 6.0 |", "| 240 | 125 | 900 | 7.2 |", "| 360 | 120 | 660 | 5.5 |"],
        )
        self.assertIn("24 stores serve 5.5 to 7.2 times the puts and 5.0 to 20 times the gets of 3.", block)
        for name, step in SCALING.items():
            self.assertIn("scaling", tables.blocks(SETUP, {name: step}), "one step is enough for a preview")

    def test_invalid_rounds_count_in_no_figure(self):
        scaling = growth((3, 30, 150e3, 400e3), (24, 240, 900e3, 2e6), (24, 240, 9e6, 9e6))
        scaling["report"][2]["model"]["invalid"] = "the machine was saturated"
        block = " ".join(tables.blocks(SETUP, {"scaling": scaling})["scaling"].split())
        self.assertIn("serve 6.0 times the puts and 5.0 times the gets of 3. The table leaves out 1 of 3 rounds", block)
        scaling["report"][0]["model"]["invalid"] = "the machine was saturated"
        with self.assertRaisesRegex(tables.FigureError, "no valid round"):
            SUMMARIES["docs/operations/sizing.md"]["throughput"](SETUP, all_steps() | {"scaling": scaling})

    def test_other_pages_claim_only_what_every_comparison_supports(self):
        finished = all_steps()
        self.assertLessEqual(set(finished), {step.name for step in steps(15, is_quick=False)})
        text = {name: " ".join(render(SETUP, finished).split()) for page in SUMMARIES.values() for name, render in page.items()}
        self.assertIn("at least 5.5 times the puts and 5.0 times the gets", text["performance"])
        self.assertIn("from 6.0 ms to as much as 47", text["performance"])
        self.assertIn("| Puts | 110,000 | 110,000 | 110,000 | 110,000 |", text["throughput"])
        self.assertIn("at most 807 MiB resident. One server with 512 MiB", text["memory"])
        self.assertIn("25,000,000 small keys with a heap of at most 200 MiB. It served 5,000 updates or 9,000 gets", text["memory"])

    def test_restarts_pair_the_systems(self):
        printed = "| Event | System | Requests | Failed |\n|---|---|--:|--:|\n| Kill | braid | 600 | 1 |\n| Kill | etcd | 600 | 144 |\n"
        self.assertEqual(tables.restarts([printed]), "| braid / etcd | Failed |\n|---|--:|\n| Kill | 1 / 144 |")

    def test_only_the_text_between_markers_is_replaced(self):
        page = "Before\n<!-- figures: a -->\n\n{}\n\n<!-- end of figures: a -->\nAfter\n"
        self.assertEqual(tables.fill(page.format("old"), {"a": "new \\\n line"}), page.format("new \\\n line"))
        with self.assertRaisesRegex(tables.FigureError, "figures: b"):
            tables.fill(page, {"b": "new"})

    def test_the_pages_have_a_place_for_every_block(self):
        check_markers()
        page = (DOCS / PAGE).read_text()
        self.assertEqual(tables.fill(page, dict.fromkeys(["setup", *tables.TABLES], "BLOCK")).count("BLOCK"), 1 + len(tables.TABLES))
