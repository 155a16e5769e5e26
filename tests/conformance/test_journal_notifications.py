"""Notifications reach subscribers after a commit, on every journal."""

from __future__ import annotations

import os
from contextlib import closing, suppress
from pathlib import Path
from queue import SimpleQueue

import pytest

from palm.journal.urls import open_journal
from palm.ports.journal import Journal, channel_id
from palm.sim.world import World


def publish(journal: Journal) -> None:
    with suppress(KeyError), journal.transaction() as tx:
        tx.notify("news", "rolled back")
        raise KeyError
    with journal.transaction() as tx:
        tx.notify("weather", "another channel")
        tx.notify("news", "committed")


@pytest.mark.parametrize("kind", ["sqlite", "postgresql"])
def test_only_committed_notifications_of_the_channel_arrive(kind, tmp_path: Path, request) -> None:
    url = str(tmp_path / "j.db") if kind == "sqlite" else request.getfixturevalue("postgres_url")
    texts: SimpleQueue[str] = SimpleQueue()
    with closing(open_journal(url)) as listening, closing(open_journal(url)) as sending:
        listening.subscribe("news", texts.put)
        assert texts.get(timeout=30) == ""
        publish(sending)
        assert texts.get(timeout=30) == "committed"


def test_simulated_journal_delivers_the_same_notifications() -> None:
    world, texts = World(0), []
    world.journal.subscribe("news", texts.append)
    publish(world.journal)
    world.kernel.run_until(lambda: False, 1)
    assert texts == ["committed"]


def test_subscriber_reconnects_and_is_told_that_it_may_have_missed_notifications(postgres_url: str) -> None:
    texts: SimpleQueue[str] = SimpleQueue()
    with closing(open_journal(postgres_url)) as journal:
        journal.subscribe("news", texts.put)
        assert texts.get(timeout=30) == ""
        with journal.transaction() as tx:
            tx.execute(
                "SELECT pg_terminate_backend(pid) FROM pg_stat_activity "
                "WHERE datname = current_database() AND query LIKE 'LISTEN%'"
            )
        assert texts.get(timeout=30) == ""
        publish(journal)
        assert texts.get(timeout=30) == "committed"


def test_pipe_of_a_dead_subscriber_is_deleted(tmp_path: Path) -> None:
    folder = tmp_path / "j.db-listeners"
    folder.mkdir()
    os.mkfifo(folder / f"{channel_id('news')}-dead")
    with closing(open_journal(str(tmp_path / "j.db"))) as journal:
        publish(journal)
    assert not list(folder.iterdir())


@pytest.mark.parametrize("kind", ["sqlite", "postgresql"])
def test_one_subscription_gets_several_channels_in_order(kind, tmp_path: Path, request) -> None:
    url = str(tmp_path / "j.db") if kind == "sqlite" else request.getfixturevalue("postgres_url")
    texts: SimpleQueue[str] = SimpleQueue()
    with closing(open_journal(url)) as journal:
        journal.subscribe("news", texts.put, "weather")
        assert texts.get(timeout=30) == ""
        publish(journal)
        publish(journal)
        assert [texts.get(timeout=30) for _ in range(4)] == ["another channel", "committed"] * 2
