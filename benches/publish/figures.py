"""Summarizes measured values, and compares Mangrove's with those of its peers."""

from dataclasses import dataclass
from statistics import median

from results import Results

PEER_NAMES = {"etcd": "etcd", "nats": "NATS", "redis": "Redis", "rsync": "rsync", "git": "Git", "tar": "tar"}


def format_number(value: float) -> str:
    """Rounds to three significant digits."""
    rounded = float(f"{value:.3g}")
    return f"{rounded:,.0f}" if rounded >= 100 else f"{rounded:g}"


def format_values(values: list[float], scale: float = 1) -> str:
    """Returns the median, and the range if it shows after rounding."""
    if not values:
        return ""
    low = format_number(min(values) * scale)
    high = format_number(max(values) * scale)
    middle = format_number(median(values) * scale)
    return middle if low == high else f"{middle} ({low} to {high})"


@dataclass(frozen=True)
class Ratio:
    """How many times better Mangrove is than a peer. The range pairs the extreme runs of both."""

    peer: str
    value: float
    low: float
    high: float

    def __str__(self) -> str:
        """Rounds to two significant digits."""
        return format_number(float(f"{self.value:.2g}"))


@dataclass(frozen=True)
class Figure:
    title: str
    unit: str
    benchmark: str
    metric: str
    # The factor that converts a measured value to the unit.
    scale: float = 1
    is_higher_better: bool = False
    has_ratio: bool = True

    @property
    def label(self) -> str:
        return f"{self.title}, {self.unit}" if self.unit else self.title

    def values(self, results: Results, subject: str) -> list[float]:
        return results.values(self.benchmark, subject, self.metric)

    def cell(self, results: Results, subject: str = "") -> str:
        return format_values(self.values(results, subject), self.scale)

    def ratios(self, results: Results) -> list[Ratio]:
        """Compares the default engine with each peer that was measured."""
        if not self.has_ratio:
            return []
        ours = self.values(results, "sled")
        ratios = []
        for peer in PEER_NAMES:
            theirs = self.values(results, peer)
            if not theirs:
                continue
            top, bottom = (ours, theirs) if self.is_higher_better else (theirs, ours)
            ratios.append(Ratio(peer, median(top) / median(bottom), min(top) / max(bottom), max(top) / min(bottom)))
        return ratios

    def ratio(self, results: Results) -> Ratio | None:
        """Compares the default engine with the best peer."""
        return min(self.ratios(results), key=lambda ratio: ratio.value, default=None)


def rate(title: str, unit: str, benchmark: str, metric: str) -> Figure:
    return Figure(title, f"thousand {unit}/s", benchmark, metric, scale=1e-3, is_higher_better=True)
