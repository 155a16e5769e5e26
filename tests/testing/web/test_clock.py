"""A web test's timestamps are distinct and have a fraction of a second, as those of a real clock almost always do."""

from __future__ import annotations

from datetime import UTC, datetime

import pytest

from palm import RegisteredServer
from palm.testing import Simulation, explore
from tests.support.tools import require

pytestmark = pytest.mark.filterwarnings("ignore::palm.testing.WeakTestWarning")
briefly = explore(budget_s=0.01, faults=["delay"])


def tell_time(environ, start_response):
    start_response("200 OK", [])
    return [datetime.now(UTC).isoformat().encode()]


def has_milliseconds(timestamp):
    return datetime.fromisoformat(timestamp).microsecond >= 1000


@pytest.fixture
def created_at(sim):
    return datetime.now(UTC).isoformat()


@briefly
def test_a_fixture_that_runs_before_the_application_gets_a_fraction(created_at, sim):
    assert has_milliseconds(created_at)
    assert has_milliseconds(sim.serve_web(tell_time).client().get("/").text)


@briefly
async def test_an_async_test_gets_a_fraction(sim):
    sim.serve_web(tell_time)
    assert has_milliseconds(datetime.now(UTC).isoformat())


def test_a_plain_test_gets_the_same_fraction_every_time():
    timestamps = set()
    for _ in range(2):
        with Simulation() as sim:
            sim.serve_web(tell_time)
            timestamps.add(datetime.now(UTC).isoformat())
    [timestamp] = timestamps
    assert has_milliseconds(timestamp)


@briefly
def test_an_action_can_still_be_scheduled_for_the_start(sim):
    calls = []
    sim.at(0, lambda: calls.append("called"))
    sim.serve_web(tell_time).client().get("/")
    assert calls == ["called"]


def test_serving_does_not_start_a_server_that_was_added_earlier(sim):
    started = []

    class Worker(RegisteredServer):
        def on_start(self):
            started.append(True)

        def echo(self, payload):
            return payload

    sim.serve(Worker, name="worker")
    sim.serve_web(tell_time)
    assert not started
    sim.run(1)
    assert started


@briefly
def test_other_tests_start_on_a_whole_second(created_at, sim):
    assert (sim.now, datetime.fromisoformat(created_at).microsecond) == (0, 0)


def times_of_statements(sim):
    """Return the test's time and the database's time at each of three statements."""
    import psycopg

    with psycopg.connect(sim.postgres(), autocommit=True) as db:
        return [db.execute("SELECT %s, now()", [datetime.now(UTC)]).fetchone() for _ in range(3)]


def test_rows_that_a_web_test_creates_are_ordered_by_time_and_equal_in_every_run():
    require("postgres")
    runs = []

    @briefly
    def test(sim):
        rows = times_of_statements(sim)
        served_at = datetime.fromisoformat(sim.serve_web(tell_time).client().get("/").text)
        for first, second, third in zip(*rows, strict=True):
            assert first < second < third <= served_at
        runs.append(tuple(rows))

    test()
    assert len(runs) > 1
    assert len(set(runs)) == 1


def test_the_statements_of_other_tests_take_no_time(sim):
    require("postgres")
    assert len(set(times_of_statements(sim))) == 1
    assert sim.now == 0
