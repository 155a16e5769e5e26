"""A soak test that runs jobs with a fault every few seconds: `python -m tests.hosts.soak [MINUTES]`, as root.

Every ledger must add up, every result must arrive once, and no process may grow. Processes on `s1`, `s2` and the caller
are never restarted, so that leaks show. Only those on `s3` and the etcd members are killed.
"""

from __future__ import annotations

import json
import os
import random
import signal
import sys
import tempfile
import time
from collections import defaultdict
from pathlib import Path
from statistics import median

from tests.hosts.cluster import JOB_S, REGISTRY, Cluster, Outcome, cluster
from tests.hosts.network import missing

MINUTES = 30.0
COUNT = 5_000
NEVER_RESTARTED = ("s1", "s2")
PAUSE_S = (1.0, 4.0)
# The allowed growth between the second and last quarters of the run. Caches, pools and tables fill during the first.
MAX_MEMORY_GROWTH = 1.1
# The allowed growth of the maximum per quarter. A peer uses four descriptors, and none while it is down, so the median
# depends on the faults chosen. During a sample, two peers may have both old and new links.
MAX_DESCRIPTOR_GROWTH = 8

Samples = dict[str, list[tuple[float, int]]]  # MiB and descriptor count of each process, over time


def inject_fault(deployment: Cluster, rng: random.Random) -> str:
    """Inject one random fault, undo it, and return its name."""
    name = rng.choice(NEVER_RESTARTED)
    host = deployment.hosts[name]
    kind = rng.choice(("kill", "kill etcd", "freeze", "cut", "cut one way", "reset"))
    match kind:
        case "kill":
            deployment.running["s3", rng.choice(("first", "second"))].kill()
            time.sleep(1.0)
            deployment.start_servers("s3")
        case "kill etcd":
            name = rng.choice(REGISTRY)
            deployment.running[name, "etcd"].kill()
            time.sleep(1.0)
            deployment.start_member(name)
        case "freeze":
            frozen = deployment.running[name, rng.choice(("first", "second"))]
            frozen.send_signal(signal.SIGSTOP)
            time.sleep(3.0)
            frozen.send_signal(signal.SIGCONT)
        case "reset":
            host.reset()
            time.sleep(0.3)
            host.heal()
        case _:
            host.drop_packets(*(("in", "out") if kind == "cut" else (rng.choice(("in", "out")),)))
            time.sleep(rng.choice((1.0, 7.0)))
            host.heal()
    return kind


def sample(pids: dict[str, int], samples: Samples) -> None:
    for name, pid in pids.items():
        pages = int(Path(f"/proc/{pid}/statm").read_text().split()[1])
        size_mib = pages * os.sysconf("SC_PAGE_SIZE") / 2**20
        samples[name].append((size_mib, len(os.listdir(f"/proc/{pid}/fd"))))


def outcomes(output_file: Path) -> list[Outcome]:
    return [Outcome(**json.loads(line)) for line in output_file.read_text().splitlines() if line.startswith("{")]


def flat(samples: Samples) -> bool:
    """Print each process's usage in the second and last quarters, and return False if any grew."""
    grew = False
    print("| process | memory | descriptors |\n|---|---|---|")
    for name, taken in samples.items():
        quarter = len(taken) // 4
        early, late = taken[quarter : 2 * quarter], taken[-quarter:]
        (memory, descriptors), (memory_late, descriptors_late) = (
            (median(one[0] for one in part), median(one[1] for one in part)) for part in (early, late)
        )
        print(f"| {name} | {memory:.0f} to {memory_late:.0f} MiB | {descriptors:.0f} to {descriptors_late:.0f} |")
        peak, peak_late = (max(one[1] for one in part) for part in (early, late))
        grew |= memory_late > memory * MAX_MEMORY_GROWTH or peak_late > peak + MAX_DESCRIPTOR_GROWTH
    return not grew


def soak(deployment: Cluster, minutes: float, rng: random.Random) -> bool:
    output_file = deployment.folder / "output"
    command = (sys.executable, "-m", "tests.hosts.job", deployment.endpoints, str(COUNT), str(10**9))
    with open(output_file, "wb") as out, open(deployment.folder / "caller.log", "ab") as log:
        caller = deployment.hosts["caller"].start(*command, log=log, out=out.fileno())
    pids = {
        f"{stage} at {name}": one.pid for (name, stage), one in deployment.running.items() if name in NEVER_RESTARTED
    }
    pids["caller"] = caller.pid
    samples: Samples = defaultdict(list)
    faults: dict[str, int] = defaultdict(int)
    started_at = time.monotonic()
    while time.monotonic() < started_at + minutes * 60:
        time.sleep(rng.uniform(*PAUSE_S))
        faults[inject_fault(deployment, rng)] += 1
        sample(pids, samples)
    took_s = time.monotonic() - started_at
    under_way = len(outcomes(output_file))
    while len(outcomes(output_file)) == under_way and time.monotonic() < started_at + took_s + JOB_S:
        time.sleep(0.5)
    done = outcomes(output_file)
    wrong = [one for one in done if not one.exact]
    injected = ", ".join(f"{count} x {kind}" for kind, count in sorted(faults.items()))
    print(f"{took_s / 60:.1f} minutes, {sum(faults.values())} faults ({injected})")
    print(f"{len(done)} jobs of {COUNT:,} messages, {len(wrong)} of them not exact", *wrong, sep="\n")
    print(f"longest silence: {max((one.silence_s for one in done), default=0.0)} s")
    if len(done) == under_way:
        print(
            f"the last job did not end within {JOB_S:.0f} s: {(deployment.folder / 'caller.log').read_text()[-2000:]}"
        )
    return flat(samples) and not wrong and len(done) > under_way


def main() -> int:
    if reason := missing():
        sys.exit(reason)
    minutes = float(sys.argv[1]) if len(sys.argv) > 1 else MINUTES
    seed = random.randrange(10**6)
    print(f"soak of {minutes:g} minutes, seed {seed}", flush=True)
    with tempfile.TemporaryDirectory(prefix="palm-hosts-") as folder, cluster(Path(folder)) as deployment:
        return 0 if soak(deployment, minutes, random.Random(seed)) else 1


if __name__ == "__main__":
    sys.exit(main())
