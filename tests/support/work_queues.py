"""The order in which worker processes run the tests.

Tests on real processes spend most of their time waiting, so they start first, and two workers use the spare CPU time
for tests in the simulator. The run ends with many short simulator tests, which keep all cores busy to the end. Workers
that would then only compete for the cores and their caches exit early.
"""

from __future__ import annotations

import os
from collections import deque
from collections.abc import Sequence

import pytest

CPU_BOUND_WORKERS = 2
CPU_BOUND = (
    *(f"tests/{name}/" for name in ("budgets", "core", "fake_etcd", "fuzz", "lab", "observe", "runtime", "scenario")),
    *(f"tests/{name}/" for name in ("scenarios", "sim", "streams", "system", "testing", "wire")),
    "examples/",
    "tests/test_house.py",
)
INDEPENDENT_TESTS = ("tests/scenarios/test_sweep.py", "tests/scenarios/test_planted.py")
"""The files whose tests share no fixtures, and are scheduled individually."""

SLOWEST = (
    "containers",
    "tests/hosts/test_outsiders.py",
    "tests/conformance/test_scenarios_real.py",
    "tests/hosts/test_faults.py",
    "tests/languages/test_clients.py",
    "tests/client/test_faults.py",
    "tests/conformance/test_child_processes_real.py",
    "tests/languages/test_servers.py",
    "tests/conformance/test_etcd_machine.py",
    "tests/process/test_secure.py",
    "tests/conformance/test_butterfly.py",
    "tests/test_portability.py",
    "tests/test_examples.py",
    "tests/test_tutorial.py",
    "tests/test_getting_started.py",
    *(f"tests/{name}/" for name in ("django", "process", "connectors", "net", "browser", "conformance", "hosts")),
    *(f"tests/{name}/" for name in ("languages", "real", "released", "bench", "gateway", "cli", "client")),
    "tests/system/test_generated_clusters.py",
    "tests/sim/test_scheduling.py",
    "tests/lab/",
    "tests/testing/",
    "examples/",
)
"""The groups and folders that start first, so that none is left running alone at the end."""


class WorkQueues:
    """Groups of tests, as indexes into `items`. A group runs in one process, so that its fixtures start only once."""

    def __init__(self, items: Sequence[pytest.Item]) -> None:
        groups: dict[str, list[int]] = {}
        for index, item in enumerate(items):
            groups.setdefault(_group_of(item.nodeid), []).append(index)
        names = sorted(groups, key=_rank)
        self._cpu_bound = deque(groups[name] for name in names if name.startswith(CPU_BOUND))
        self._others = deque(groups[name] for name in names if not name.startswith(CPU_BOUND))

    def has_work_for(self, worker: int) -> bool:
        return bool(self._queue_of(worker))

    def pop(self, worker: int) -> list[int]:
        """Remove and return the next group for the worker with this number, or an empty list if it should exit."""
        queue = self._queue_of(worker)
        return queue.popleft() if queue else []

    def put_back(self, group: list[int]) -> None:
        if group:
            self._others.appendleft(group)

    def _queue_of(self, worker: int) -> deque[list[int]]:
        if worker < CPU_BOUND_WORKERS:
            return self._cpu_bound or self._others
        return self._others if self._others or worker > (os.cpu_count() or 1) else self._cpu_bound


def _group_of(nodeid: str) -> str:
    file = nodeid.partition("::")[0]
    if file.endswith("_in_containers.py"):
        return "containers"
    if file.startswith("tests/browser/"):
        return "tests/browser/"  # its files share a browser
    return nodeid if file in INDEPENDENT_TESTS else file


def _rank(group: str) -> int:
    if group.startswith(INDEPENDENT_TESTS):
        return len(SLOWEST) + 1
    return next((rank for rank, prefix in enumerate(SLOWEST) if group.startswith(prefix)), len(SLOWEST))
