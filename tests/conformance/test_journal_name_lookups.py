"""Timeouts hold while the look-up of the journal's host hangs."""

from __future__ import annotations

import socket
import threading
from collections.abc import Iterator
from contextlib import closing
from urllib.parse import urlsplit

import psycopg
import pytest

from palm import AsyncClient, Client, JournalError
from palm.journal.urls import database_at
from palm.ports.journal import journal_timeout
from tests.support.aio import in_loop
from tests.support.cluster import wait_until


class Resolver:
    """Leads every name to this machine. "gone" does not exist, and "slow" gets its answer only once `may_answer`."""

    def __init__(self) -> None:
        self.names: list[str] = []
        self.may_answer = threading.Event()

    def getaddrinfo(self, name: str, port: object, **hints: object) -> list[tuple]:
        self.names.append(name)
        if name == "gone" or (name == "slow" and not self.may_answer.wait(30)):
            raise socket.gaierror(socket.EAI_NONAME, "Name or service not known")
        addresses = ["127.0.0.1"] * (3 if name == "three" else 1)
        return [(socket.AF_INET, socket.SOCK_STREAM, 6, "", (address, 0)) for address in addresses]


@pytest.fixture
def resolver(postgres_url: str, monkeypatch: pytest.MonkeyPatch) -> Iterator[Resolver]:
    for module in "ports.journal", "tasks.operations", "tasks.result_waits":
        monkeypatch.setattr(f"palm.{module}.MIN_TIMEOUT_S", 0.2)
    monkeypatch.setattr("palm.journal.name_lookups._lookups", {})
    monkeypatch.setattr(socket, "getaddrinfo", (resolver := Resolver()).getaddrinfo)
    yield resolver
    resolver.may_answer.set()


def at_hosts(url: str, hosts: str) -> str:
    parts = urlsplit(url)
    return f"user=palm port={parts.port} dbname={parts.path[1:]}" + (f" host={hosts}" if hosts else "")


@pytest.mark.parametrize("hosts", ["slow", "gone,slow", ""])
def test_every_operation_times_out_on_one_look_up(postgres_url: str, resolver: Resolver, hosts: str, monkeypatch):
    monkeypatch.setenv("PGHOST", "slow")
    with closing(Client(journal=at_hosts(postgres_url, hosts), timeout=0.2)) as client:
        for operation in (
            lambda: client.enqueue("mail.send"),
            lambda: client.every("@daily", "mail.send"),
            lambda: client.task("old").result(),
            client.tasks,
            client.named_jobs.list,
        ):
            with pytest.raises(JournalError, match="'slow': the DNS look-up got no answer") as caught:
                operation()
            assert caught.value.reason == "unavailable"
    assert resolver.names.count("slow") == 1


@in_loop
async def test_async_enqueue_times_out(postgres_url: str, resolver: Resolver) -> None:
    async with AsyncClient(journal=at_hosts(postgres_url, "slow"), timeout=0.2) as client:
        with pytest.raises(JournalError, match="DNS"):
            await client.enqueue("mail.send")


def test_late_answer_serves_only_the_next_connection(postgres_url: str, resolver: Resolver) -> None:
    database = database_at(at_hosts(postgres_url, "slow"))
    with pytest.raises(JournalError), journal_timeout(0.2):
        database.connect()
    resolver.may_answer.set()
    wait_until(lambda: all(thread.name != "palm-journal-lookup" for thread in threading.enumerate()), 30, str)
    for lookups in 1, 2:
        with journal_timeout(30):
            database.connect().close()
        assert len(resolver.names) == lookups


@pytest.mark.parametrize("hosts", ["slow,db", "gone,127.0.0.1", "/nowhere,three"])
def test_other_hosts_are_tried(postgres_url: str, resolver: Resolver, hosts: str) -> None:
    with journal_timeout(2):
        database_at(at_hosts(postgres_url, hosts)).connect().close()


@pytest.mark.parametrize("hosts", ["db", "gone,three"])
def test_port_can_come_from_a_service_file(postgres_url: str, resolver: Resolver, hosts, tmp_path, monkeypatch) -> None:
    parts = urlsplit(postgres_url)
    (tmp_path / "services").write_text(f"[shop]\nport={parts.port}\n")
    monkeypatch.setenv("PGSERVICEFILE", str(tmp_path / "services"))
    with closing(database_at(f"service=shop user=palm dbname={parts.path[1:]} host={hosts}").connect()) as connection:
        assert connection._raw.info.port == parts.port


def test_addresses_share_the_timeout(postgres_url: str, resolver: Resolver) -> None:
    with journal_timeout(9), closing(database_at(at_hosts(postgres_url, "three")).connect()) as connection:
        assert psycopg.conninfo.conninfo_to_dict(connection._raw.info.dsn)["connect_timeout"] == "3"
