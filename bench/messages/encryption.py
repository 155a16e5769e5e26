"""Compares the CPU time of an instance that admits only members, as on a network, with that of an open one.

Run it with `python -m bench.messages.encryption`. It prints the medians of alternating rounds, for the client and the
server together.
"""

from __future__ import annotations

import os
from itertools import repeat
from statistics import median

import palm
from bench.harness.processes import Fleet, cpu_s

ROUNDS, CALLS, LARGE_MESSAGES = 9, 2_000, 200
OPTIONS = {"open": (), "members": ("--advertise", "127.0.0.1")}


def main() -> None:
    with Fleet() as fleet:
        etcd = fleet.registry()
        target = "bench.harness.servers:Bench"
        pids = {state: fleet.server(state, etcd, target, *options).pid for state, options in OPTIONS.items()}
        with palm.Client(etcd, window=8) as client:
            for name, workload in ("100-byte call", _call), ("1 MiB message", _stream):
                rounds: dict[str, list[float]] = {state: [] for state in pids}
                for _ in range(1 + ROUNDS):
                    for state, pid in pids.items():
                        began_s = cpu_s([os.getpid(), pid])
                        count = workload(client, f"{state}.echo")
                        rounds[state].append((cpu_s([os.getpid(), pid]) - began_s) / count * 1e6)
                open_us, members_us = (median(times_us[1:]) for times_us in rounds.values())  # the first warms up
                print(f"{name}: open {open_us:.0f} µs, members {members_us:.0f} µs, ratio {members_us / open_us:.2f}")


def _call(client: palm.Client, route: str) -> int:
    return sum(1 for _ in map(client.call, repeat(route), repeat(bytes(100), CALLS)))


def _stream(client: palm.Client, route: str) -> int:
    return sum(1 for _ in client.map(repeat(bytes(1024 * 1024), LARGE_MESSAGES), route))


if __name__ == "__main__":
    main()
