"""Condenses the steps of the benchmark `features` to one row for each case."""

from figures import PEER_NAMES, Figure, Ratio
from results import Results

# A metric's name joins the case, the step, the size and the unit.
SEPARATOR = " | "


def steps_by_case(results: Results) -> dict[str, dict[str, Ratio]]:
    """Compares each step that a peer has too, at the case's larger size. A step that costs sled nothing has no ratio."""
    costs = results.benchmarks["features"].samples["sled"]
    # The larger size of a step comes later, and replaces the smaller one.
    metrics = {tuple(metric.split(SEPARATOR)[:2]): metric for metric in costs}
    cases: dict[str, dict[str, Ratio]] = {}
    for (case, step), metric in metrics.items():
        if 0 in costs[metric]:
            continue
        ratio = Figure(step, "", "features", metric).ratio(results)
        if ratio is not None:
            cases.setdefault(case, {})[step] = ratio
    return cases


def describe_step(step: str, ratio: Ratio) -> str:
    return f"{ratio}: {step} ({PEER_NAMES[ratio.peer]})"


def rows(results: Results) -> list[list[str]]:
    table = [["Case", "Steps won", "sled's largest advantage", "Its smallest"]]
    for case, steps in steps_by_case(results).items():
        ranked = sorted(steps, key=lambda step: steps[step].value)
        win_count = sum(ratio.value > 1 for ratio in steps.values())
        extremes = [describe_step(step, steps[step]) for step in (ranked[-1], ranked[0])]
        table.append([f"`{case}`", f"{win_count} of {len(steps)}", *extremes])
    return table
