"""Parsers for the output of the benchmark programs."""

import json
from collections.abc import Iterator
from typing import Any

from features import SEPARATOR

# A subject, a metric and a value. The subject is empty if the program measures only one.
Sample = tuple[str, str, float]


def json_lines(output: str) -> list[dict[str, Any]]:
    return [json.loads(line) for line in output.splitlines()]


def numbers(document: dict[str, Any], path: str = "") -> Iterator[tuple[str, float]]:
    """Yields each number in a nested object, with its dotted path."""
    for name, value in document.items():
        if isinstance(value, dict):
            yield from numbers(value, f"{path}{name}.")
        elif isinstance(value, int | float):
            yield path + name, value


def cluster(output: str) -> Iterator[Sample]:
    for line in json_lines(output):
        yield "", line["metric"], line["value"]


def features(output: str) -> Iterator[Sample]:
    """The samples follow the program's table."""
    for line in output.splitlines():
        if line.startswith("{"):
            row = json.loads(line)
            metric = SEPARATOR.join(str(row[part]) for part in ("case", "step", "size", "unit"))
            yield row["system"], metric, row["value"]


def repair(output: str) -> Iterator[Sample]:
    for case in json_lines(output):
        subject = "empty" if case["shape"] == "empty" else str(case["differ"])
        yield subject, f"ms at {case['rtt_ms']} ms", case["wall_ms"]
        if case["rtt_ms"] == 0:
            for metric in ("round_trips", "bytes_find", "bytes_names", "bytes_total"):
                yield subject, metric, case[metric]
            if case["bytes_ideal"] > 0:
                yield subject, "overhead", case["bytes_total"] / case["bytes_ideal"]


def load_with_repair(output: str) -> Iterator[Sample]:
    for phase in json_lines(output):
        yield phase["phase"], "requests", phase["per_second"]
        yield phase["phase"], "put_p99_us", phase["operations"]["put"]["p99_us"]
        if "repair" in phase:
            yield phase["phase"], "entries", phase["repair"]["entries_per_second"]


def redis(output: str) -> Iterator[Sample]:
    for line in output.splitlines():
        match line.split("\t"):
            case [server, metric, value] if "CPU of" not in metric or metric.endswith("CPU of server"):
                system, durability = server.split(", ")
                mode = "durable" if durability in ("always", "durable") else "deferred"
                yield system.lower(), f"{mode} {metric}", float(value)


def reconciliation(output: str) -> Iterator[Sample]:
    for row in json_lines(output):
        if "skipped" not in row:
            yield row["method"], f"bytes for {row['differ']}", row["bytes"]
            yield row["method"], f"round trips for {row['differ']}", row["round_trips"]


def fleet(output: str) -> Iterator[Sample]:
    for row in json_lines(output):
        yield "", row["row"], row["value"]


def simulated_fleet(output: str) -> Iterator[Sample]:
    [report] = json.loads(output)["fleets"]
    for metric, value in numbers(report):
        yield "", metric, value
