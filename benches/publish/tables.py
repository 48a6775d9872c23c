"""Renders the generated blocks of the pages as Markdown."""

from collections.abc import Mapping, Sequence

import features
from figures import PEER_NAMES, Figure, rate
from results import Results

WRITES_32 = rate("Durable writes, 32 clients", "writes", "writes", "writes/s")
WRITES_256 = rate("Durable writes, 256 clients", "writes", "writes-256", "writes/s")
WRITES = [
    WRITES_32,
    Figure("Their p99", "ms", "writes", "p99 latency, ms"),
    Figure("The longest of them", "ms", "writes", "longest write, ms"),
    rate("The same with a frozen replica", "writes", "frozen", "writes/s"),
    Figure("Their p99", "ms", "frozen", "p99 latency, ms"),
    Figure("The longest of them", "ms", "frozen", "longest write, ms"),
    rate("The same with a replica on a slow disk", "writes", "slow-disk", "writes/s"),
    Figure("Their p99", "ms", "slow-disk", "p99 latency, ms"),
    Figure("The longest of them", "ms", "slow-disk", "longest write, ms"),
    WRITES_256,
    Figure("Their p99", "ms", "writes-256", "p99 latency, ms"),
    Figure("The longest of them", "ms", "writes-256", "longest write, ms"),
    Figure("CPU time of all nodes for each", "µs", "writes-256", "CPU time of all nodes, µs/write"),
]

PARAMETERS = {"default": "The default", "r=1": "`r=1`, which skips the read", "w=1": "`w=1`, which waits for one node"}
PARAMETER_COSTS = [
    rate("On one machine", "writes", "near-writes", "writes/s"),
    Figure("CPU time of all nodes for each", "µs", "near-writes", "CPU time of all nodes, µs/write"),
    Figure("Median latency with a round trip of 80 ms", "ms", "distant-writes", "median latency, ms"),
    Figure("Its p99", "ms", "distant-writes", "p99 latency, ms"),
]

COMPARE_AND_SET = rate("Compare-and-set, 32 keys", "writes", "conditions", "distinct-32: successes/s")
FAILOVER = Figure("Its longest wait after kill -9", "ms", "conditions", "kill: longest pause of one client, ms")
CONDITIONS = [
    COMPARE_AND_SET,
    Figure("Its p99", "ms", "conditions", "distinct-32: p99 latency, ms"),
    Figure("Its median with a round trip of 80 ms", "ms", "distant-conditions", "distinct-32: median latency, ms"),
    FAILOVER,
    Figure("The longest time without any success", "ms", "conditions", "kill: longest pause of all clients, ms"),
    Figure(
        "32 clients increment one key",
        "increments/s",
        "conditions",
        "one-key-linearizable: successes/s",
        is_higher_better=True,
    ),
    Figure("Lost increments", "", "conditions", "one-key-linearizable: lost updates", has_ratio=False),
]

REFILL = rate("Refill of 1,000,000 keys", "keys", "recovery", "RecoveryRate(Refill, 500)")
START = Figure("Time of a clean start", "s", "recovery", "CleanStart", scale=1e-3)
RECOVERY = [
    REFILL,
    Figure("The clients' p99", "ms", "recovery", "ClientP99(Refill, 500)"),
    rate("Catch-up of 100,000 changes", "keys", "recovery", "RecoveryRate(Changed, 500)"),
    Figure("The clients' p99", "ms", "recovery", "ClientP99(Changed, 500)"),
    rate("100,000 new keys after kill -9", "keys", "recovery", "RecoveryRate(Killed, 500)"),
    Figure("The clients' p99", "ms", "recovery", "ClientP99(Killed, 500)"),
    START,
]

IDLE_CPU = Figure("Idle CPU time, 100,000 keys", "ms/s for all nodes", "idle", "IdleCpu")
DISK = Figure("Disk space, 1,000,000 keys", "bytes for each key", "recovery", "DiskPerRow")
COSTS = [
    # The benchmark polls NATS more slowly than the others, so a ratio would flatter Mangrove.
    Figure("Median time until all nodes have a write", "ms", "recovery", "VisibilityMedian", has_ratio=False),
    Figure("Its p99", "ms", "recovery", "VisibilityP99", has_ratio=False),
    IDLE_CPU,
    Figure("The same with 1,000,000 keys, during Mangrove's daily scrub", "", "recovery", "IdleCpu"),
    Figure("Idle traffic, 100,000 keys", "B/s for all nodes", "idle", "IdleBytes"),
    Figure("Memory, 100,000 keys", "MiB for each node", "idle", "Memory"),
    Figure("Memory, 1,000,000 keys", "MiB for each node", "recovery", "Memory"),
    DISK,
]

