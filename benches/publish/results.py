"""The saved results of one run of the published benchmarks."""

import json
from dataclasses import asdict, dataclass, field
from pathlib import Path

# The values that one benchmark has measured, by subject and then by metric. A subject is a system or a case.
Samples = dict[str, dict[str, list[float]]]


@dataclass
class Setup:
    """Everything but the benchmark's arguments on which a figure depends."""

    # A commit that leaves the programs unchanged does not affect the figures.
    commit: str = field(compare=False)
    programs_sha256: str
    machine: str
    versions: dict[str, str]


@dataclass
class Measurement:
    command: str
    seconds: int
    samples: Samples


@dataclass
class Results:
    setup: Setup
    date: str
    benchmarks: dict[str, Measurement] = field(default_factory=dict)

    def values(self, benchmark: str, subject: str, metric: str) -> list[float]:
        """Returns no values for a subject that the benchmark leaves out, and fails for an unknown metric."""
        samples = self.benchmarks[benchmark].samples
        if not any(metric in metrics for metrics in samples.values()):
            raise KeyError(f"the benchmark {benchmark} has no metric {metric}")
        return samples.get(subject, {}).get(metric, [])


def load(path: Path) -> Results:
    saved = json.loads(path.read_text(encoding="utf-8"))
    benchmarks = {name: Measurement(**measurement) for name, measurement in saved["benchmarks"].items()}
    return Results(Setup(**saved["setup"]), saved["date"], benchmarks)


def save(results: Results, path: Path) -> None:
    path.parent.mkdir(parents=True, exist_ok=True)
    path.write_text(json.dumps(asdict(results), indent=1, ensure_ascii=False) + "\n", encoding="utf-8")
