"""The rendering of reports. `loadtest`'s integration tests run this."""

import unittest

import tables
from run import DOCS, PAGE, check_markers, steps
from summaries import COMPARISONS, SUMMARIES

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
    """Each run has its stores, and its puts and gets per second."""

    def row(stores, puts, gets):
        figures = {"puts per second": puts, "gets per second": gets}
        figures |= {f"µs of {role}' CPU for a {name}": 73 for role in ["stores", "proxies"] for name in ["put", "get"]}
        named = [{"name": name, "value": value} for name, value in figures.items()]
        return {"stores": stores, "model": {"invalid": None}, "figures": named}

    return {"command": "loadtest run growth", "report": [row(*run) for run in runs]}


def compared(ratios, flags=""):
    """A step of `loadtest compare`, in which etcd serves 2,000 operations per second in each row."""

    def row(name, ratio):
        sides = [measured(2_000 * ratio), measured(2_000)]
        return {"row": name, "yardstick": "throughput", "ratio": {"median": ratio}, "medians": sides, "rounds": [sides]}

    return {"command": f"loadtest compare {flags}", "report": {"rows": [row(*pair) for pair in ratios.items()]}}


def all_steps():
    phase = {"seconds": 10, "puts": {"count": 50_000}, "gets": {"count": 90_000}, "heap_bytes": 200 << 20}
    phase |= {"read_bytes_each": 8_000, "written_per_byte": 30}
    join = {"phase": "join", "footprint": {"peak_memory_bytes": {"store-1": 807 << 20, "proxy-1": 900 << 20}}}
    return {
        "servers-writes": compared({"put:256": 3, "create:256": 3}),
        "servers-regions": compared({"get:256": 1.5, "put:256": 1.2, "create:256": 0.6}, "--braid-regions 1000"),
        "servers-reads": compared({"get:256": 3, "watch-keys:10000": 0.9}),
        "stores-writes": compared({"put:256": 2, "create:256": 1.4}),
        "stores-reads": compared({"get:256": 2, "put:1": 1, "create:1": 0.75}),
        "hot-directory": compared({"hot-directory:32": 0.8}),
        "many-keys": {"command": "loadtest run overwrite --memory-mib 512", "report": {"keys": 25_000_000, "phases": [phase] * 3}},
        "three-replicas": {"report": {"rows": [join]}},
    }


class TablesTest(unittest.TestCase):
    def test_numbers_have_two_or_three_digits(self):
        values = [None, 0, 0.164, 0.999, 7.54, 9.97, 25.4, 186.4, 8_774, 326_499]
        self.assertEqual([tables.number(value) for value in values], ["", "0", "0.16", "1.0", "7.5", "10", "25", "186", "8,770", "326,000"])

    def test_a_comparison_has_medians_and_ranges_also_where_braid_loses(self):
        rounds = [[measured(rate), measured(2_000)] for rate in (1_200, 800, 1_000)]
        row = {"row": "create:256", "yardstick": "throughput", "ratio": {"median": 0.5}, "rounds": rounds}
        self.assertEqual(
            tables.comparison([{"command": "loadtest compare", "report": {"rows": [row]}}]).splitlines()[1:],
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

    def test_rows_with_many_regions_join_the_table_of_three_servers(self):
        block = tables.blocks(SETUP, {name: all_steps()[name] for name in ["servers-writes", "servers-regions"]})["servers-writes"]
        self.assertIn("| `create:256` | braid | 6,000 | 3.0 |", block)
        self.assertIn("| `create:256`, 1,000 regions | braid | 1,200 | 0.60 |", block)

    def test_invalid_rounds_count_in_no_figure(self):
        scaling = growth((3, 150e3, 400e3), (24, 900e3, 2e6), (24, 9e6, 9e6))
        scaling["report"][2]["model"]["invalid"] = "the machine was saturated"
        self.assertIn("| Puts per second, thousands | 150 | 900 | 6.0 |", tables.scaling([scaling]))
        self.assertIn("The table leaves out 1 of 3 rounds", tables.scaling([scaling]))
        scaling["report"][0]["model"]["invalid"] = "the machine was saturated"
        self.assertIn("| Puts per second, thousands | | 900 | |", tables.scaling([scaling]))

    def test_the_readme_has_its_chosen_rows_and_every_row_in_which_etcd_is_faster(self):
        intro, table = SUMMARIES["README.md"]["performance"](SETUP, all_steps()).split("\n\n")
        self.assertIn("braid 1.0.0 at commit 1a2b3c4d5", intro)
        self.assertEqual(
            table.splitlines()[2:],
            [
                "| Six stores, 48 regions | Puts, 256 clients | 4,000 | 2,000 | 2.0 |",
                "| Six stores, 48 regions | Creates of three keys, 256 clients | 2,800 | 2,000 | 1.4 |",
                "| Six stores, 48 regions | Gets, 256 clients | 4,000 | 2,000 | 2.0 |",
                "| Six stores, 48 regions | Creates of three keys, one client | 1,500 | 2,000 | 0.75 |",
                "| Six stores, 48 regions | Operations in one directory, 32 clients | 1,600 | 2,000 | 0.80 |",
                "| Three servers, one region | Puts, 256 clients | 6,000 | 2,000 | 3.0 |",
                "| Three servers, one region | `watch-keys:10000` | 1,800 | 2,000 | 0.90 |",
                "| Three servers, 1,000 regions | Gets, 256 clients | 3,000 | 2,000 | 1.5 |",
                "| Three servers, 1,000 regions | Puts, 256 clients | 2,400 | 2,000 | 1.2 |",
                "| Three servers, 1,000 regions | Creates of three keys, 256 clients | 1,200 | 2,000 | 0.60 |",
            ],
        )

    def test_the_readme_considers_every_comparison(self):
        self.assertEqual(set(COMPARISONS), {step.name for step in steps(15, is_quick=False) if step.command == "compare"})

    def test_sizing_has_the_measured_figures(self):
        finished = all_steps()
        self.assertLessEqual(set(finished), {step.name for step in steps(15, is_quick=False)})
        text = {name: " ".join(render(SETUP, finished).split()) for name, render in SUMMARIES["docs/operations/sizing.md"].items()}
        self.assertIn("at most 6,000 puts per second on one store", text["throughput"])
        self.assertIn("at most 807 MiB resident. One server with 512 MiB", text["memory"])
        self.assertIn("25,000,000 small keys with a heap of at most 200 MiB. It served 5,000 updates or 9,000 gets", text["memory"])

    def test_restarts_pair_the_systems(self):
        printed = "| Event | System | Requests | Failed |\n|---|---|--:|--:|\n| Kill | braid | 600 | 1 |\n| Kill | etcd | 600 | 144 |\n"
        self.assertEqual(tables.restarts([{"report": printed}]), "| braid / etcd | Failed |\n|---|--:|\n| Kill | 1 / 144 |")

    def test_only_the_text_between_markers_is_replaced(self):
        page = "Before\n<!-- figures: a -->\n\n{}\n\n<!-- end of figures: a -->\nAfter\n"
        self.assertEqual(tables.fill(page.format("old"), {"a": "new \\\n line"}), page.format("new \\\n line"))
        with self.assertRaisesRegex(tables.FigureError, "figures: b"):
            tables.fill(page, {"b": "new"})

    def test_the_pages_have_a_place_for_every_block(self):
        check_markers()
        page = (DOCS / PAGE).read_text()
        self.assertEqual(tables.fill(page, dict.fromkeys(["setup", *tables.TABLES], "BLOCK")).count("BLOCK"), 1 + len(tables.TABLES))
