"""Compares the public API of Rust crates with tests/frozen/rust-api.txt. `.ci/run semver` runs this program.

Usage: check.py RUSTDOC_JSON...

With FREEZE=1, it adds the new facts to that file, unless the API has a violation.
"""

import os
import re
import subprocess
import sys
import tempfile
from dataclasses import dataclass
from pathlib import Path

from facts import EXHAUSTIVE, read_facts

GOLDEN_FILE = Path(__file__).parent.parent / "rust-api.txt"
FIXTURE = Path(__file__).parent / "fixture.rs"


@dataclass
class Comparison:
    # The frozen facts that no longer hold.
    broken: set[str]
    # The facts that would make another type exhaustive.
    refused: set[str]
    # The facts that are not frozen yet.
    added: set[str]


def subject(fact: str) -> str:
    return fact.partition(" ")[0]


def compare(frozen: set[str], current: set[str]) -> Comparison:
    added = current - frozen
    exhaustive_types = {subject(fact) for fact in frozen if EXHAUSTIVE in fact}
    refused = {fact for fact in added if EXHAUSTIVE in fact and subject(fact) not in exhaustive_types}
    return Comparison(broken=frozen - current, refused=refused, added=added)


def describe_violations(comparison: Comparison) -> list[str]:
    lines = []
    for fact in sorted(comparison.broken):
        lines.append(f"missing: {fact}")
        lines += [f"    new: {other}" for other in sorted(comparison.added) if subject(other) == subject(fact)]
    for fact in sorted(comparison.refused):
        lines.append(f"refused: {subject(fact)} needs #[non_exhaustive] or a private field, so that it can grow")
    return lines


def fixture_facts(version: str) -> set[str]:
    with tempfile.TemporaryDirectory() as directory:
        options = ["--edition=2024", "-Zunstable-options", "--output-format=json", "--cap-lints=allow"]
        command = ["rustdoc", *options, f"--cfg={version}", f"--out-dir={directory}", str(FIXTURE)]
        subprocess.run(command, check=True, env=os.environ | {"RUSTC_BOOTSTRAP": "1"})
        return read_facts(Path(directory) / "fixture.json")


def check_fixture() -> None:
    """Exits unless the comparison finds exactly the known violations."""
    comparison = compare(fixture_facts("old"), fixture_facts("new"))
    source = FIXTURE.read_text(encoding="utf-8")
    for prefix, facts in (("broken", comparison.broken), ("refused", comparison.refused), ("added", comparison.added)):
        expected = set(re.findall(rf"\b{prefix}\w+", source, re.IGNORECASE))
        found = {re.split(r"\W+", fact)[1] for fact in facts}
        # A violation usually adds a fact as well.
        mistakes = expected - found if prefix == "added" else expected ^ found
        if mistakes or not expected:
            sys.exit(f"the check itself is faulty: it misjudges whether {sorted(mistakes)} in {FIXTURE} are {prefix}")
        print(f"the fixture has {len(expected)} {prefix} items, as expected")


def check_crates(paths: list[Path]) -> None:
    lines = GOLDEN_FILE.read_text(encoding="utf-8").splitlines()
    header = [line for line in lines if line.startswith("#")]
    frozen = {line for line in lines if line and not line.startswith("#")}
    current = {fact for path in paths for fact in read_facts(path)}
    comparison = compare(frozen, current)
    if violations := describe_violations(comparison):
        sys.exit("\n".join([*header, "", *violations]))
    if "FREEZE" in os.environ:
        GOLDEN_FILE.write_text("\n".join([*header, "", *sorted(current), ""]), encoding="utf-8")
    elif comparison.added:
        advice = "Make these additions private, or freeze them with `FREEZE=1 .ci/run semver`:"
        sys.exit("\n".join([advice, *sorted(comparison.added)]))
    print(f"all {len(current)} frozen facts hold")


if __name__ == "__main__":
    check_fixture()
    check_crates([Path(argument) for argument in sys.argv[1:]])
