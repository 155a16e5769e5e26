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
KEPT = ("s1", "s2")
PAUSE_S = (1.0, 4.0)
# The allowed growth between the second and last quarters of the run. Caches, pools and tables fill during the first.
MORE_MEMORY = 1.1
# The allowed growth of the maximum per quarter. A peer uses four descriptors, and none while it is down, so the median
# depends on the faults chosen. During a sample, two peers may have both old and new links.
MORE_DESCRIPTORS = 8

Samples = dict[str, list[tuple[float, int]]]  # MiB and descriptor count of each process, over time


def strike(made: Cluster, draw: random.Random) -> str:
    """Inject one random fault, undo it, and return its name."""
    name = draw.choice(KEPT)
    host = made.hosts[name]
    kind = draw.choice(("kill", "kill etcd", "freeze", "cut", "cut one way", "reset"))
    match kind:
        case "kill":
            made.running["s3", draw.choice(("first", "second"))].kill()
            time.sleep(1.0)
            made.start_servers("s3")
        case "kill etcd":
            name = draw.choice(REGISTRY)
            made.running[name, "etcd"].kill()
            time.sleep(1.0)
            made.start_member(name)
        case "freeze":
            frozen = made.running[name, draw.choice(("first", "second"))]
            frozen.send_signal(signal.SIGSTOP)
            time.sleep(3.0)
            frozen.send_signal(signal.SIGCONT)
        case "reset":
            host.reset()
            time.sleep(0.3)
            host.heal()
        case _:
            host.lose(*(("in", "out") if kind == "cut" else (draw.choice(("in", "out")),)))
            time.sleep(draw.choice((1.0, 7.0)))
            host.heal()
    return kind


def sample(pids: dict[str, int], samples: Samples) -> None:
    for name, pid in pids.items():
        pages = int(Path(f"/proc/{pid}/statm").read_text().split()[1])
        size_mib = pages * os.sysconf("SC_PAGE_SIZE") / 2**20
        samples[name].append((size_mib, len(os.listdir(f"/proc/{pid}/fd"))))


def outcomes(said: Path) -> list[Outcome]:
    return [Outcome(**json.loads(line)) for line in said.read_text().splitlines() if line.startswith("{")]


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
        most, most_late = (max(one[1] for one in part) for part in (early, late))
        grew |= memory_late > memory * MORE_MEMORY or most_late > most + MORE_DESCRIPTORS
    return not grew


def soak(made: Cluster, minutes: float, draw: random.Random) -> bool:
    said = made.folder / "said"
    command = (sys.executable, "-m", "tests.hosts.job", made.endpoints, str(COUNT), str(10**9))
    with open(said, "wb") as out, open(made.folder / "caller.log", "ab") as log:
        caller = made.hosts["caller"].start(*command, log=log, out=out.fileno())
    pids = {f"{stage} at {name}": one.pid for (name, stage), one in made.running.items() if name in KEPT}
    pids["caller"] = caller.pid
    samples: Samples = defaultdict(list)
    faults: dict[str, int] = defaultdict(int)
    begun = time.monotonic()
    while time.monotonic() < begun + minutes * 60:
        time.sleep(draw.uniform(*PAUSE_S))
        faults[strike(made, draw)] += 1
        sample(pids, samples)
    took_s = time.monotonic() - begun
    under_way = len(outcomes(said))
    while len(outcomes(said)) == under_way and time.monotonic() < begun + took_s + JOB_S:
        time.sleep(0.5)
    done = outcomes(said)
    wrong = [one for one in done if not one.exact]
    struck = ", ".join(f"{count} x {kind}" for kind, count in sorted(faults.items()))
    print(f"{took_s / 60:.1f} minutes, {sum(faults.values())} faults ({struck})")
    print(f"{len(done)} jobs of {COUNT:,} messages, {len(wrong)} of them not exact", *wrong, sep="\n")
    print(f"longest silence: {max((one.silence_s for one in done), default=0.0)} s")
    if len(done) == under_way:
        print(f"the last job did not end within {JOB_S:.0f} s: {(made.folder / 'caller.log').read_text()[-2000:]}")
    return flat(samples) and not wrong and len(done) > under_way


def main() -> int:
    if why := missing():
        sys.exit(why)
    minutes = float(sys.argv[1]) if len(sys.argv) > 1 else MINUTES
    seed = random.randrange(10**6)
    print(f"soak of {minutes:g} minutes, seed {seed}", flush=True)
    with tempfile.TemporaryDirectory(prefix="palm-hosts-") as folder, cluster(Path(folder)) as made:
        return 0 if soak(made, minutes, random.Random(seed)) else 1


if __name__ == "__main__":
    sys.exit(main())
