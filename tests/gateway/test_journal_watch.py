"""How often the gateway reads the journal, whose counts wake a server that is scaled to zero."""

from __future__ import annotations

import asyncio
from contextlib import closing
from pathlib import Path
from types import SimpleNamespace

import pytest

from palm import Client
from palm.gateway import journal_watch
from palm.journal.urls import open_journal
from palm.tasks.table import TaskTable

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