# The methods for the catch-ups and the memory put etcd at a disadvantage, which a bar cannot explain.
HEADLINES = [WRITES_32, WRITES_256, COMPARE_AND_SET, FAILOVER, REFILL, START, IDLE_CPU, DISK]

REDIS = [
    rate("GET", "requests", "redis", "durable GET"),
    rate("SET", "requests", "redis", "durable SET"),
    rate("SET without waiting for the disk", "requests", "redis", "deferred SET"),
    rate("GET in pipelines of 16", "requests", "redis", "durable GET -P 16"),
    Figure("CPU time for each", "µs", "redis", "durable GET -P 16, CPU of server"),
    rate("SET in pipelines of 16", "requests", "redis", "durable SET -P 16"),
    Figure("CPU time for each", "µs", "redis", "durable SET -P 16, CPU of server"),
    rate("GET over HTTP", "requests", "redis", "durable HTTP GET"),
    rate("PUT over HTTP", "requests", "redis", "durable HTTP PUT"),
]

REPAIR_CASES = {"0": "0", "1": "1", "100": "100", "10000": "10,000", "empty": "All, to an empty node"}
REPAIR = [
    Figure("Round trips to find them", "", "repair", "round_trips"),
    Figure("Bytes to find them", "", "repair", "bytes_find"),
    Figure("Bytes to name them", "", "repair", "bytes_names"),
    Figure("All bytes, to the ideal", "", "repair", "overhead"),
    Figure("Time", "ms", "repair", "ms at 0 ms"),
    Figure("Time with a round trip of 80 ms", "ms", "repair", "ms at 80 ms"),
]

REPAIR_LOAD_CASES = {
    "fixed rate, no repair": "No repair",
    "fixed rate, repair, governor on": "Repair that gives way (the default)",
    "fixed rate, repair, governor off": "Repair with `--repair-governor off`",
}
REPAIR_LOAD = [
    rate("Clients", "requests", "repair-load", "requests"),
    Figure("The p99 of their PUTs", "ms", "repair-load", "put_p99_us", scale=1e-3),
    rate("Repair", "keys", "repair-load", "entries"),
]

METHODS = {
    "Mangrove": "**Mangrove**",
    "Mangrove, tree only": "Mangrove, tree only",
    "riblt": "riblt",
    "negentropy": "negentropy",
    "1024 x 1024 segments": "1024 by 1024 segments, as in Riak",
    "full tree, 2^15 leaves": "A full tree with 2^15 leaves, as in Cassandra",
    "merkle-search-tree": "merkle-search-tree",
}
RECONCILIATION = [
    Figure("Bytes for 1 difference", "", "reconciliation", "bytes for 1"),
    Figure("For 100", "", "reconciliation", "bytes for 100"),
    Figure("For 10,000", "", "reconciliation", "bytes for 10000"),
    Figure("Round trips for 10,000", "", "reconciliation", "round trips for 10000"),
]

FOLLOWERS = [
    Figure("Time until all are filled", "s", "followers", "all followers identical"),
    Figure("Median time until all have a write", "ms", "followers", "write on all followers, p50"),
    Figure("Its p99", "ms", "followers", "write on all followers, p99"),
    Figure("Resident memory of the median idle follower", "MiB", "followers", "idle follower memory, median"),
    Figure("The same without the shared program", "MiB", "followers", "idle follower private memory, median"),
    Figure("Its CPU time", "ms/s", "followers", "idle follower CPU, median"),
]

# Each row has a label, the metric of the tree, and that of the broadcaster.
SIMULATED_FOLLOWERS = [
    ("Median time until an online follower has a write, s", "latency_seconds.p50", "broadcaster_latency_seconds.p50"),
    ("Its p99, s", "latency_seconds.p99", "broadcaster_latency_seconds.p99"),
    ("Its p99.9, s", "latency_seconds.p999", "broadcaster_latency_seconds.p999"),
    ("Copies of a write that the busiest node sends", "busiest_node_copies", "broadcaster_copies"),
    ("Time until all are filled after a common start, s", "fill_seconds", None),
    ("Time until all are fed again after a member fails, s", "member_failure_seconds", None),
    ("The same after a top relay fails, s", "relay_failure_seconds", None),
    ("Idle traffic of the busiest member, without packet headers, B/s", "roster.idle_bytes_per_second", None),
    ("Time until every member names exactly the 100 dead followers, s", "roster.naming_seconds", None),
]

MEMBERS = [
    ("Sockets of a member", "sockets, small cluster", "sockets, large cluster"),
    ("Idle traffic of a member, with headers, B/s", "idle traffic, small cluster", "idle traffic, large cluster"),
    ("Idle CPU time of a member, ms/s", "idle CPU, small cluster", "idle CPU, large cluster"),
    (
        "Median time until all have a write, ms",
        "write on all members, small cluster",
        "write on all members, large cluster",
    ),
    ("Running members that were declared down", None, "running members declared down"),
]


