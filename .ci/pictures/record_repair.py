"""Records the README's picture from the dashboard of `mangrove dev`, during a real partition and repair.

Usage: python3 .ci/pictures/record_repair.py PROGRAM docs/images/repair.svg
"""

import json
import re
import subprocess
import sys
import tempfile
import time
import urllib.request
from collections.abc import Callable
from dataclasses import dataclass
from pathlib import Path
from xml.etree import ElementTree

HTTP_BASE = 17710
N1 = f"http://127.0.0.1:{HTTP_BASE}"
TIMEOUT_SECONDS = 120
# The limit makes the repair of a few keys slow enough to watch.
SETTINGS = ["--allow-drills", "--repair-max-bytes-per-second", "256KiB", "--repair-compression", "off"]
KEY_COUNT = 5000
MISSED_KEY_COUNT = 120
MISSED_VALUE = "x" * 16_000
REPAIR_FRAMES_MAX = 5
STYLE = """
.page { fill: var(--sheet); stroke: var(--line); }
text { font-family: system-ui, sans-serif; fill: var(--ink); }
.caption { font-size: 17px; font-weight: 650; }
.heading { font-size: 12px; fill: var(--quiet); }
.frame { opacity: 0; }
@media (prefers-reduced-motion) { .frame { animation: none !important; } #frame1 { opacity: 1; } }
"""


@dataclass
class Frame:
    caption: str
    seconds: float
    cluster: str
    tree: str


def fetch(path: str, body: object = None) -> str:
    data = None if body is None else json.dumps(body).encode()
    request = urllib.request.Request(N1 + path, data, {"Content-Type": "application/json"})
    opener = urllib.request.build_opener(urllib.request.ProxyHandler({}))
    with opener.open(request, timeout=TIMEOUT_SECONDS) as response:
        return bytes(response.read()).decode()


def wait_until(description: str, condition: Callable[[], bool]) -> None:
    deadline = time.monotonic() + TIMEOUT_SECONDS
    while time.monotonic() < deadline:
        try:
            if condition():
                return
        except OSError:
            pass
        time.sleep(0.1)
    sys.exit(f"timed out waiting until {description}")


def write_keys(prefix: str, count: int, value: str) -> None:
    operations = [{"op": "put", "key": f"{prefix}{number}", "text": value} for number in range(count)]
    for start in range(0, count, 100):
        fetch("/v1/batch", {"operations": operations[start : start + 100]})


def read_drawing(path: str, x: int) -> str:
    """Returns the first drawing of a page without its links and tooltips, or nothing if the page has none."""
    match = re.search(r'<svg class="drawing".*?</svg>', fetch(path), re.DOTALL)
    if match is None:
        return ""
    drawing = ElementTree.fromstring(match.group())
    for element in list(drawing.iter()):
        element[:] = [child for child in element if child.tag != "title"]
        if element.tag == "a":
            element.tag = "g"
            element.attrib = {"class": element.attrib["class"]}
    drawing.tag = "g"
    drawing.attrib = {"class": "drawing", "transform": f"translate({x} 72)"}
    return ElementTree.tostring(drawing, encoding="unicode")


def read_frame(caption: str, seconds: float) -> Frame:
    cluster = read_drawing("/dashboard/cluster", 16)
    return Frame(caption, seconds, cluster, read_drawing("/dashboard/differences?peer=n3", 396))


def is_in_sync() -> bool:
    frame = read_frame("", 0)
    return frame.cluster.count('"member same"') == 3 and "broken" not in frame.cluster and "root same" in frame.tree


def isolate_n3(program: str, duration: str) -> None:
    command = [program, "drill", "isolate", "--endpoint", N1, "--node", "n3", "--for", duration]
    subprocess.run(command, check=True, stdout=subprocess.DEVNULL, timeout=TIMEOUT_SECONDS)


def record_repair_frames() -> list[Frame]:
    frames: dict[str, Frame] = {}

    def has_ended() -> bool:
        frame = read_frame("The link is back, and the members exchange what differs.", 1)
        if "root differs" in frame.tree and "broken" not in frame.cluster:
            frames.setdefault(frame.tree, frame)
        return "root same" in frame.tree

    wait_until("the repair has ended", has_ended)
    if not frames:
        sys.exit("the repair was too fast to record")
    return list(frames.values())[:: -(-len(frames) // REPAIR_FRAMES_MAX)]


def record(program: str) -> list[Frame]:
    wait_until("the cluster has started", lambda: "root empty" in read_frame("", 0).tree)
    write_keys("config/", KEY_COUNT, "value")
    wait_until("the keys are everywhere", is_in_sync)
    frames = [read_frame(f"Three members hold the same {KEY_COUNT:,} keys.", 2)]
    isolate_n3(program, "10m")
    wait_until("both links of n3 are broken", lambda: read_frame("", 0).cluster.count('"broken"') == 2)
    wait_until("n3 is down", lambda: "member away" in read_frame("", 0).cluster)
    write_keys("flags/", MISSED_KEY_COUNT, MISSED_VALUE)
    frames.append(read_frame(f"n3 is cut off, and misses {MISSED_KEY_COUNT} writes. All three keep serving.", 4))
    isolate_n3(program, "1s")
    frames += record_repair_frames()
    wait_until("the members are in sync", is_in_sync)
    return [*frames, read_frame("The roots are equal, so the data is equal.", 3)]


def compose(frames: list[Frame], dashboard_style: str) -> str:
    total = sum(frame.seconds for frame in frames)
    style = [dashboard_style[: dashboard_style.index("* {")], STYLE]
    style += [line for line in dashboard_style.splitlines() if line.startswith(".drawing ")]
    groups = []
    start = 0.0
    for number, frame in enumerate(frames):
        end = start + 100 * frame.seconds / total
        style.append(f"@keyframes show{number} {{ {start:.1f}% {{ opacity: 1; }} {end:.1f}% {{ opacity: 0; }} }}")
        style.append(f"#frame{number} {{ animation: show{number} {total}s step-end infinite; }}")
        caption = f'<text class="caption" x="20" y="32">{frame.caption}</text>'
        groups.append(f'<g class="frame" id="frame{number}">{caption}{frame.cluster}{frame.tree}</g>')
        start = end
    lines = [
        '<svg xmlns="http://www.w3.org/2000/svg" viewBox="0 0 776 440" width="776" height="440">',
        "<style><![CDATA[",
        *style,
        "]]></style>",
        '<rect class="page" x=".5" y=".5" width="775" height="439" rx="8"/>',
        '<text class="heading" x="20" y="60">The members and their links</text>',
        '<text class="heading" x="396" y="60">The Merkle trees of n1 and n3</text>',
        *groups,
        "</svg>\n",
    ]
    return "\n".join(lines)


def main() -> None:
    if len(sys.argv) != 3:
        sys.exit(__doc__)
    program = sys.argv[1]
    with tempfile.TemporaryDirectory() as directory:
        command = [program, "dev", "--dir", f"{directory}/dev", "--http-base", str(HTTP_BASE), "--", *SETTINGS]
        with subprocess.Popen(command, stdout=subprocess.DEVNULL) as cluster:
            try:
                picture = compose(record(program), fetch("/dashboard/style.css"))
            finally:
                cluster.terminate()
    Path(sys.argv[2]).write_text(picture, encoding="utf-8")


if __name__ == "__main__":
    main()
