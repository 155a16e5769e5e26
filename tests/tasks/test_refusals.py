"""Tasks that could never do all of their work are refused, or their sender is warned."""

from __future__ import annotations

import time
from collections.abc import Iterator
from contextlib import closing
from dataclasses import dataclass
from pathlib import Path

import pytest

import palm
from palm.cli.main import main
from palm.errors import BadRequest
from palm.testing import Simulation, simulate
from tests.support.aio import in_loop
from tests.support.etcd import free_ports


@dataclass
class Order:
    number: int


class Shop(palm.RegisteredServer):
    def charge(self, order: int) -> None:
        pass

    def check(self, order: int) -> int | None:
        return order or None

    def ship(self, order: int) -> int:
        return order

    def pack(self, order: Order) -> None:
        pass

    @palm.rpc
    def remind(self, user_id: int, by_mail: bool = True) -> None:
        pass


@pytest.fixture
def client(tmp_path: Path) -> Iterator[palm.Client]:
    """A client, in a `with` block, whose registry is not running."""
    with palm.Client(f"127.0.0.1:{free_ports(1)[0]}", journal=tmp_path / "journal.db") as client:
        yield client


@pytest.mark.parametrize(
    ("method", "payload", "complaint"),
    [
        (Shop.remind, {"userid": 7}, "did you mean 'user_id'"),
        (Shop.remind, {"user_id": 7, "bymail": False}, "did you mean 'by_mail'"),
        (Shop.remind, {"user_id": "seven"}, "argument 'user_id'"),
        (Shop.remind, b"", "missing argument 'user_id'"),
        (Shop.pack, {"numbr": 7}, "number"),
        ((Shop.ship, "shop.charge"), "seven", "shop.ship"),
    ],
)
def test_payload_that_does_not_fit_the_method_is_refused(client: palm.Client, method, payload, complaint: str) -> None:
    for add in (
        lambda: client.enqueue(method, payload),
        lambda: client.enqueue_many(method, [payload]),
        lambda: client.every("@daily", method, payload),
    ):
        with pytest.raises(TypeError, match=complaint):
            add()
    assert client.tasks() == client.schedules() == []


def test_payload_that_fits_is_accepted_in_any_form(client: palm.Client) -> None:
    client.enqueue_many(Shop.pack, [Order(7), {"number": 7}, b'{"number": 7}'])
    client.enqueue_many(Shop.remind, [{"user_id": 7}, '{"user_id": 7}'])
    assert len(client.tasks()) == 5


@pytest.mark.parametrize(
    "route",
    [[Shop.charge, "shop.ship"], [Shop.ship, Shop.charge, Shop.ship], [Shop.charge, [["a.f"], ["b.f"]], "c.f"]],
)
def test_route_that_continues_after_a_none_stage_is_refused_at_once(client: palm.Client, route: list) -> None:
    with pytest.raises(BadRequest, match="shop.charge is declared `-> None`.*after="):
        client.enqueue(route, 7)


def test_route_of_names_that_continues_after_a_none_stage_fails_without_running() -> None:
    with simulate(Shop, name="shop") as sim:
        with pytest.raises(BadRequest, match="shop.ship would never run.*after="):
            sim.client().enqueue(["shop.charge", "shop.ship"], 7).result()
        filtered = sim.client().enqueue_many([Shop.check, Shop.ship, Shop.charge], [0, 7])
        assert [task.result() for task in filtered] == [None, None]


def test_sender_without_a_journal_is_refused(tmp_path: Path, monkeypatch, capsys) -> None:
    monkeypatch.setenv("XDG_STATE_HOME", str(tmp_path))
    monkeypatch.delenv("PALM_JOURNAL", raising=False)
    advice = "no journal is configured.*PALM_JOURNAL, --journal or Client"
    with closing(palm.Client()) as client:
        for method, *arguments in [
            (client.enqueue, "shop.ship", 3),
            (client.enqueue_many, "shop.ship", [1, 2]),
            (client.every, "@daily", "shop.ship"),
        ]:
            with pytest.raises(BadRequest, match=advice):
                method(*arguments)
    assert main(["tasks", "enqueue", "shop.ship", "4"]) != 0 and "no journal is configured" in capsys.readouterr().err
    assert not list(tmp_path.rglob("journal*"))


