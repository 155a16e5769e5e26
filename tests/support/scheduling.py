"""How pytest-xdist distributes the tests: file by file, so that fixtures start once, and the slowest files first.

Tests on real processes spend much of their time waiting, so they start first. Meanwhile, one worker runs simulator
tests in the time that they leave idle. The run ends with many short tests, which keep all cores busy to the end.
"""

from __future__ import annotations

from xdist.scheduler import LoadScopeScheduling
from xdist.workermanage import WorkerController

CPU_BOUND = (
    *(f"tests/{name}/" for name in ("budgets", "core", "fake_etcd", "fuzz", "lab", "runtime", "scenario")),
    *(f"tests/{name}/" for name in ("payloads", "scenarios", "sim", "system", "testing", "wire")),
    "examples/",
    "tests/test_house.py",
    "tests/named_jobs/test_model",
    "tests/tasks/test_model",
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
    "tests/manual/test_examples.py",
    "tests/manual/test_tutorial.py",
    "tests/manual/test_getting_started.py",
    "tests/manual/test_guides.py",
    "tests/tasks/test_real",
    "tests/named_jobs/test_real.py",
    "tests/manual/test_docs.py",
    "tests/typing/",
    *(f"tests/{name}/" for name in ("django", "process", "connectors", "net", "browser", "conformance", "hosts")),
    *(f"tests/{name}/" for name in ("languages", "testbed", "released", "bench", "gateway", "cli", "client")),
    "tests/named_jobs/test_model",
    "tests/tasks/test_model",
    "tests/system/test_generated_clusters.py",
    "tests/server/test_scheduling.py",
    "tests/lab/",
    "tests/testing/",
    "examples/",
)
"""The groups and folders that start first, so that none is left running alone at the end."""


class Scheduling(LoadScopeScheduling):
    def _split_scope(self, nodeid: str) -> str:
        return _group_of(nodeid)

    def _assign_work_unit(self, node: WorkerController) -> None:
        elsewhere = (groups for other, groups in self.assigned_work.items() if other is not node)
        unfinished = (group for groups in elsewhere for group, tests in groups.items() if not all(tests.values()))
        if not any(map(_is_cpu_bound, unfinished)) and (group := next(filter(_is_cpu_bound, self.workqueue), None)):
            self.workqueue.move_to_end(group, last=False)
        super()._assign_work_unit(node)

    def remove_node(self, node: WorkerController) -> str | None:
        """Return the test that ended its worker, if any. The base class would also run that test again."""
        groups = self.assigned_work[node].values()
        crashed = next((nodeid for group in groups for nodeid, is_done in group.items() if not is_done), None)
        if crashed:
            self.assigned_work[node][_group_of(crashed)][crashed] = True
        super().remove_node(node)
        return crashed


def start_order(nodeid: str) -> tuple[bool, int]:
    group = _group_of(nodeid)
    return _is_cpu_bound(group), _rank(group)


def _is_cpu_bound(group: str) -> bool:
    return group.startswith(CPU_BOUND)


def _group_of(nodeid: str) -> str:
    file = nodeid.partition("::")[0]
    if file.endswith("_in_containers.py"):
        return "containers"  # they share the engine and an image
    if file.startswith("tests/browser/"):
        return "tests/browser/"  # its files share a browser
    return nodeid if file in INDEPENDENT_TESTS else file


def _rank(group: str) -> int:
    if group.startswith(INDEPENDENT_TESTS):
        return len(SLOWEST) + 1
    return next((rank for rank, prefix in enumerate(SLOWEST) if group.startswith(prefix)), len(SLOWEST))
