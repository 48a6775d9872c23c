"""Draws the README's chart, which compares three members with etcd and with NATS."""

import math
from html import escape

from figures import PEER_NAMES, Figure, Ratio
from results import Results
from tables import HEADLINES, peer_title

WIDTH = 750
TOP = 84
BAR_PITCH = 15
ROW_HEIGHT = 2 * BAR_PITCH + 8
AXIS_LEFT = 270
AXIS_RIGHT = 550
# The logarithmic axis ends at this ratio and at its inverse.
RATIO_MAX = 8
TICKS = {0.125: "1/8", 0.25: "1/4", 0.5: "1/2", 1: "equal", 2: "2", 4: "4", 8: "8"}
STYLE = """
svg { --sheet: #fff; --ink: #1f2328; --quiet: #59636e; --line: #d1d9e0; --win: #2f8f6b; --loss: #d9822b; }
@media (prefers-color-scheme: dark) { svg { --sheet: #0d1117; --ink: #e6edf3; --quiet: #9198a1; --line: #3d444d; } }
text { font: 14px system-ui, sans-serif; fill: var(--ink); }
.title { font-size: 17px; font-weight: 650; }
.verdict { font-size: 12px; }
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


def bar(middle: int, ratio: Ratio) -> list[str]:
    left, right = sorted([position(1), position(ratio.value)])
    style = "win" if ratio.value >= 1 else "loss"
    return [
        f'<rect x="{left}" y="{middle - 6}" width="{right - left:.1f}" height="12" class="{style}"/>',
        f'<path d="M{position(ratio.low)} {middle}H{position(ratio.high)}" class="range"/>',
        text(AXIS_RIGHT + 10, middle + 4, verdict(ratio), "verdict"),
    ]


def row(top: int, figure: Figure, results: Results) -> list[str]:
    middle = top + ROW_HEIGHT // 2
    parts = [f'<path d="M16 {top}H{WIDTH - 16}" class="grid"/>', text(16, middle + 5, figure.title)]
    for index, ratio in enumerate(figure.ratios(results)):
        parts += bar(middle - BAR_PITCH // 2 + BAR_PITCH * index, ratio)
    return parts


def describe(results: Results) -> str:
    """Returns the chart's alternative text."""
    return ". ".join(f"{figure.title}: {', '.join(map(verdict, figure.ratios(results)))}" for figure in HEADLINES)


def draw(results: Results) -> str:
    bottom = TOP + ROW_HEIGHT * len(HEADLINES)
    height = bottom + 70
    version = results.setup.versions["mangrove"]
    peers = f"{peer_title(results, 'etcd')} and {peer_title(results, 'nats')}"
    notes = [
        "NATS waits for the disk only in the first four rows. Mangrove and etcd always do.",
        'Bars are medians, and lines are ranges. "About equal" means that the ranges overlap.',
        f"Measured on {results.setup.machine}.",
    ]
    parts = [
        f'<svg xmlns="http://www.w3.org/2000/svg" viewBox="0 0 {WIDTH} {height}" width="{WIDTH}" role="img">',
        f"<title>{escape(describe(results))}</title>",
        f"<style>{STYLE}</style>",
        f'<rect x="0.5" y="0.5" width="{WIDTH - 1}" height="{height - 1}" rx="6" class="sheet"/>',
        text(16, 30, f"Three members against {peers}", "title"),
        text(
            16, 50, f"Mangrove {version} with default settings. In every system, a write waits for two nodes.", "quiet"
        ),
        *(text(16, bottom + 22 + 18 * index, note, "quiet") for index, note in enumerate(notes)),
    ]
    for tick, label in TICKS.items():
        parts.append(text(position(tick), TOP - 6, label, "quiet", "middle"))
        parts.append(f'<path d="M{position(tick)} {TOP}V{bottom}" class="grid"/>')
    for index, figure in enumerate(HEADLINES):
        parts += row(TOP + ROW_HEIGHT * index, figure, results)
    return "\n".join([*parts, "</svg>\n"])
