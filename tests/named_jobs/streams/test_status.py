"""What an operator sees of a stream in the simulator: its owner, watermarks, and waiting and late events."""

import asyncio
from math import inf

import pytest

from palm import Window, WindowedServer
from palm.named_jobs.job_records import JobRecords
from palm.named_jobs.records import pack
from palm.named_jobs.status import JobStatus
from palm.named_jobs.stored_records import RecordKind, WaitingRecord
from palm.named_jobs.streams.tables import StateTable
from palm.testing import Simulation, simulate
from tests.support.behind_stream import LATE_S, START, Seconds, Sorter


class Minutes(WindowedServer):
    window = Window(60)

    def time(self, at: int) -> int:
        return at

    def newest(self, first: int, second: int) -> int:
        return max(first, second)


def start(sim: Simulation, count: int, route: str | list[str]) -> asyncio.Task:
    client = sim.async_client()

    async def create() -> asyncio.Task:
        return asyncio.create_task(client.run("job", Seconds(count), route, max_failures=None))

    task = sim.complete(create())
    sim.run(3)
    return task


def status_in(sim: Simulation) -> JobStatus:
    jobs = sim.client().named_jobs
    return jobs.statuses(jobs.list())["job"]


def test_each_stage_shows_its_watermark_delay_and_events():
    with simulate(Sorter, name="sorter") as sim:
        sim.serve(Minutes, name="minutes")
        start(sim, 100, ["sorter.keep", "minutes.newest"])
        sim.run(START + 100 - sim.journal.now())
        timed, windowed = status_in(sim).stages
        assert (timed.stage, timed.watermark, timed.waiting, timed.late) == ("sorter.keep", START + 89, LATE_S + 1, 1)
        assert (windowed.position, windowed.watermark, windowed.waiting, windowed.late) == (1, START + 88, 0, 0)
        assert timed.is_pending and windowed.is_pending
        assert timed.delay_s == pytest.approx(sim.journal.now() - timed.watermark, abs=0.01)
        sim.run(30)
        assert status_in(sim).stages[0].delay_s == pytest.approx(timed.delay_s + 30, abs=0.1)


def test_quiet_stream_whose_windows_have_closed_has_nothing_pending():
    class Idle(Minutes):
        window = Window(60, idle=1)

    with simulate(Idle, name="minutes") as sim:
        start(sim, 5, "minutes.newest")
        [stage] = status_in(sim).stages
        assert not stage.is_pending


def test_events_behind_a_failed_timer_are_waiting():
    class Failing(Sorter):
        def key(self, at: int) -> int:
            return 0

        def keep(self, state: int | None, at: int) -> tuple[int, None]:
            return at, None

        def due(self, at: int) -> float:
            return at + 0.5

        def on_due(self, at: int) -> tuple[None, None]:
            raise ValueError

    with simulate(Failing, name="sorter") as sim:
        start(sim, 30, "sorter.keep")
        [stage] = status_in(sim).stages
        assert (stage.waiting, stage.late) == (28, 1)  # only the first event has run


def test_finished_job_has_no_owner_and_no_delay():
    with simulate(Sorter, name="sorter") as sim:
        sim.client().run("job", [START, START - 100], "sorter.keep", max_failures=None)
        owner, [stage] = status_in(sim)
        assert (owner, stage.delay_s, stage.waiting, stage.late, stage.is_pending) == (None, None, 0, 1, False)


def test_owner_is_the_process_that_has_taken_over():
    with simulate(Sorter, name="sorter") as sim:
        start(sim, 5, "sorter.keep")
        sim.freeze("sorter[0]", 60)  # the new owner is known before it reaches a server
        start(sim, 5, "sorter.keep")
        assert status_in(sim).owner.client == "client-1"


class SortsAll(Sorter):
    late = inf


def test_waiting_events_are_not_scanned_when_a_job_is_shown_or_taken_over(monkeypatch):
    with simulate(SortsAll, name="sorter") as sim:
        start(sim, 50, "sorter.keep")
        monkeypatch.delattr(StateTable, "count_filled")
        [stage] = status_in(sim).stages
        assert (stage.watermark, stage.waiting, stage.is_waiting_exact) == (None, 50, True)

        sim.freeze("sorter[0]", 10)  # the new owner cannot create its stages yet
        start(sim, 60, "sorter.keep")
        assert status_in(sim).stages[0].waiting == 50
        sim.run(60)
        assert status_in(sim).stages[0].waiting == 60


@pytest.mark.parametrize("stored", [None, pack(WaitingRecord("an earlier owner", 7))], ids=["missing", "stale"])
def test_agenda_that_was_stored_without_a_valid_count_is_counted(stored):
    with simulate(SortsAll, name="sorter") as sim:
        start(sim, 50, "sorter.keep")
        with sim.journal.transaction() as tx:
            [(job,)] = tx.execute("UPDATE palm_jobs SET owner = 'counts nothing' RETURNING id")
            JobRecords(job, RecordKind.WAITING_EVENTS).put(tx, stored)
        owner, [stage] = status_in(sim)
        assert (owner, stage.waiting, stage.is_waiting_exact) == (None, 50, True)

        start(sim, 60, "sorter.keep")
        assert status_in(sim).stages[0].waiting == 60


@pytest.mark.parametrize(("server", "function"), [(Sorter, "keep"), (Minutes, "newest")])
def test_only_the_first_late_event_is_logged_with_its_remedy(server, function, caplog):
    with simulate(server, name="stage") as sim:
        run = sim.client().run("my job", [1000, *range(40)], f"stage.{function}", max_failures=None)
        assert run.stream.late == 40
    [text] = [message for message in caplog.messages if "late" in message]
    assert "with time 0 reached stage." in text and "raise `late` or `idle`" in text
    assert "`palm jobs retry 'my job' --late`" in text
