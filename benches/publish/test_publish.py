"""Tests that the pages show the saved results, and that the comparisons have the right direction."""

import shutil
import tempfile
import unittest
from pathlib import Path

import chart
import features
import pages
import results
from benchmarks import BENCHMARKS
from figures import Figure, format_values

ROOT = Path(__file__).resolve().parents[2]
MANUAL = Path("docs/reference/benchmarks.md")


def results_with(**values):
    samples = {subject: {"metric": measured} for subject, measured in values.items()}
    return results.Results(results.Setup("", "", "", {}), "", {"benchmark": results.Measurement("", 0, samples)})


class PagesTest(unittest.TestCase):
    def setUp(self):
        self.saved = results.load(ROOT / pages.RESULTS)
        self.copy = Path(tempfile.mkdtemp())
        self.addCleanup(shutil.rmtree, self.copy)
        for path in [*pages.PAGES, pages.CHART]:
            (self.copy / path).parent.mkdir(parents=True, exist_ok=True)
            shutil.copy(ROOT / path, self.copy / path)

    def edit_manual(self, old, new):
        page = self.copy / MANUAL
        page.write_text(page.read_text(encoding="utf-8").replace(old, new), encoding="utf-8")

    def test_pages_show_the_saved_results(self):
        self.assertEqual(pages.outdated_files(self.saved, ROOT), [], "run python3 benches/publish write")

    def test_saved_results_are_from_the_listed_commands(self):
        saved = {name: measurement.command for name, measurement in self.saved.benchmarks.items()}
        listed = {benchmark.name: benchmark.published_command for benchmark in BENCHMARKS}
        self.assertEqual(saved, listed, "run .ci/run benchmarks")

    def test_edited_table_is_found_and_restored(self):
        self.edit_manual("| GET, ", "| PUT, ")
        self.assertEqual(pages.outdated_files(self.saved, self.copy), [MANUAL])
        pages.write(self.saved, self.copy)
        self.assertEqual(pages.outdated_files(self.saved, self.copy), [])

    def test_new_result_outdates_the_table_and_the_chart(self):
        self.saved.benchmarks["writes"].samples["sled"]["writes/s"] = [1]
        self.assertEqual(pages.outdated_files(self.saved, self.copy), [Path("README.md"), MANUAL, pages.CHART])

    def test_missing_block_is_an_error(self):
        self.edit_manual("<!-- figures redis -->", "")
        with self.assertRaises(pages.PageError):
            pages.render(self.saved, self.copy)


class FiguresTest(unittest.TestCase):
    def verdict(self, is_higher_better, **values):
        figure = Figure("", "", "benchmark", "metric", is_higher_better=is_higher_better)
        return chart.verdict(figure.ratio(results_with(**values)))

    def test_cell_has_the_median_and_the_range(self):
        self.assertEqual(format_values([9000, 1234, 2000], scale=1e-3), "2 (1.23 to 9)")
        self.assertEqual(format_values([12341, 12342]), "12,300")

    def test_comparison_is_with_the_best_peer(self):
        self.assertEqual(self.verdict(True, sled=[4], etcd=[1], nats=[8]), "2.0 times worse than NATS")
        self.assertEqual(self.verdict(False, sled=[4], etcd=[1], nats=[8]), "4.0 times worse than etcd")
        self.assertEqual(self.verdict(False, sled=[1], etcd=[3], nats=[8]), "3.0 times better than etcd")

    def test_overlapping_ranges_are_no_win(self):
        self.assertEqual(self.verdict(True, sled=[9, 20, 21], nats=[8, 9, 10]), "about equal to NATS")

    def test_feature_is_compared_with_the_cheapest_peer_at_the_larger_size(self):
        samples = {
            "sled": {
                "c | get | 1 | µs": [9],
                "c | get | 2 | µs": [1],
                "c | put | 2 | µs": [8],
                "c | own | 2 | µs": [1],
            },
            "etcd": {"c | get | 1 | µs": [1], "c | get | 2 | µs": [3], "c | put | 2 | µs": [4]},
            "redis": {"c | put | 2 | µs": [2]},
        }
        measured = results.Results(results.Setup("", "", "", {}), "", {"features": results.Measurement("", 0, samples)})
        self.assertEqual(features.rows(measured)[1:], [["`c`", "1 of 2", "3: get (etcd)", "0.25: put (Redis)"]])

    def test_step_that_is_free_only_in_the_peer_counts_as_lost(self):
        samples = {
            "sled": {"c | bytes | 2 | B": [3], "c | events | 1 | 1": [1], "c | events | 2 | 1": [0]},
            "etcd": {"c | bytes | 2 | B": [0], "c | events | 1 | 1": [5], "c | events | 2 | 1": [0]},
        }
        measured = results.Results(results.Setup("", "", "", {}), "", {"features": results.Measurement("", 0, samples)})
        self.assertEqual(features.rows(measured)[1:], [["`c`", "0 of 1", "0: bytes (etcd)", "0: bytes (etcd)"]])
