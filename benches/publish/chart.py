"""Draws the README's chart, which compares three members with the better of etcd and NATS."""

import math
from html import escape

from figures import PEER_NAMES, Figure, Ratio
from results import Results
from tables import HEADLINES, peer_title

WIDTH = 750
TOP = 84
ROW_HEIGHT = 28
AXIS_LEFT = 250
AXIS_RIGHT = 520
# The logarithmic axis ends at this ratio and at its inverse.
RATIO_MAX = 4
TICKS = {0.25: "1/4", 0.5: "1/2", 1: "equal", 2: "2", 4: "4"}
STYLE = """
svg { --sheet: #fff; --ink: #1f2328; --quiet: #59636e; --line: #d1d9e0; --win: #2f8f6b; --loss: #d9822b; }
@media (prefers-color-scheme: dark) { svg { --sheet: #0d1117; --ink: #e6edf3; --quiet: #9198a1; --line: #3d444d; } }
text { font: 14px system-ui, sans-serif; fill: var(--ink); }
.title { font-size: 17px; font-weight: 650; }
.quiet { font-size: 12px; fill: var(--quiet); }
.sheet { fill: var(--sheet); stroke: var(--line); }
.grid { stroke: var(--line); }
.range { stroke: var(--ink); }
.win { fill: var(--win); }
.loss { fill: var(--loss); }
"""


def position(ratio: float) -> float:
    share = max(-1.0, min(1.0, math.log(ratio, RATIO_MAX)))
    return round(AXIS_LEFT + (share + 1) / 2 * (AXIS_RIGHT - AXIS_LEFT), 1)


def text(x: float, y: float, content: str, style: str = "", anchor: str = "start") -> str:
    return f'<text x="{x}" y="{y}" class="{style}" text-anchor="{anchor}">{escape(content)}</text>'


def verdict(ratio: Ratio) -> str:
    peer = PEER_NAMES[ratio.peer]
    if ratio.low <= 1 <= ratio.high:
        return f"about equal to {peer}"
    if ratio.value > 1:
        return f"{ratio.value:.1f} times better than {peer}"
    return f"{1 / ratio.value:.1f} times worse than {peer}"


def row(top: int, figure: Figure, ratio: Ratio) -> list[str]:
    left, right = sorted([position(1), position(ratio.value)])
    style = "win" if ratio.value >= 1 else "loss"
    middle = top + ROW_HEIGHT // 2
    return [
        text(16, middle + 5, figure.title),
        f'<rect x="{left}" y="{middle - 8}" width="{right - left:.1f}" height="16" class="{style}"/>',
        f'<path d="M{position(ratio.low)} {middle}H{position(ratio.high)}" class="range"/>',
        text(AXIS_RIGHT + 10, middle + 5, verdict(ratio)),
    ]


def headline_ratios(results: Results) -> list[tuple[Figure, Ratio]]:
    return [(figure, ratio) for figure in HEADLINES if (ratio := figure.ratio(results))]


def describe(results: Results) -> str:
    """Returns the chart's alternative text."""
    return ". ".join(f"{figure.title}: {verdict(ratio)}" for figure, ratio in headline_ratios(results))


def draw(results: Results) -> str:
    ratios = headline_ratios(results)
    bottom = TOP + ROW_HEIGHT * len(ratios)
    height = bottom + 70
    version = results.setup.versions["mangrove"]
    peers = f"{peer_title(results, 'etcd')} and {peer_title(results, 'nats')}"
    parts = [
        f'<svg xmlns="http://www.w3.org/2000/svg" viewBox="0 0 {WIDTH} {height}" width="{WIDTH}" role="img">',
        f"<title>{escape(describe(results))}</title>",
        f"<style>{STYLE}</style>",
        f'<rect x="0.5" y="0.5" width="{WIDTH - 1}" height="{height - 1}" rx="6" class="sheet"/>',
        text(16, 30, f"Three members against the better of {peers}", "title"),
        text(16, 50, f"Mangrove {version} with sled. In every system, a write waits for two nodes.", "quiet"),
        text(
            16,
            bottom + 22,
            "NATS waits for the disk only in the rows of durable writes. Mangrove and etcd always do.",
            "quiet",
        ),
        text(
            16, bottom + 40, 'Bars are medians, and lines are ranges. "About equal" means that they overlap.', "quiet"
        ),
        text(16, bottom + 58, f"Measured on {results.setup.machine}. etcd was not run with 256 clients.", "quiet"),
    ]
    for tick, label in TICKS.items():
        parts.append(text(position(tick), TOP - 6, label, "quiet", "middle"))
        parts.append(f'<path d="M{position(tick)} {TOP}V{bottom}" class="grid"/>')
    for index, (figure, ratio) in enumerate(ratios):
        parts += row(TOP + ROW_HEIGHT * index, figure, ratio)
    return "\n".join([*parts, "</svg>\n"])
