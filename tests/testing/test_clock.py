"""A test, its fixtures and its servers read one clock."""

from __future__ import annotations

import logging
import subprocess
import time
from datetime import UTC, date, datetime
from email.utils import formatdate

import pytest

from palm import RegisteredServer
from palm.testing import Simulation

START = 1_700_000_000

READERS = {
    "time": lambda: time.time(),
    "time_ns": lambda: time.time_ns(),
    "monotonic": lambda: time.monotonic(),
    "localtime": lambda: time.localtime(),
    "gmtime": lambda: time.gmtime(),
    "ctime": lambda: time.ctime(),
    "strftime": lambda: time.strftime("%c %z"),
    "now": lambda: datetime.now(),
    "aware": lambda: datetime.now(UTC),
    "today": lambda: (date.today(), datetime.today()),
    "library": lambda: (formatdate(), logging.makeLogRecord({}).created),
}


def read_all():
    return {name: repr(read()) for name, read in READERS.items()}


@pytest.mark.parametrize("zone", ["UTC", "Pacific/Kiritimati"])
def test_the_test_and_a_server_agree_on_every_way_to_read_the_time(zone, monkeypatch):
    seen = []

    class Clocks(RegisteredServer):
        def read(self, at: int) -> None:
            time.sleep(at - time.monotonic())
            seen.append(read_all())

    with monkeypatch.context() as patch:
        patch.setenv("TZ", zone)
        with Simulation() as sim:
            sim.serve(Clocks, name="clocks")
            sim.at(5, lambda: seen.append(read_all()))
            sim.client().call("clocks.read", 5)
            assert date.today() == date(2023, 11, 14 if zone == "UTC" else 15)
    time.tzset()
    assert seen[0] == seen[1] and seen[0]["time"] == repr(START + 5.0)
    assert time.time() > START + 10**7


def test_sleeping_runs_the_simulation_but_python_still_waits_for_real_processes(sim):
    time.sleep(30)
    assert (sim.now, time.time()) == (30, START + 30)
    subprocess.run(["sleep", "0.05"], timeout=60, check=True)
    assert sim.now == 30


@pytest.fixture(scope="module")
def only_simulated():
    return time.time()


@pytest.fixture
def earlier():
    return datetime.now(UTC).timestamp()


def test_fixtures_that_precede_the_simulation_see_its_start(only_simulated, earlier, sim):
    assert only_simulated == earlier == time.time() == START


def test_other_tests_keep_the_real_clock(earlier):
    assert earlier > START + 10**7
