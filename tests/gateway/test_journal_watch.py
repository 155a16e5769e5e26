"""How often the gateway reads the journal, whose counts wake a server that is scaled to zero."""

from __future__ import annotations

import asyncio
from contextlib import closing
from pathlib import Path
from types import SimpleNamespace

import pytest

from palm import Client
from palm.gateway import journal_watch, network_time
from palm.journal.urls import open_journal
from palm.tasks.table import TaskTable
from tests.support.round_trips import counting_round_trips

SCRAPE_INTERVAL_S = 15


class SlowTable(TaskTable):
    """A table whose first reads take the given times, on a clock of its own."""

    durations_s: list[float]
    now_s = 0.0

    def paused(self) -> list[str]:
        self.now_s += self.durations_s.pop(0) if self.durations_s else 0
        return super().paused()


@pytest.mark.parametrize(
    ("durations_s", "is_fresh"), [([40], True), ([0, 40], True), ([40, 0, 40], True), ([40, 40], False)]
)
def test_only_repeated_slow_reads_delay_the_next(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch, durations_s: list[float], is_fresh: bool
) -> None:
    """One read that waits for a lock or a failover must not hide new tasks for twenty times as long."""
    url = f"sqlite:///{tmp_path}/tasks.db"

    async def scrape_around_an_enqueue() -> list[str]:
        watch = journal_watch.JournalWatch(table)
        for _ in durations_s:
            await watch.view()
            table.now_s += SCRAPE_INTERVAL_S
        await asyncio.to_thread(client.enqueue, "second.send")
        return [backlog.server for backlog in (await watch.view()).backlogs]

    with closing(Client(journal=url)) as client, closing(open_journal(url)) as journal:
        client.enqueue("first.send")
        table = SlowTable(journal, "palm")
        table.durations_s = list(durations_s)
        monkeypatch.setattr(journal_watch, "time", SimpleNamespace(monotonic=lambda: table.now_s))
        monkeypatch.setattr(journal_watch, "WAIT_S", 60)
        assert ("second" in asyncio.run(scrape_around_an_enqueue())) == is_fresh


@pytest.mark.parametrize(("query_s", "is_fresh"), [(0, True), (0.1, False)])
def test_only_the_databases_own_time_delays_the_next_read(
    postgres_url: str, monkeypatch: pytest.MonkeyPatch, query_s: float, is_fresh: bool
) -> None:
    """The clock advances by 200 ms for each round trip, and the number of servers does not add any."""
    with (
        counting_round_trips(postgres_url) as trips,
        closing(Client(journal=postgres_url)) as client,
        closing(open_journal(trips.url)) as journal,
        asyncio.Runner() as loop,
    ):
        table = SlowTable(journal, "palm")
        table.durations_s = [query_s] * 4
        for module in journal_watch, network_time:
            monkeypatch.setattr(module, "time", SimpleNamespace(monotonic=lambda: table.now_s + 0.2 * trips.count))
        monkeypatch.setattr(journal_watch, "WAIT_S", 60)
        watch = journal_watch.JournalWatch(table)
        for number in range(30):
            client.enqueue(f"server{number}.send", delay=1000 * (number % 2))
        loop.run(watch.view())
        table.now_s += 1
        assert 0 < trips.of(lambda: loop.run(watch.view())) <= 43

        client.enqueue("new.send")
        table.now_s += 1
        assert len(loop.run(watch.view()).backlogs) == 30 + is_fresh


def test_slow_count_of_retries_delays_only_itself(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    url = f"sqlite:///{tmp_path}/tasks.db"

    def count_slowly(table, backlogs):
        table.now_s += 1
        return backlogs

    with closing(Client(journal=url)) as client, closing(open_journal(url)) as journal, asyncio.Runner() as loop:
        table = SlowTable(journal, "palm")
        table.durations_s = []
        monkeypatch.setattr(journal_watch, "time", SimpleNamespace(monotonic=lambda: table.now_s))
        monkeypatch.setattr(journal_watch, "WAIT_S", 60)
        monkeypatch.setattr(journal_watch, "awaited_retries", count_slowly)
        watch, views = journal_watch.JournalWatch(table), []
        for number in range(4):
            client.enqueue(f"server{number}.send")
            views.append(loop.run(watch.view()))
            table.now_s += SCRAPE_INTERVAL_S
    assert [len(view.backlogs) for view in views] == [1, 2, 3, 4]
    assert [len(view.retries) for view in views] == [1, 2, 2, 4]
