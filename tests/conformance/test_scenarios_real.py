"""Scenario files give the same verdicts on real processes as in the simulator.

The simulated runs are in `tests/scenarios`.
"""

from __future__ import annotations

import re
import shutil
from collections.abc import Iterator
from concurrent.futures import Future, ThreadPoolExecutor
from pathlib import Path

import pytest

from palm.errors import HarnessError
from palm.scenario.checks.checkers import Verdict
from palm.scenario.scenario import load
from palm.testbed.run import RealResult, run_real
from tests.support.examples import ALL
from tests.support.real_runs import COMMAND, cheap_processes

pytestmark = pytest.mark.conformance

ROOT = Path(__file__).parents[2]
FOLDER = ROOT / "scenarios" / "real"
SECURE = ROOT / "scenarios" / "secure"
LONG_QUEUE = ROOT / "scenarios" / "pressure" / "long-queue.yaml"
FILES = {
    path.stem: path
    for path in [*sorted(FOLDER.glob("*.yaml")), SECURE / "under-load.yaml", SECURE / "leaders.yaml", LONG_QUEUE]
}
REVOKED = SECURE / "revoked.yaml"
PARTITION = ROOT / "scenarios" / "partition.yaml"

LONG = ("worker-crash", "worker-frozen", "leader-crash", "no-registry", "under-load", "leaders", "processes")
"""Run only by `nox -s whole`. In CI, tests/client/test_faults.py, tests/hosts and tests/process/test_secure.py cover
the same faults on real processes.
"""
LIGHTER = () if ALL else ("connections", "one-way")
"""Run with fewer messages in CI, because their faults affect any message that is in flight."""
CHANGES = {
    "connections": (
        """{id: die, at: 2500ms, do: crash, who: "count[1]", memory: lost}
  - {id: back, at: 4500ms,""",
        """{id: stuck, after: {step: again, plus: 1s}, do: freeze, who: count, for: 2s}
  - {id: die, after: {step: stuck, plus: 1500ms}, do: crash, who: count, memory: lost}
  - {id: back, after: {step: die, plus: 100ms},""",
    )
}
"""With so few messages, there may be none in flight at a fault. So all instances freeze before they crash, and do so
after they have reconnected from the resets, to hold the messages that are sent in between.
"""

MAX_CONCURRENT_RUNS = 2
"""Real runs can overlap, because they mostly wait for leases, rate limits and recovery."""


def failed_checks(result: RealResult) -> list[str]:
    return [f"{check.check}: {check.why}" for check in result.checks if check.verdict is not Verdict.HOLDS]


def run_by_itself(path: Path) -> RealResult:
    scenario = load(path)
    return run_real(scenario, str(path), scenario.runs.seeds.pinned[0], command=COMMAND)


def with_bug(name: str) -> list[str]:
    """Return the command for a process with the planted bug `name`."""
    return [*COMMAND, name]


def lighter_copy(path: Path, folder: Path, old: str = "", new: str = "") -> Path:
    """Return a copy of the scenario file that sends a quarter of the messages in the same time, with `old` replaced by
    `new`.
    """
    text = path.read_text()
    assert old in text
    shutil.copytree(path.parent, folder, ignore=shutil.ignore_patterns("__pycache__"))
    (folder / "examples").symlink_to(ROOT / "examples")
    copy = folder / path.name
    copy.write_text(
        re.sub(r"(count|rate|nth): (\d+)", lambda key: f"{key[1]}: {int(key[2]) // 4}", text.replace(old, new))
    )
    return copy


@pytest.fixture(scope="module")
def files(tmp_path_factory: pytest.TempPathFactory) -> dict[str, Path]:
    folder = tmp_path_factory.mktemp("lighter")
    return FILES | {name: lighter_copy(FILES[name], folder / name, *CHANGES.get(name, ())) for name in LIGHTER}


@pytest.fixture(scope="module")
def real(files: dict[str, Path], tmp_path_factory: pytest.TempPathFactory) -> Iterator[dict[str, Future[RealResult]]]:
    """Start this file's real runs, except the long ones, a few at a time. Yield their futures by name."""
    folder = tmp_path_factory.mktemp("changed")
    # This run duplicates every answer.
    twice = lighter_copy(FILES["one-way"], folder / "twice", '"edge <-> one", chance: 30%', '"* -> edge", chance: 100%')
    with cheap_processes(), ThreadPoolExecutor(MAX_CONCURRENT_RUNS) as pool:
        runs = {name: pool.submit(run_by_itself, path) for name, path in files.items() if name not in LONG}
        runs["no memory"] = pool.submit(
            run_real, load(twice), str(twice), 7, command=with_bug("no-dedup-at-the-client")
        )
        yield runs
        for run_ in runs.values():
            run_.cancel()


@pytest.mark.parametrize("name", [pytest.param(name, marks=[pytest.mark.long] * (name in LONG)) for name in FILES])
def test_scenario_passes_on_real_processes(
    name: str, files: dict[str, Path], real: dict[str, Future[RealResult]]
) -> None:
    """No check is skipped, and the ledger is exact."""
    result = real[name].result() if name in real else run_by_itself(files[name])
    assert failed_checks(result) == [] and result.skipped == () and result.unsupported == ()
    count = sum(job.messages.count for job in load(files[name]).load)
    assert result.ledger.adds_up and result.ledger.delivered == result.ledger.sent == count


@pytest.mark.long
def test_partition_scenario_loses_nothing_on_real_processes() -> None:
    """A scaled-down run has real cuts, a crash, a freeze and an etcd outage. Latency and startup time are not checked,
    because other tests share the machine.
    """
    result = run_real(load(PARTITION), str(PARTITION), 7, scale=0.45)
    assert [check for check in failed_checks(result) if not check.startswith(("latency: ", "registered: "))] == []
    assert result.ledger.adds_up and result.ledger.delivered == result.ledger.sent == 2250


@pytest.mark.long
def test_revoked_peer_is_cut_off_on_real_processes() -> None:
    """Real keys are used, and other peers are unaffected. The scenario's one-second check is ignored, because it
    depends on the machine's load.
    """
    result = run_by_itself(REVOKED)
    assert [check for check in failed_checks(result) if not check.startswith("custom: ")] == []
    assert result.ledger.expired > 0


@pytest.mark.long
def test_without_retries_messages_are_lost_on_real_processes(tmp_path: Path) -> None:
    """With this planted bug, the one-way cut fails the same checks as in the simulator."""
    # The run gets shorter limits, because it is expected to time out.
    short = lighter_copy(FILES["one-way"], tmp_path / "short", "limit: 60s, settle: 30s", "limit: 14s, settle: 4s")
    result = run_real(load(short), str(short), 7, command=with_bug("no-retry"))
    broken = [check.check for check in result.checks if check.verdict is Verdict.BROKEN]
    assert "exactly-once" in broken and "drained" in broken
    assert result.ledger.adds_up and result.ledger.in_flight > 0


def test_internal_error_ends_a_run_on_real_processes(real: dict[str, Future[RealResult]]) -> None:
    """A client without deduplication crashes on a duplicate answer, and the error names the process."""
    with pytest.raises(HarnessError, match=r"client@edge: KeyError"):
        real["no memory"].result()
