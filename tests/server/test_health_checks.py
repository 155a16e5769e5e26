"""`@palm.health_check`: an instance whose check fails gets no work, says why, and recovers by itself."""

from __future__ import annotations

import asyncio
import socket
import time
from collections import Counter
from collections.abc import Callable

import pytest

from palm import ButterflyServer, NoSuchFunction, RegisteredServer, WaitTimeout, health_check
from palm.core.route import RouteText
from palm.errors import BadRequest
from palm.runtime.user_code.lifecycle.health_checks import health_checks_of
from palm.testing import Simulation, simulate

ANSWER: dict[str, Callable[[], object]] = {}
"""What the check does, by host. It passes on hosts that have no entry."""


class Shop(RegisteredServer):
    @health_check(interval=0.5, timeout=1)
    def database(self):
        return ANSWER.get(socket.gethostname(), lambda: None)()

    def where(self, message):
        time.sleep(0.01)
        return socket.gethostname().encode()

    def slow(self, message):
        time.sleep(10)
        return message


class Shops(ButterflyServer):
    database, where = Shop.database, Shop.where


class Front(RegisteredServer):
    def echo(self, message):
        return message


@pytest.fixture(autouse=True)
def _forget() -> None:
    ANSWER.clear()


def refuse() -> None:
    raise ConnectionRefusedError("db7 is gone")


def states(sim: Simulation) -> list[tuple[str, str]]:
    return sorted((one.state, one.detail) for one in sim.client().survey() if one.instance.server == "shop")


@pytest.mark.parametrize(
    ("kind", "route"), [(Shop, "shop.where"), (Shop, ["front.echo", "shop.where"]), (Shops, "shop.where")], ids=str
)
def test_unhealthy_instance_gets_no_work_until_it_recovers(kind: type, route: RouteText) -> None:
    with simulate(kind, name="shop", instances=3) as sim:
        sim.serve(Front, name="front")
        client = sim.client()

        def hosts() -> set[str]:
            sim.run(2)
            return set(client.map([b""] * 30, route, returns=str))

        sick = min(hosts())
        ANSWER[sick] = refuse
        assert sick not in hosts()
        assert states(sim)[-1] == ("unhealthy", "health check database raised ConnectionRefusedError: db7 is gone")
        del ANSWER[sick]
        assert sick in hosts()


@pytest.mark.parametrize(
    ("answer", "detail"),
    [
        (lambda: True, ""),
        (object, ""),
        (lambda: False, "health check database returned False"),
        (lambda: "disk full", "health check database returned 'disk full'"),
        (lambda: time.sleep(60), "health check database did not finish within 1 s"),
    ],
)
def test_result_of_a_check_decides_the_state(answer: Callable[[], object], detail: str) -> None:
    with simulate(Shop, name="shop") as sim:
        ANSWER[sim.client().call("shop.where", b"", returns=str)] = answer
        sim.run(2)
        assert states(sim) == [("unhealthy" if detail else "idle", detail)]


def test_calls_wait_while_every_instance_is_unhealthy() -> None:
    """A caller that gives up learns the reason. One that waits is served after the recovery."""
    with simulate(Shop, name="shop") as sim:
        client = sim.client()
        ANSWER[client.call("shop.where", b"", returns=str)] = refuse
        sim.run(1)
        with pytest.raises(WaitTimeout, match="db7 is gone"):
            client.call("shop.where", b"", timeout=3)
        results = client.map([b""] * 10, "shop.where")
        sim.run(5)
        ANSWER.clear()
        assert len(list(results)) == 10


def test_instance_that_starts_unhealthy_never_runs_a_message() -> None:
    ran: Counter[bytes] = Counter()

    class Cold(RegisteredServer):
        @health_check
        async def warm(self):
            await asyncio.sleep(3)
            return False

        def work(self, message):
            ran[message] += 1

    with simulate(Front, name="front") as sim:
        results = sim.client().map([b"x"], "cold.work", timeout=10)
        sim.serve(Cold, name="cold")
        with pytest.raises(WaitTimeout):
            list(results)
    assert not ran


def test_check_that_waits_behind_a_long_function_does_not_time_out() -> None:
    with simulate(Shop, name="shop") as sim:
        results = sim.client().map([b"x"], "shop.slow")
        sim.run(5)
        assert [state for state, _ in states(sim)] == ["busy"] and list(results) == [b"x"]


def test_coroutine_that_times_out_is_cancelled_and_runs_again() -> None:
    class Remote(RegisteredServer):
        runs = 0

        @health_check(interval=3, timeout=1)
        async def ping(self):
            self.runs += 1
            await asyncio.sleep(3600 if self.runs == 1 else 0)

        def echo(self, message):
            return message

    with simulate(Remote, name="shop") as sim:
        sim.run(1.1)
        assert states(sim) == [("unhealthy", "health check ping did not finish within 1 s")]
        assert sim.client().call("shop.echo", b"x") == b"x"


def test_check_is_not_a_function_and_hides_no_method() -> None:
    """This holds even for a check with an optional argument. A method called `health_check` is an ordinary function."""

    class Named(RegisteredServer):
        @health_check
        def ping(self, verbose=False):
            return True

        def health_check(self, message):
            return message

    with simulate(Named, name="shop") as sim:
        assert sim.client().call("shop.health_check", b"x") == b"x"
        with pytest.raises(NoSuchFunction):
            sim.client().call("shop.ping", b"")


def test_misuse_of_the_decorator_is_refused() -> None:
    class Wrong(RegisteredServer):
        @health_check
        def ping(self, message):
            return True

    with pytest.raises(BadRequest, match=r"must take no arguments.*def ping\(self\)"):
        health_checks_of(Wrong())
    with pytest.raises(BadRequest, match="interval is 0"):
        health_check(interval=0)(refuse)
    with pytest.raises(BadRequest, match=r"interval=5"):
        health_check(5)
