"""Puts the saved results into the pages, between `<!-- figures NAME -->` and `<!-- end of figures -->`."""

import re
from pathlib import Path

import chart
import tables
from results import Results

RESULTS = Path("benches/results.json")
CHART = Path("docs/images/comparison.svg")
PAGES = [Path("README.md"), Path("docs/reference/benchmarks.md"), Path("docs/internals/performance.md")]
BLOCK = re.compile(r"<!-- figures (\S+) -->\n.*?<!-- end of figures -->", re.DOTALL)


class PageError(Exception):
    pass


def render(results: Results, root: Path) -> dict[Path, str]:
    """Returns the contents that the files should have. Each block must stand exactly once."""
    blocks = tables.blocks(results)
    blocks["chart"] = f"![{chart.describe(results)}]({CHART.as_posix()})"
    pages = {page: (root / page).read_text(encoding="utf-8") for page in PAGES}
    names = sorted(name for text in pages.values() for name in BLOCK.findall(text))
    if names != sorted(blocks):
        raise PageError(f"the pages have the blocks {names}, but the results are for {sorted(blocks)}")
    files = {page: fill(text, blocks) for page, text in pages.items()}
    files[CHART] = chart.draw(results)
    return files


def fill(text: str, blocks: dict[str, str]) -> str:
    return BLOCK.sub(lambda old: f"<!-- figures {old[1]} -->\n\n{blocks[old[1]]}\n\n<!-- end of figures -->", text)


def write(results: Results, root: Path) -> None:
    for path, text in render(results, root).items():
        (root / path).write_text(text, encoding="utf-8")


def outdated_files(results: Results, root: Path) -> list[Path]:
    files = render(results, root)
    return [path for path, text in files.items() if (root / path).read_text(encoding="utf-8") != text]
