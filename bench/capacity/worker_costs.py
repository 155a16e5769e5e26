"""The memory, connections and idle queries of a worker and of a client, and the time of `palm restart`.

These are the figures of docs/performance.md. The workers load nothing, and have a journal in PostgreSQL. The client
waits for a task and runs a job. Memory and connections are read at its end, because idle connections close later. The
simulator gives only counts, for a larger cluster.
"""

from __future__ import annotations

import time
from collections import Counter
from collections.abc import Iterator
from dataclasses import replace
from pathlib import Path
from statistics import median
from typing import Any
from unittest.mock import patch
from urllib.parse import urlsplit

import psutil
import psycopg

import palm
from bench.harness.figures import Figure, without_target
from bench.harness.processes import ROUND_S, Fleet, first_line, journal_folder
from bench.harness.release import ECHO_SERVER
from bench.harness.servers import Bench
from bench.tasks.postgres_tasks import execute, start_postgres
from palm.journal.sqlite import SqliteConnection
from palm.testing import Simulation

CLIENT = """
import signal, sys, palm

client = palm.Client(sys.argv[1], journal=sys.argv[2])
assert client.enqueue("work.echo", b"x").result() == b"x"
assert list(client.map([b"x"] * 1000, "work.echo")) == [b"x"] * 1000
print("idle", flush=True)
signal.pause()
"""

QUERY_COUNTS = """
SELECT coalesce(sum(calls), 0), coalesce(sum(rows), 0) FROM pg_stat_statements
WHERE userid = CAST(%s AS regrole)
"""

Costs = dict[str, float]
"""Figures by their unit."""


def measure(*, smoke: bool, rounds: int) -> Iterator[Figure]:
    real_sizes, simulated_size, idle_s = ((1,), 3, 2.0) if smoke else ((4, 32), 200, 6.0)
    for workers in real_sizes:
        yield _figure(f"worker_costs_{workers}", real_costs(workers, idle_s))
    yield _figure(f"worker_costs_{simulated_size}_simulated", simulated_costs(simulated_size, idle_s))


def _figure(name: str, costs: Costs) -> Figure:
    unit, value = next(iter(costs.items()))
    return replace(without_target(name, unit, [value]), systems=costs)


def real_costs(workers: int, idle_s: float) -> Costs:
    with journal_folder() as folder, Fleet() as fleet:
        url = start_postgres(fleet, Path(folder), "--shared_preload_libraries=pg_stat_statements") + "/postgres"
        execute(url, "CREATE EXTENSION pg_stat_statements")
        etcd, server = fleet.registry(), Path(folder, "work.py")
        server.write_text(ECHO_SERVER)
        with palm.Client(etcd, journal=url) as creator:
            creator.tasks()  # creates the journal's tables
        options = "--workers", str(workers), "--journal", _add_user(url, "worker")
        supervisor = psutil.Process(fleet.server("work", etcd, f"{server}:Work", *options).pid)
        _wait_for_workers(url, workers)
        client = fleet.start("-c", CLIENT, etcd, _add_user(url, "client"))
        first_line(client)
        processes = {"worker": supervisor.children(), "client": [psutil.Process(client.pid)]}
        assert len(processes["worker"]) == workers
        peers = {urlsplit(url).port: "PostgreSQL", urlsplit(f"//{etcd}").port: "the registry"}
        costs: Costs = {}
        for role, group in processes.items():
            footprints = [_footprint(process, peers) for process in group]
            costs |= {f"{role} {unit}": median(each[unit] for each in footprints) for unit in footprints[0]}
        time.sleep(idle_s / 2)
        costs |= _idle_queries(url, {role: len(group) for role, group in processes.items()}, idle_s)
        return costs | {"s to restart": _restart_s(fleet, etcd, supervisor)}


def _add_user(url: str, role: str) -> str:
    """Return the URL of a new user, whose statements PostgreSQL counts separately."""
    execute(url, f"CREATE USER {role} SUPERUSER")
    return url.replace("palm@", f"{role}@")


def _wait_for_workers(url: str, workers: int) -> None:
    deadline = time.monotonic() + ROUND_S
    with psycopg.connect(url, autocommit=True) as database:
        while database.execute("SELECT id FROM palm_dispatchers").rowcount < workers:
            assert time.monotonic() < deadline, "the workers have not started"
            time.sleep(0.5)


def _idle_queries(url: str, process_counts: dict[str, int], idle_s: float) -> Costs:
    costs = {}
    with psycopg.connect(url, autocommit=True) as database:
        database.execute("SELECT pg_stat_statements_reset()")
        time.sleep(idle_s)
        for role, count in process_counts.items():
            [(statements, rows)] = database.execute(QUERY_COUNTS, [role])
            costs[f"{role} statements/s"] = int(statements) / count / idle_s
            costs[f"{role} rows/s"] = int(rows) / count / idle_s
    return costs


def _footprint(process: psutil.Process, peers: dict[int | None, str]) -> Costs:
    """`peers` has the names of the ports that are not those of PALM's own processes."""
    ports = [each.raddr.port for each in process.net_connections("tcp") if each.raddr]
    counts = Counter(peers.get(port, "PALM") for port in ports)
    memory = process.memory_full_info()
    connections = {f"connections to {peer}": counts[peer] for peer in (*peers.values(), "PALM")}
    return {"MiB resident": memory.rss / 2**20, "MiB private": memory.uss / 2**20, **connections}


def _restart_s(fleet: Fleet, etcd: str, supervisor: psutil.Process) -> float:
    old, began_at = set(supervisor.children()), time.monotonic()
    command = fleet.start("-m", "palm", "restart", "work", "--etcd", etcd)
    output, _ = command.communicate(timeout=ROUND_S)
    seconds = time.monotonic() - began_at
    assert command.returncode == 0, output
    assert len(set(supervisor.children()) - old) == len(old), "a worker was not replaced"
    return seconds


def simulated_costs(workers: int, idle_s: float) -> Costs:
    """Statements are left out, because the simulator's SQLite needs other ones than PostgreSQL."""
    row_counts, uncounted = [], SqliteConnection.execute

    def count_rows(*arguments: Any) -> Any:
        rows = uncounted(*arguments)
        row_counts.append(len(rows))
        return rows

    with Simulation(seed=7) as sim:
        sim.serve(Bench, name="work", instances=workers)
        sim.run(1)
        client = sim.client()
        assert client.enqueue("work.echo", b"x").result() == b"x"
        assert list(client.map([b"x"] * 1000, "work.echo")) == [b"x"] * 1000
        connections = sim.cluster.world.fabric.connections
        sim.run(idle_s / 2)
        with patch.object(SqliteConnection, "execute", count_rows):
            sim.run(idle_s)
        return {
            "worker rows/s": sum(row_counts) / workers / idle_s,
            "connections between all processes": connections,
        }
