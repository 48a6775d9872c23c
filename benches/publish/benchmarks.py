"""The list of the published benchmarks. Together they must take less than two hours on two cores."""

from collections.abc import Callable, Iterator
from dataclasses import dataclass, field

import outputs

# How a reader runs each program.
PUBLISHED_PROGRAMS = {
    "cluster": "cargo bench -p mangrove-benches --bench cluster --",
    "peers": "cargo bench -p mangrove-benches --bench peers --",
    "features": "cargo bench -p mangrove-benches --bench features --",
    "mangrove": "target/release/mangrove",
}


@dataclass(frozen=True)
class Benchmark:
    """A command, in which a name in braces stands for one of the programs.

    Each round runs it once for each subject, so that the machine's noise affects them alike.
    """

    name: str
    command: str
    parse: Callable[[str], Iterator[outputs.Sample]]
    # The additional arguments of each subject. `{round}` stands for the number of the round.
    subjects: dict[str, str] = field(default_factory=lambda: {"": ""})
    rounds: int = 3

    @property
    def published_command(self) -> str:
        return self.command.format(**PUBLISHED_PROGRAMS)


SLED = {"sled": "--samples --binary {mangrove} --only sled"}
FJALL = {"fjall": "--samples --binary {mangrove} --only fjall"}
ETCD = {"etcd": "--samples --only etcd"}
NATS = {"nats": "--samples --only default"}
NATS_FSYNC = {"nats": "--samples --only fsync"}
PARAMETERS = {"default": SLED["sled"]} | {name: f"{SLED['sled']} --parameter {name}" for name in ("r=1", "w=1")}

BENCHMARKS = [
    Benchmark(
        "features",
        "{features} --systems sled,etcd,nats,redis,rsync,git,tar",
        outputs.features,
        {"": "--binary {mangrove} --samples /dev/stdout"},
        rounds=1,
    ),
    Benchmark("writes", "{cluster} --writes", outputs.cluster, SLED | FJALL | ETCD | NATS_FSYNC),
    Benchmark("writes-256", "{cluster} --writes --clients 256", outputs.cluster, SLED | FJALL | ETCD | NATS_FSYNC),
    Benchmark("frozen", "{cluster} --writes --fault frozen", outputs.cluster, SLED),
    Benchmark("slow-disk", "{cluster} --writes --fault slow-disk", outputs.cluster, SLED),
    Benchmark("near-writes", "{cluster} --writes --seconds 5", outputs.cluster, PARAMETERS),
    Benchmark("distant-writes", "{cluster} --writes --seconds 5 --rtt 80", outputs.cluster, PARAMETERS),
    Benchmark(
        "conditions",
        "{cluster} --conditions --parts distinct-32,one-key-linearizable,kill --seconds 8",
        outputs.cluster,
        SLED | ETCD | NATS_FSYNC,
    ),
    Benchmark(
        "distant-conditions", "{cluster} --conditions --parts distinct-32 --seconds 5 --rtt 80", outputs.cluster, SLED
    ),
    # Loading takes most of the time, so the program repeats each step on the same rows.
    Benchmark(
        "recovery",
        "{cluster} --rows 1000000 --batch 100 --clients 256 --repeat 3 --idle 8"
        " --steps refill,start,killed,changed,latency,idle",
        outputs.cluster,
        SLED | FJALL | ETCD | NATS,
        rounds=1,
    ),
    # The restarts above begin a pass of the scrub, so those nodes are not idle.
    Benchmark(
        "idle",
        "{cluster} --rows 100000 --repeat 3 --idle 8 --steps idle",
        outputs.cluster,
        SLED | FJALL | ETCD | NATS,
        rounds=1,
    ),
    Benchmark(
        "repair", "{mangrove} bench repair --differ 0,1,100,10000 --rtt 0,80ms --repeat 1 --json", outputs.repair
    ),
    Benchmark(
        "repair-load", "{mangrove} bench load --with-repair --keys 200000 --seconds 3 --json", outputs.load_with_repair
    ),
    Benchmark("redis", "env SAMPLES=yes benches/redis.sh {mangrove} 3 50000", outputs.redis, rounds=1),
    # The inputs are fixed, so every run counts the same bytes.
    Benchmark("reconciliation", "{peers} --differ 1,100,10000 --no-upkeep --json", outputs.reconciliation, rounds=1),
    Benchmark("followers", "{mangrove} bench fleet --part fill,idle --json", outputs.fleet),
    Benchmark(
        "simulated-followers",
        "{mangrove} simulate --followers 10000, --json",
        outputs.simulated_fleet,
        {"": "--fleet-seed {round}"},
    ),
    Benchmark(
        "members",
        "{mangrove} bench fleet --part members --large-cluster 128 --rounds 1 --writes 20 --restart-seconds 20 --json",
        outputs.fleet,
        rounds=1,
    ),
]
