"""Changes that do not alter the truth about a server do not alter its verdict.

A buggy server may become "not checked", but never passes. A correct one never gets an error. With enough budget, both
are checked. CI runs a sample of the combinations, and `PALM_ALL_EXAMPLES` runs all of them.
"""

import json
import os
import sys
from itertools import product
from pathlib import Path

import pytest

from palm.process.palm_command import environment
from tests.support import forked
from tests.support.rare_states import reach
from tests.support.tools import require
from tests.testing.server_check import rewrites
from tests.testing.server_check.rewrites import DECLINING, ID_SOURCES, MEASURED, PLACES

IS_WHOLE = bool(os.environ.get("PALM_ALL_EXAMPLES"))
ENOUGH_RUNS = 400
MISSED = ("credit-memo-created-twice", "rows-locked-in-opposite-orders")
"""The bugs that the command reports only as a question, or not at all."""
SAME_AS_TASKS = ("webhook-applied-twice", "webhook-as-ledger-entry", "file-update-lost", "file-update-under-a-lock")
"""A task's result goes to nobody, so only the servers whose state shows the truth can move into one."""
MOVES = [
    (folder.name, place)
    for folder, place in product(sorted(MEASURED.iterdir()), PLACES)
    if folder.name not in MISSED and (place != "task" or folder.name in SAME_AS_TASKS)
]
DECLINED = [one for one in product(DECLINING, PLACES, (False, True)) if one[:2] != ("writes first", "library")]
"""Once a function has changed some data, an unreached write in a library is only a note."""


def sample(combinations, *in_ci):
    return list(combinations if IS_WHOLE else in_ci)


@pytest.fixture
def sweep(tmp_path, service_port):
    """Check `server.py`, and return a report for every budget up to `runs`, or up to the first error."""

    def run(runs, *arguments):
        if any("psycopg" in file.read_text() for file in tmp_path.rglob("*.py")):
            require("postgres")
        variables = environment() | {"PYTHONHASHSEED": "0", "SERVICE_PORT": service_port}
        variables["PYTHONPATH"] = os.pathsep.join(filter(None, [variables["PYTHONPATH"], f"{tmp_path}/site-packages"]))
        code = Path(__file__).with_name("sweep.py").read_text()
        command = [sys.executable, "-P", "-c", code, str(ENOUGH_RUNS if IS_WHOLE else runs), *arguments]
        done = forked.run(command, cwd=tmp_path, env=variables, capture_output=True, text=True)
        assert done.returncode == 0, done.stderr
        return [json.loads(line) for line in done.stdout.splitlines()]

    return run


def assert_verdicts(reports, *, is_buggy):
    *smaller, last = reports
    assert bool(last["errors"]) == is_buggy, last
    assert is_buggy or not last["not_checked"], last
    for report in smaller if is_buggy else ():
        assert not set(last["errors"]) <= set(report["checked"]), report
        if "suspicious" in str(report["not_checked"]):
            reach("the budget ends during a suspicion")


@pytest.mark.reaches("the budget ends during a suspicion")
def test_lost_effect_in_a_library_passes_at_no_budget(sweep, tmp_path):
    _, arguments = rewrites.copy_measured("delivery-stuck-in-sending", tmp_path)
    rewrites.move_bodies(tmp_path, "library")
    assert_verdicts(sweep(50, *arguments), is_buggy=True)


@pytest.mark.parametrize(("name", "place"), sample(MOVES, ("webhook-applied-twice", "task")))
def test_moved_server_keeps_its_verdict_at_every_budget(sweep, tmp_path, name, place):
    label, arguments = rewrites.copy_measured(name, tmp_path)
    rewrites.move_bodies(tmp_path, place)
    assert_verdicts(sweep(70, *arguments), is_buggy=label == "buggy")


@pytest.mark.parametrize(("source", "is_buggy"), sample(product(ID_SOURCES, (False, True)), ("sqlite", False)))
def test_source_of_ids_does_not_change_the_verdict(sweep, tmp_path, source, is_buggy):
    (tmp_path / "server.py").write_text(rewrites.posting_server(source, is_buggy=is_buggy))
    assert_verdicts(sweep(45, "--call", "post", '{"text": "a"}'), is_buggy=is_buggy)


@pytest.mark.parametrize(
    ("name", "place", "has_example"),
    sample(DECLINED, ("returns early", "library", True)),
)
def test_race_that_no_call_reaches_passes_at_no_budget(sweep, tmp_path, name, place, has_example):
    """`test_reach.py` has all the combinations, without the simulator."""
    (tmp_path / "server.py").write_text(rewrites.declining_server(name))
    rewrites.move_bodies(tmp_path, place)
    reports = sweep(30, *["--call", "redeem", '{"code": "a"}'] * has_example)
    assert not any(report["checked"] for report in reports)
    assert reports[-1]["not_checked"]["redeem"].startswith("no call reached")


def test_unreached_write_in_a_library_is_a_note_once_the_function_has_written(check, tmp_path):
    (tmp_path / "server.py").write_text(rewrites.declining_server("writes first"))
    rewrites.move_bodies(tmp_path, "library")
    path = os.pathsep.join(filter(None, [os.environ.get("PYTHONPATH"), f"{tmp_path}/site-packages"]))
    report = check(
        "server.py", "--only-required", "--json", "--call", "redeem", '{"code": "a"}', PYTHONPATH=path
    ).report
    assert report["checked"] == ["redeem"]
    assert [line["code"] for line in report["notes"]["redeem"]] == ["self._spend(code)"]


TWO_STEPS = """
import palm

class Lockers(palm.RegisteredServer):
    @palm.rpc
    def rent(self, locker: str) -> None:
        self.store.put_if_absent(locker, b"rented")

    @palm.rpc
    def fill(self, locker: str) -> None:
        if self.store.get(locker) is None:
            raise LookupError(locker)
        self.store.put(f"{locker}/top", b"hat")
        self.store.put(f"{locker}/middle", b"coat")
        self.store.put(f"{locker}/bottom", b"boots")
"""


def test_estimate_covers_the_remaining_runs_at_every_budget(sweep, tmp_path):
    (tmp_path / "server.py").write_text(TWO_STEPS)
    *smaller, last = sweep(ENOUGH_RUNS, "--only-required")
    assert (last["checked"], last["errors"]) == (["rent", "fill"], [])
    for report in smaller:
        # The budget's margin covers a quarter more runs, such as those that settle a suspicion.
        assert 1.25 * (report["runs"] + report["runs_left"]) >= last["runs"] or not report["not_checked"], report


OLD_FINDER = """
import sys
from contextlib import suppress


class OldFinder:
    def find_module(self, name, path=None):
        return None


sys.meta_path.append(OldFinder())
with suppress(ImportError):
    import a_missing_module
"""
DJANGO_WITHOUT_POOLS = """
from django.conf import settings

settings.configure()
from django.db.backends.postgresql.base import DatabaseWrapper

del DatabaseWrapper.pool
"""


@pytest.mark.long
@pytest.mark.parametrize("imports", [OLD_FINDER, DJANGO_WITHOUT_POOLS], ids=["old finder", "Django before 5.1"])
def test_importing_an_old_library_does_not_change_the_verdict(sweep, tmp_path, imports):
    _, arguments = rewrites.copy_measured("rotation-issues-two-tokens", tmp_path)
    server = tmp_path / "server.py"
    server.write_text(server.read_text() + imports)
    assert_verdicts(sweep(40, *arguments), is_buggy=True)
