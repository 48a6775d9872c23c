"""Runs the benchmarks, and describes the programs and the machine."""

import hashlib
import os
import re
import shlex
import subprocess
import sys
import tempfile
import time
from pathlib import Path

from benchmarks import Benchmark
from results import Measurement, Samples, Setup

COMMAND_TIMEOUT_SECONDS = 3600
MEASURED_SOURCES = ["Cargo.toml", "Cargo.lock", "crates", "benches/benches", "benches/src", "benches/redis.sh"]
VERSION_COMMANDS = {"etcd": "etcd", "nats": "nats-server", "redis": "redis-server", "rust": "rustc"}


class MeasurementError(Exception):
    pass


def output_of(*command: str) -> str:
    try:
        return subprocess.run(
            command, check=True, stdout=subprocess.PIPE, encoding="utf-8", timeout=COMMAND_TIMEOUT_SECONDS
        ).stdout
    except (OSError, subprocess.SubprocessError) as error:
        raise MeasurementError(f"{shlex.join(command)} failed: {error}") from error


def find(pattern: str, text: str, subject: str) -> str:
    match = re.search(pattern, text)
    if match is None:
        raise MeasurementError(f"cannot determine {subject}")
    return match[1]


def version_of(program: str) -> str:
    return find(r"(\d+\.\d+\.\d+)", output_of(program, "--version"), f"the version of {program}")


def describe_machine() -> str:
    model = re.search(r"model name\s*: (.*)", Path("/proc/cpuinfo").read_text(encoding="utf-8"))
    processor = model[1] if model else os.uname().machine
    memory_gib = os.sysconf("SC_PAGE_SIZE") * os.sysconf("SC_PHYS_PAGES") >> 30
    file_system = output_of("df", "--output=fstype", tempfile.gettempdir()).split()[-1]
    return f"{len(os.sched_getaffinity(0))} {processor} cores, {memory_gib} GiB and {file_system}"


def describe_setup(programs: dict[str, str]) -> Setup:
    versions = {name: version_of(program) for name, program in VERSION_COMMANDS.items()}
    versions["mangrove"] = version_of(programs["mangrove"])
    if output_of("git", "status", "--porcelain", "--", *MEASURED_SOURCES):
        raise MeasurementError("the results name a commit, so commit the changes to the measured code first")
    commit = output_of("git", "rev-parse", "--short", "HEAD").strip()
    digest = hashlib.sha256(b"".join(Path(program).read_bytes() for program in programs.values()))
    return Setup(commit, digest.hexdigest(), describe_machine(), versions)


def measure(benchmark: Benchmark, programs: dict[str, str]) -> Measurement:
    started_at = time.monotonic()
    samples: Samples = {}
    for round_number in range(1, benchmark.rounds + 1):
        for subject, arguments in benchmark.subjects.items():
            print(f"--- {benchmark.name} {subject}, round {round_number} of {benchmark.rounds}", file=sys.stderr)
            words = f"{benchmark.command} {arguments}".split()
            output = output_of(*(word.format(round=round_number, **programs) for word in words))
            measured = list(benchmark.parse(output))
            if not measured:
                raise MeasurementError(f"the benchmark {benchmark.name} {subject} has measured nothing")
            for case, metric, value in measured:
                samples.setdefault(subject or case, {}).setdefault(metric, []).append(round(value, 3))
    return Measurement(benchmark.published_command, round(time.monotonic() - started_at), samples)
