"""The simulator's memory per node, and its speed with many idle nodes.

A node is a complete server instance, with its host, transport, executor, election, store and renewed lease. Memory per
node comes from the difference between a large and a small run, which excludes the interpreter and imports.
"""

from __future__ import annotations

import os
from time import perf_counter
from typing import Any

from bench.figures import Figure
from bench.processes import ask, peak_rss_kib
from bench.servers import Bench

MAX_MIB = 1024
IDLE_S = 10.0


def measure(*, smoke: bool, rounds: int) -> Figure:
    few, many = (10, 50) if smoke else (100, 10_000)
    of_few, of_many = (ask("bench.sim_memory:idle", nodes=nodes) for nodes in (few, many))
    kib = (of_many["kib"] - of_few["kib"]) / (many - few)
    return Figure(
        bench="sim_memory",
        unit=f"KiB for each of {many:,} nodes",
        palm=kib,
        raw=None,
        ratio=None,
        target=f"10,000 nodes in under {MAX_MIB} MiB",
        met=of_many["kib"] < MAX_MIB << 10,
        more={
            "nodes": many,
            "nodes_beside": few,
            "mib": round(of_many["kib"] / 1024, 1),
            "idle_simulated_s_per_s": float(f"{of_many['speed']:.4g}"),
            "start_s": float(f"{of_many['start_s']:.4g}"),
        },
    )


def idle(nodes: int) -> dict[str, Any]:
    """Run `nodes` idle instances. Returns the peak memory (KiB), the startup time (s), and the simulated seconds per
    second of wall time.
    """
    from palm.testing import simulate

    begin = perf_counter()
    with simulate(Bench, name="node", instances=nodes, seed=7) as sim:
        sim.run(3.0)
        started = perf_counter()
        sim.run(IDLE_S)
        ended = perf_counter()
        peak = peak_rss_kib(os.getpid())
        registered = len(sim.client().instances())
    assert registered == nodes, f"{registered} of {nodes} nodes are registered"
    return {"kib": peak, "start_s": started - begin, "speed": IDLE_S / (ended - started)}
