"""Settings for all tests, their distribution over xdist processes (see tools/test.sh), and a report of their CPU time.

Dead letters and the default journal go to temporary folders instead of the user's state directory. Hypothesis has no
deadline, because the machine may be busy, and generates the same examples every time, so that a failure points to the
change under test.
`--hypothesis-profile default` generates new examples, and `nox -s whole` generates thousands of clusters.
`--hypothesis-profile first` stops at the first failing example without shrinking it.
"""

from __future__ import annotations

import gc
import os
import signal
import sys
from collections import Counter
from collections.abc import Generator, Iterator

import psutil
import pytest
from hypothesis import Phase, settings
from xdist.scheduler import LoadScopeScheduling

from tests.support.cluster import fork_server
from tests.support.services import (  # noqa: F401  # fixtures
    kafka_servers,
    pgbouncer_url,
    postgres_server,
    postgres_url,
    redis_url,
    replicated_postgres,
)

settings.register_profile("palm", deadline=None, derandomize=True)
settings.register_profile("first", settings.get_profile("palm"), phases=[Phase.explicit, Phase.generate])
settings.load_profile("palm")


@pytest.fixture(scope="session", autouse=True)
def temporary_state_folders(tmp_path_factory: pytest.TempPathFactory) -> Iterator[None]:
    with pytest.MonkeyPatch.context() as patch:
        patch.setitem(os.environ, "PALM_DLQ", str(tmp_path_factory.mktemp("letters")))
        patch.setitem(os.environ, "XDG_STATE_HOME", str(tmp_path_factory.mktemp("state")))
        patch.delenv("PALM_JOURNAL", raising=False)
        yield


@pytest.fixture(scope="session", autouse=True)
def restore_signal_handlers() -> None:
    """Stop ignoring SIGINT and SIGHUP. Background jobs and `nohup` ignore them, and so would all child processes."""
    signal.signal(signal.SIGINT, signal.default_int_handler)
    if signal.getsignal(signal.SIGHUP) is signal.SIG_IGN:
        signal.signal(signal.SIGHUP, lambda number, frame: None)  # unlike SIG_IGN, a handler is not inherited by exec


@pytest.hookimpl(wrapper=True)
def pytest_collection() -> Generator[None, object, object]:
    """Keep the collected tests out of garbage collection. Scanning five thousand of them takes a second each time."""
    gc.disable()
    try:
        return (yield)
    finally:
        if thread_locals := sys.modules.get("palm.sim.user_code.thread_locals"):
            thread_locals.separate_thread_locals()  # or its first search would undo the freeze
        gc.freeze()
        gc.enable()


REPORT_THRESHOLD_S = 60.0
"""A run that takes more CPU time than this reports where the time went."""


def cpu_s() -> float:
    """Return the CPU time of this process, its finished children, and its fork server's children."""
    others = psutil.Process(fork_server().pid).cpu_times()[:4] if fork_server.cache_info().currsize else ()
    return sum([*os.times()[:4], *others])


last_cpu_s = cpu_s()


@pytest.hookimpl(wrapper=True)
def pytest_runtest_makereport() -> Generator[None, pytest.TestReport, pytest.TestReport]:
    """Attach the CPU time spent since the previous report."""
    global last_cpu_s
    report = yield
    before, last_cpu_s = last_cpu_s, cpu_s()
    report.user_properties.append(("cpu_s", last_cpu_s - before))
    return report


def pytest_terminal_summary(terminalreporter: pytest.TerminalReporter) -> None:
    """List the files and tests with the most CPU time, which limits a run on two cores more than waiting does."""
    tests, files = Counter[str](), Counter[str]()
    for report in (report for reports in terminalreporter.stats.values() for report in reports):
        if isinstance(report, pytest.TestReport):
            seconds = dict(report.user_properties).get("cpu_s", 0.0)
            tests[report.nodeid] += seconds
            files[report.nodeid.partition("::")[0]] += seconds
    if tests.total() > REPORT_THRESHOLD_S:
        terminalreporter.section(f"{tests.total():.0f} s of CPU time")
        for name, seconds in [*files.most_common(40), *tests.most_common(40)]:
            terminalreporter.write_line(f"{seconds:6.1f} s  {name}")


SWEEP = ("tests/scenarios/test_sweep.py", "tests/scenarios/test_planted.py")
SLOWEST_FILES = (
    "containers",
    "tests/hosts/test_outsiders.py",
    "tests/conformance/test_scenarios_real.py",
    "tests/hosts/test_faults.py",
    "tests/languages/test_clients.py",
    "tests/client/test_faults.py",
    "tests/system/test_generated_clusters.py",
    "tests/conformance/test_child_processes_real.py",
    "tests/languages/test_servers.py",
    "tests/conformance/test_etcd_machine.py",
    "tests/process/test_secure.py",
    "tests/conformance/test_butterfly.py",
    "tests/lab/test_score.py",
    "tests/lab/test_shrink.py",
    "tests/test_portability.py",
    "tests/bench/test_bench_smoke.py",
    "tests/cli/test_demo.py",
    "tests/test_tutorial.py",
    "tests/test_house.py",
)
"""The files (and the `containers` group) that start first, so that none is left running alone at the end."""


class FileScheduling(LoadScopeScheduling):  # type: ignore[misc]  # xdist has no types
    """Keeps each file in one process, so that shared fixtures start once. All files that use Docker also stay together.

    Scenario tests share nothing, and are scheduled individually. They are CPU-bound while most other tests wait, so
    they use only one process as long as other work remains. xdist's `loadgroup` has no effect with pytest 9.2, which
    does not let it change a test's id.
    """

    def _split_scope(self, nodeid: str) -> str:
        file = nodeid.partition("::")[0]
        if file.endswith("_in_containers.py"):
            return "containers"
        return nodeid if file in SWEEP else file

    def _assign_work_unit(self, node: object) -> None:
        others = [work for worker, work in self.assigned_work.items() if worker is not node]
        sweeping = any(scope.startswith(SWEEP) and not all(work[scope].values()) for work in others for scope in work)
        waiting = [scope for scope in SLOWEST_FILES if scope in self.workqueue] + list(self.workqueue)
        wanted = next((scope for scope in waiting if scope.startswith(SWEEP) != sweeping), None)
        if wanted is not None:
            self.workqueue.move_to_end(wanted, last=False)
        super()._assign_work_unit(node)


@pytest.hookimpl(optionalhook=True)
def pytest_xdist_make_scheduler(config: pytest.Config, log: object) -> FileScheduling:
    return FileScheduling(config, log)
