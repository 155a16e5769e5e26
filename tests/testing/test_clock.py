"""A test, its fixtures and its servers read one clock."""

from __future__ import annotations

import copyreg
import logging
import os
import sqlite3
import subprocess
import time
from contextlib import closing
from datetime import UTC, date, datetime
from email.utils import formatdate

import pydantic
import pytest

from palm import RegisteredServer
from palm.testing import Simulation

START = 1_700_000_000


class Event(pydantic.BaseModel):
    at: datetime = pydantic.Field(default_factory=datetime.now)
    seconds: float = pydantic.Field(default_factory=time.time)


class Batch(pydantic.BaseModel):
    events: list[Event]


def select(expressions):
    with closing(sqlite3.connect(":memory:")) as db:
        db.execute("CREATE TABLE t (at DEFAULT CURRENT_TIMESTAMP)")
        db.execute("CREATE INDEX by_day ON t (date(at))")
        db.execute("INSERT INTO t DEFAULT VALUES")
        return db.execute(f"SELECT {expressions} FROM t").fetchone()


READERS = {
    "clock_gettime": lambda: (time.clock_gettime(time.CLOCK_REALTIME), time.clock_gettime_ns(time.CLOCK_MONOTONIC)),
    "pydantic": lambda: (Event(), Batch(events=[{}])),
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


def test_pydantic_defaults_follow_the_simulation_and_then_the_real_clock():
    with Simulation():
        assert Event().seconds == Event().at.timestamp() == Batch(events=[{}]).events[0].seconds == START
    assert Event().seconds > START + 10**7


def test_sqlite_computes_from_the_simulated_time_as_it_would_from_a_literal():
    calls = [
        "date({})",
        "time({}, 'localtime')",
        "datetime({}, '-30 seconds')",
        "julianday({})",
        "strftime('%s %f', {})",
    ]
    others = "date(NULL), date('nonsense'), datetime(0, 'unixepoch'), strftime()"
    moment = "'2023-11-14 22:13:25.250'"
    with Simulation() as sim:
        builtin = closing(sqlite3.Connection(":memory:"))

        class Clocks(RegisteredServer):
            def read(self, expressions: str) -> list:
                time.sleep(5.2505 - time.monotonic())
                return list(select(expressions))

        sim.serve(Clocks, name="clocks")
        now = ", ".join(call.format("'NOW'") for call in calls)
        now += f", at, CURRENT_DATE, CURRENT_TIME, date(), strftime('%Y'), {others}"
        literal = ", ".join(call.format(moment) for call in calls)
        literal += f", datetime({moment}), date({moment}), time({moment}), date({moment}), '2023', {others}"
        with builtin as db:
            expected = db.execute(f"SELECT {literal}").fetchone()
        assert tuple(sim.client().call("clocks.read", now, returns=list)) == select(now) == expected


FILE_CHANGES = {
    "write": lambda path: path.write_text("x"),
    "create": lambda path: path.open("a").close(),
    "touch": lambda path: path.touch(),
    "exclusive": lambda path: os.close(os.open(path, os.O_CREAT | os.O_EXCL)),
    "mkdir": lambda path: path.mkdir(),
    "truncate": lambda path: (path.touch(), os.utime(path, (0, 0)), os.truncate(path, 3)),
    "touch again": lambda path: (path.touch(), os.utime(path, (0, 0)), path.touch()),
}


def test_files_that_a_server_changes_age_in_simulated_time(sim):
    class Files(RegisteredServer):
        def age(self, name: str) -> float:
            FILE_CHANGES[name](path := sim.folder / name)
            time.sleep(2)
            if path.is_file():
                path.open("a").close()  # changes nothing
            return time.time() - path.stat().st_mtime

    sim.serve(Files, name="files")
    ages = {name: round(sim.client().call("files.age", name, returns=float), 1) for name in FILE_CHANGES}
    assert ages == dict.fromkeys(FILE_CHANGES, 2)


@pytest.mark.parametrize("by_test", [False, True])
def test_folders_and_the_files_of_the_test_age_in_simulated_time(sim, by_test):
    changes = {
        "write": lambda folder: (folder / "new").write_text("x"),
        "touch": lambda folder: (folder / "new").touch(),
        "mkdir": lambda folder: (folder / "new").mkdir(),
        "remove": lambda folder: (folder / "old").unlink(),
        "rename": lambda folder: (folder / "old").rename(folder / "other"),
    }

    class Files(RegisteredServer):
        def change(self, name: str) -> None:
            changes[name](sim.folder / name)

        def ages(self, name: str) -> dict:
            paths = [sim.folder / name, *(sim.folder / name).iterdir()]
            return {path.name: round(time.time() - path.stat().st_mtime) for path in paths}

    sim.serve(Files, name="files")
    client = sim.client()
    for name, change in changes.items():
        (folder := sim.folder / name).mkdir()
        (folder / "old").touch()
        os.utime(folder / "old", (time.time(),) * 2)
        sim.run(3)
        change(folder) if by_test else client.call("files.change", name)
        sim.run(2)
        expected = {name: 2} | {path.name: 2 if path.name == "new" else 5 for path in folder.iterdir()}
        assert client.call("files.ages", name, returns=dict) == expected


def test_the_pickle_support_of_another_fake_clock_survives(monkeypatch):
    monkeypatch.setitem(copyreg.dispatch_table, datetime, datetime.__reduce__)
    with Simulation():
        pass
    assert copyreg.dispatch_table[datetime] is datetime.__reduce__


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
