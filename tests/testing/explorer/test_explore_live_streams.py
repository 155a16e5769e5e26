"""`explore` cuts a live stream between its results, even if the generator never waits."""

import sys
import time
from collections.abc import AsyncIterator, Iterator
from contextlib import nullcontext
from itertools import count

import pytest

import palm
from palm.search.faults import FAULTS
from palm.testing.explorer import exploration
from palm.testing.explorer.exploration import Exploration, Options
from palm.testing.injection.plan import Plan
from palm.testing.injection.runner import Runner
from palm.testing.isolation.module_state import ModuleState

ROWS = 6


class Table(palm.RegisteredServer):
    @palm.middleware
    def around(self, call):
        yield

    @palm.rpc(live=True, concurrency=2)
    def plain(self, start: int) -> Iterator[int]:
        for row in range(start, ROWS):
            yield int(row)

    @palm.rpc(live=True)
    async def awaiting(self, start: int) -> AsyncIterator[int]:
        for row in range(start, ROWS):
            yield row

    @palm.rpc(live=True, concurrency=2)
    def with_footer(self, start: int) -> Iterator[int]:
        yield from range(start, ROWS - 1)
        if start < ROWS:
            yield ROWS - 1

    @palm.rpc
    def kept(self, start: int) -> Iterator[int]:
        yield from range(start, ROWS)


class Front(palm.RegisteredServer):
    @palm.rpc
    def collect(self, repeats: int) -> list[int]:
        return read(self.remote(Table.plain), repeats, [])


def read(subscribe, repeats: int, cuts: list[int]) -> list[int]:
    """Read all rows, and `repeats` of them again after each cut. `cuts` gets the number of rows at each cut."""
    rows = []
    while True:
        try:
            rows.extend(subscribe(max(len(rows) - repeats, 0)))
            return rows
        except palm.FateUnknown:
            cuts.append(len(rows))


def explored(body, budget_s: float = 1_000, faults=FAULTS) -> tuple[Exploration, Runner]:
    options = Options(budget_s=budget_s, seed=0, faults=faults, pairs=False, pause_s=10)
    runner = Runner(
        lambda sim, fixtures: body(sim), lambda sim: nullcontext({}), ModuleState(sys.modules[__name__]), {}
    )
    return Exploration(options), runner


def reader(function: str, repeats: int = 0, cuts: list[int] | None = None):
    def body(sim) -> None:
        sim.serve(Table)
        rows = read(sim.client().remote(getattr(Table, function)), repeats, [] if cuts is None else cuts)
        assert rows == list(range(ROWS))

    return body


@pytest.fixture(autouse=True)
def one_second_for_each_run(monkeypatch: pytest.MonkeyPatch) -> None:
    """Make the budget a number of runs, which does not depend on the machine."""
    seconds, run = [0], Runner.run

    def counted(*arguments):
        seconds[0] += 1
        return run(*arguments)

    monkeypatch.setattr(Runner, "run", counted)
    monkeypatch.setattr("palm.testing.injection.runner.cpu_time_s", lambda: 0)  # fixtures take no time
    monkeypatch.setattr(exploration, "cpu_time_s", lambda: seconds[0])


@pytest.mark.parametrize(("function", "code"), [("plain", "yield int(row)"), ("awaiting", "yield row")])
def test_reader_that_resumes_too_early_is_found_and_replayed(function: str, code: str) -> None:
    search, runner = explored(reader(function, repeats=1))

    failure = search.search(runner, 3)

    assert (str(failure.plan), failure.is_reproducible) == ("0/kill-after:result:1", True)
    assert "after its reader had received result 1, from test_explore_live_streams.py" in str(failure.explanation)
    assert f"(`{code}`)" in str(failure.explanation)
    replayed, is_complete = search.replay(runner, Plan.parse(str(failure.plan)))
    assert is_complete and isinstance(replayed.error, AssertionError)


def test_reader_inside_a_server_is_cut_too() -> None:
    def body(sim) -> None:
        sim.serve(Table)
        sim.serve(Front)
        assert sim.client().remote(Front.collect)(1) == list(range(ROWS))

    search, runner = explored(body)

    assert str(search.search(runner, 3).plan) == "0/kill-after:result:1"


@pytest.mark.parametrize(
    ("function", "budget_s", "last_cuts"),
    [("plain", 8, [1, 2, 3]), ("awaiting", 8, [1, 2, 3]), ("with_footer", 8, [1, 6, 2, 3]), ("plain", 4, [1, 2])],
)
def test_each_line_gets_three_exact_cuts_within_half_the_budget(function: str, budget_s: int, last_cuts) -> None:
    cuts = []
    search, runner = explored(reader(function, cuts=cuts))

    assert search.search(runner, budget_s) is None

    assert cuts[-len(last_cuts) :] == last_cuts
    assert search.coverage.runs == 1 + budget_s + len(last_cuts)
    assert search.warnings() == []


@pytest.mark.parametrize(("function", "faults"), [("kept", FAULTS), ("plain", ["delay"])])
def test_no_run_is_added_without_a_live_stream_or_without_kills(function: str, faults) -> None:
    search, runner = explored(reader(function), faults=faults)

    assert search.search(runner, 4) is None
    assert search.coverage.runs == 1 + 4


def test_kill_happens_at_the_moment_of_the_delivery() -> None:
    times = []

    def body(sim) -> None:
        sim.serve(Table)
        results = sim.client().remote(Table.plain)(0)
        next(results), next(results)
        times.append(sim.cluster.world.kernel.now)
        list(results)

    search, runner = explored(body)
    runner.run(Plan(0), search._first_limits)
    run = runner.run(Plan.parse("0/kill-after:result:2"), search._first_limits)

    assert abs(run.injected[0].event.at_ns - times[0]) < 100_000
    assert isinstance(run.error, palm.FateUnknown) and run.is_error_expected


def test_last_replica_of_a_store_is_spared_and_the_generator_continues() -> None:
    class Counting(palm.RegisteredServer):
        @palm.rpc(live=True, concurrency=2)
        def rows(self) -> Iterator[int]:
            self.store.put("seen", b"yes")
            yield from range(ROWS)

    def body(sim) -> None:
        sim.serve(Counting, durable=False)
        assert list(sim.client().remote(Counting.rows)()) == list(range(ROWS))

    search, runner = explored(body)
    run = runner.run(Plan.parse("0/kill-after:result:2"), search._first_limits)

    assert (run.error, run.injected) == (None, [])


def test_held_generator_is_closed_if_its_reader_has_left() -> None:
    closed = []

    class Slow(palm.RegisteredServer):
        @palm.rpc(live=True, concurrency=2)
        def rows(self) -> Iterator[int]:
            try:
                for row in count():
                    time.sleep(0.1)
                    yield row
            finally:
                closed.append(True)

    def body(sim) -> None:
        sim.serve(Slow)
        results = sim.client().remote(Slow.rows)()
        next(results)
        sim.cut("client <-> slow[0]", 1)
        sim.run(0.5)
        results.close()
        sim.run(3)
        assert closed

    search, runner = explored(body)
    run = runner.run(Plan.parse("0/kill-after:result:2"), search._first_limits)

    assert (run.error, run.injected) == (None, [])
