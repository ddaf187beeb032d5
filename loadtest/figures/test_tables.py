"""The rendering of reports. `loadtest`'s integration tests run this."""

import unittest

import tables
from run import DOCS, PAGE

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

    def test_restarts_pair_the_systems(self):
        printed = "| Event | System | Requests | Failed |\n|---|---|--:|--:|\n| Kill | braid | 600 | 1 |\n| Kill | etcd | 600 | 144 |\n"
        self.assertEqual(tables.restarts([printed]), "| braid / etcd | Failed |\n|---|--:|\n| Kill | 1 / 144 |")

    def test_only_the_text_between_markers_is_replaced(self):
        page = "Before\n<!-- figures: a -->\n\n{}\n\n<!-- end of figures: a -->\nAfter\n"
        self.assertEqual(tables.fill(page.format("old"), {"a": "new \\\n line"}), page.format("new \\\n line"))
        with self.assertRaisesRegex(tables.MarkerError, "figures: b"):
            tables.fill(page, {"b": "new"})

    def test_the_page_has_a_place_for_every_block(self):
        page = (DOCS / PAGE).read_text()
        self.assertEqual(tables.fill(page, dict.fromkeys(["setup", *tables.TABLES], "BLOCK")).count("BLOCK"), 1 + len(tables.TABLES))
