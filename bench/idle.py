"""The CPU time of a cluster at rest: 30 clients that have each called a server with 30 instances, and the registry.

The baseline is the previous release. Every client is a process of its own.
"""

from __future__ import annotations

import subprocess
import sys
import time
from pathlib import Path

from bench.figures import Figure, alternate, compared
from bench.processes import REPOSITORY, Fleet, cpu_s, free_port
from bench.release import ECHO_SERVER, released_tree

CLIENT = """
import signal, sys, time, palm

client = palm.Client(sys.argv[1])
while len(client.instances()) < int(sys.argv[2]):
    time.sleep(1)
client.call("work.echo", b"", timeout=120)
print("called", flush=True)
signal.pause()
"""


def measure(*, smoke: bool, rounds: int) -> Figure:
    size, settle_s, watch_s = (2, 0.0, 2.0) if smoke else (30, 20.0, 20.0)
    with released_tree() as release:
        server = release / "work.py"
        server.write_text(ECHO_SERVER)
        current, released = alternate(
            min(rounds, 2),  # a round starts 122 processes
            lambda: cores_at_rest(REPOSITORY, server, size, settle_s, watch_s),
            lambda: cores_at_rest(release, server, size, settle_s, watch_s),
        )
    unit = f"cores used by {size} clients and {size} instances at rest"
    target = "at most 1.1 of the previous release"
    return compared("idle", unit, current, released, target, lambda _, ratio: ratio <= 1.1)


def cores_at_rest(source: Path, server: Path, size: int, settle_s: float, watch_s: float) -> float:
    """Return the CPU seconds per second of a resting cluster that runs the package in the folder `source`."""
    with Fleet() as fleet:

        def start(*arguments: str) -> subprocess.Popen[str]:
            return fleet.program(sys.executable, "-P", *arguments, PYTHONPATH=str(source))

        port = str(free_port())
        etcd, processes = f"127.0.0.1:{port}", [start("-m", "palm", "registry", "--port", port)]
        _wait_for_line(processes[0])
        processes += [start("-m", "palm", "run", f"{server}:Work", "--etcd", etcd) for _ in range(size)]
        for _ in range(size):
            processes.append(start("-c", CLIENT, etcd, str(size)))
            _wait_for_line(processes[-1])
        time.sleep(settle_s)
        pids = [process.pid for process in processes]
        begin, before = time.monotonic(), cpu_s(pids)
        time.sleep(watch_s)
        assert all(process.poll() is None for process in processes), "a process has exited"
        return (cpu_s(pids) - before) / (time.monotonic() - begin)


def _wait_for_line(process: subprocess.Popen[str]) -> None:
    if process.stdout is None or not process.stdout.readline():
        raise RuntimeError(f"{process.args!r} ended before it was ready; run it by hand to see why")