def table(results: Results, benchmarks: Sequence[str], rows: list[list[str]]) -> str:
    """Returns the rows, of which the first is the header, and below them the benchmarks' commands."""
    lines = ["| " + " | ".join(row) + " |" for row in rows]
    lines.insert(1, "|---" * len(rows[0]) + "|")
    commands = [f"`{results.benchmarks[name].command}`" for name in dict.fromkeys(benchmarks)]
    return "\n".join(lines) + "\n\n" + "<br>\n".join(commands)


def comparison(results: Results, figures: list[Figure], systems: Mapping[str, str]) -> str:
    """Returns a table with a row for each figure, and a column for each system."""
    rows = [["", *systems.values(), "sled's advantage"]]
    for figure in figures:
        ratio = figure.ratio(results)
        cells = [figure.cell(results, system) for system in systems]
        rows.append([figure.label, *cells, str(ratio) if ratio else ""])
    return table(results, [figure.benchmark for figure in figures], rows)


def cases(results: Results, heading: str, titles: Mapping[str, str], figures: list[Figure]) -> str:
    """Returns a table with a row for each case, and a column for each figure."""
    rows = [[heading, *(figure.label for figure in figures)]]
    for case, title in titles.items():
        rows.append([title, *(figure.cell(results, case) for figure in figures)])
    return table(results, [figure.benchmark for figure in figures], rows)


def pairs(
    results: Results, benchmark: str, header: list[str], metrics: Sequence[tuple[str, str | None, str | None]]
) -> str:
    """Returns a table whose two columns have different metrics of one benchmark."""
    rows = [header]
    for label, *columns in metrics:
        cells = [Figure(label, "", benchmark, metric).cell(results) if metric else "" for metric in columns]
        rows.append([label, *cells])
    return table(results, [benchmark], rows)


def peer_title(results: Results, peer: str) -> str:
    return f"{PEER_NAMES[peer]} {results.setup.versions[peer]}"


def describe_run(results: Results) -> str:
    setup = results.setup
    minutes = round(sum(measurement.seconds for measurement in results.benchmarks.values()) / 60)
    return (
        f"All figures are from one run of `.ci/run benchmarks` on {results.date}, which took {minutes} minutes. "
        f"It measured version {setup.versions['mangrove']} (commit {setup.commit}), built with Rust "
        f"{setup.versions['rust']}, on {setup.machine}."
    )


def describe_failures(results: Results) -> str:
    counts = []
    for system, name in {"sled": "sled", "fjall": "fjall", "etcd": "etcd", "nats": "NATS"}.items():
        metrics = results.benchmarks["recovery"].samples[system]
        count = sum(sum(values) for metric, values in metrics.items() if metric.startswith("ClientFailures"))
        counts.append(f"{name} {count:,.0f}")
    return f"Failed requests in all recoveries: {', '.join(counts)}."


def blocks(results: Results) -> dict[str, str]:
    """Returns the text of each block, by its name."""
    engines = {"sled": "sled", "fjall": "fjall"}
    etcd = peer_title(results, "etcd")
    nats = peer_title(results, "nats")
    systems = engines | {"etcd": etcd, "nats": f"{nats} without fsync"}
    durable_peers = {"etcd": etcd, "nats": f"{nats} with fsync"}
    followers = [["200 real followers", ""], *([figure.label, figure.cell(results)] for figure in FOLLOWERS)]
    simulated_header = ["10,000 simulated followers", "Tree", "Central broadcaster"]
    return {
        "run": describe_run(results),
        "writes": comparison(results, WRITES, engines | durable_peers),
        "parameters": cases(results, "", PARAMETERS, PARAMETER_COSTS),
        "conditions": comparison(results, CONDITIONS, {"sled": "sled"} | durable_peers),
        "features": table(results, ["features"], features.rows(results)),
        "recovery": comparison(results, RECOVERY, systems) + "\n\n" + describe_failures(results),
        "costs": comparison(results, COSTS, systems),
        "repair": cases(results, "Differing keys", REPAIR_CASES, REPAIR),
        "repair-load": cases(results, "", REPAIR_LOAD_CASES, REPAIR_LOAD),
        "redis": comparison(results, REDIS, engines | {"redis": peer_title(results, "redis")}),
        "reconciliation": cases(results, "Method", METHODS, RECONCILIATION),
        "followers": table(results, ["followers"], followers),
        "simulated-followers": pairs(results, "simulated-followers", simulated_header, SIMULATED_FOLLOWERS),
        "members": pairs(results, "members", ["", "16 members", "128 members"], MEMBERS),
    }