@in_loop
async def test_async_client_enqueues_in_a_with_block_without_a_registry(tmp_path: Path, caplog) -> None:
    async with palm.AsyncClient(f"127.0.0.1:{free_ports(1)[0]}", journal=tmp_path / "journal.db") as client:
        assert await (await client.enqueue("shop.ship", 1)).state == "waiting"
    assert caplog.text == ""


def test_timeout_holds_in_the_simulator_while_another_process_locks_the_journal() -> None:
    class Hog(palm.RegisteredServer):
        def lock(self, seconds: float) -> None:
            with sim.journal.transaction():
                time.sleep(seconds)

    with simulate(Hog, name="hog") as sim:
        sim.client().enqueue(Hog.lock, 8.0)
        sim.run(1)
        with pytest.raises(palm.JournalError, match="locked"):
            sim.client(timeout=3).enqueue(Hog.lock, 0.0)
        assert sim.client().enqueue(Hog.lock, 0.0).result() is None


def test_ls_says_if_it_leaves_tasks_out(tmp_path: Path, capsys) -> None:
    tasks = ["tasks", "--journal", f"sqlite:///{tmp_path}/journal.db"]
    for id in "ab":
        assert main([*tasks, "enqueue", "shop.ship", "--id", id, "--delay", "0"]) == 0
    capsys.readouterr()
    assert main([*tasks, "ls", "--limit", "2"]) == 0 and capsys.readouterr().err == ""
    assert main([*tasks, "ls", "--limit", "1"]) == 0
    printed = capsys.readouterr()
    assert [line.split()[0] for line in printed.out.splitlines()] == ["id", "b"] and "raise --limit" in printed.err


def test_enqueue_many_names_an_unknown_option(tmp_path) -> None:
    with palm.Client(journal=f"sqlite:///{tmp_path}/j.db") as client:
        with pytest.raises(TypeError, match=r"enqueue_many\(\) got an unexpected keyword argument 'id'.*ids"):
            client.enqueue_many("t.upper", ["x"], id="one")


@pytest.mark.parametrize(("method", "payload"), [("enqueue", "x"), ("enqueue_many", ["x"])])
def test_misspelt_option_of_the_async_client_names_the_called_method(method, payload) -> None:
    with Simulation() as sim:
        with pytest.raises(TypeError, match=rf"^{method}\(\) got an unexpected keyword argument 'dely'.*delay"):
            sim.complete(getattr(sim.async_client(), method)("t.upper", payload, dely=5))


def test_resume_fails_while_a_wider_pause_holds(tmp_path, monkeypatch, capsys) -> None:
    monkeypatch.setenv("PALM_JOURNAL", f"sqlite:///{tmp_path}/j.db")
    assert main(["tasks", "enqueue", "t.upper"]) == main(["tasks", "pause", "t"]) == 0
    assert main(["tasks", "resume", "t.upper"]) == 1
    assert "t.upper are still paused" in capsys.readouterr().err
    assert main(["tasks", "resume", "u"]) == main(["tasks", "resume", "t"]) == 0


def test_list_of_failed_tasks_says_how_many_were_cancelled(tmp_path, monkeypatch, capsys) -> None:
    monkeypatch.setenv("PALM_JOURNAL", f"sqlite:///{tmp_path}/j.db")
    assert main(["tasks", "enqueue", "t.upper", "--id", "a"]) == main(["tasks", "cancel", "a"]) == 0
    assert main(["tasks", "ls", "--state", "failed"]) == 0
    assert "includes 1 cancelled" in capsys.readouterr().err
