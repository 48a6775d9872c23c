"""Runs the published benchmarks, saves their results, and writes the tables and the chart of the pages.

Run it in the root of the repository. `.ci/run benchmarks` builds and installs what `measure` needs.
"""

import argparse
import datetime
import sys
from pathlib import Path

import pages
import results
from benchmarks import BENCHMARKS
from measure import MeasurementError, describe_setup, measure

PROGRAMS = {
    "mangrove": "the program, built with the profile release",
    "cluster": "the executable of the benchmark cluster",
    "peers": "the executable of the benchmark peers",
    "features": "the executable of the benchmark features",
}
# The saved results change only when a run is complete. Until then, this file has the finished benchmarks.
UNFINISHED_RUN = Path("target/unfinished-benchmarks.json")


def parse_arguments() -> argparse.Namespace:
    parser = argparse.ArgumentParser(prog="benches/publish", description=__doc__)
    commands = parser.add_subparsers(dest="command", required=True)
    commands.add_parser("write", help="write the pages from the saved results")
    measure_parser = commands.add_parser("measure", help="measure, or resume an unfinished run, and then write")
    for name, description in PROGRAMS.items():
        measure_parser.add_argument(f"--{name}", metavar="FILE", required=True, help=description)
    return parser.parse_args()


def measure_all(programs: dict[str, str]) -> None:
    run = results.Results(describe_setup(programs), datetime.date.today().isoformat())
    if UNFINISHED_RUN.exists():
        unfinished = results.load(UNFINISHED_RUN)
        if unfinished.setup == run.setup:
            run = unfinished
    for benchmark in BENCHMARKS:
        finished = run.benchmarks.get(benchmark.name)
        if finished is None or finished.command != benchmark.published_command:
            run.benchmarks[benchmark.name] = measure(benchmark, programs)
            results.save(run, UNFINISHED_RUN)
    results.save(run, pages.RESULTS)
    UNFINISHED_RUN.unlink()


def main() -> None:
    arguments = parse_arguments()
    try:
        if arguments.command == "measure":
            measure_all({name: getattr(arguments, name) for name in PROGRAMS})
        pages.write(results.load(pages.RESULTS), Path())
    except (MeasurementError, pages.PageError, OSError) as error:
        sys.exit(f"benches/publish: {error}")


main()
