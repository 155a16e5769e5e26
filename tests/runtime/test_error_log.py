"""Exceptions in user code name their file and line, and reach the server's log without flooding it."""

from __future__ import annotations

import asyncio
import logging
import re
import time
from collections.abc import AsyncIterator, Iterator
from typing import Any

import pytest

import palm
from palm import HandlerFailed, ReduceServer, RegisteredServer, ScatterGatherServer
from palm.core.message import Failure
from palm.runtime.user_code.error_log import ErrorLog
from palm.testing import simulate


def sell(payload: object) -> Any:
    raise KeyError(payload)  # the line that `LINE` refers to


LINE = sell.__code__.co_firstlineno + 1


class Work(RegisteredServer):
    def plain(self, payload: bytes) -> bytes:
        return sell(payload)

    def typed(self, payload: int) -> int:
        return sell(payload)

    def many(self, payload: bytes) -> Iterator[bytes]:
        yield payload
        yield sell(payload)

    def many_typed(self, payload: int) -> Iterator[int]:
        yield payload
        yield sell(payload)

    async def later(self, payload: bytes) -> bytes:
        return sell(payload)

    async def many_later(self, payload: int) -> AsyncIterator[int]:
        yield payload
        yield sell(payload)

    @palm.function(process=True)
    def in_child(self, payload: bytes) -> bytes:
        return sell(payload)

    @palm.function(batch=2, retries=1)
    def together(self, payloads: list[int]) -> list[int]:
        return sell(payloads)


class Scattered(ScatterGatherServer):
    def scatter(self, payload: bytes) -> Iterator[bytes]:
        yield sell(payload) if payload == b"1" else payload

    def part(self, payload: bytes) -> bytes:
        return sell(payload) if payload == b"2" else payload

    def gather(self, results: tuple[int, ...]) -> int:
        return sell(results)


class Folded(ReduceServer):
    def key(self, payload: int) -> int:
        return sell(payload) if payload == 7 else 0

    def add(self, one: int, other: int) -> int:
        return sell(one)


RAISES = [(Work, name, [b"1"]) for name, member in vars(Work).items() if callable(member)]
RAISES += [(Scattered, "part", [payload]) for payload in (b"1", b"2", b"3")]
RAISES += [(Folded, "add", [b"7"]), (Folded, "add", [b"1", b"2"])]


@pytest.mark.parametrize(("kind", "function", "payloads"), RAISES)
def test_error_names_the_users_file_and_line(kind: type[Any], function: str, payloads: list[bytes]) -> None:
    """The location is where it was raised, and PALM's own frames are omitted."""
    with simulate(kind, name="work", seed=1) as sim:
        results = list(sim.client().map(payloads, f"work.{function}", errors="yield"))
        [error] = [one for one in results if isinstance(one, HandlerFailed)]
        assert error.place == f"{__file__}, line {LINE}" and "palm/runtime" not in error.remote_traceback


class Slow(RegisteredServer):
    @palm.function(timeout=0.5)
    async def later(self, payload: bytes) -> bytes:
        await asyncio.sleep(60)
        return payload

    @palm.function(timeout=0.5)
    def plain(self, payload: bytes) -> bytes:
        time.sleep(2)
        return payload


@pytest.mark.parametrize("function", ["later", "plain"])
def test_log_names_the_function_that_timed_out(function: str, caplog: pytest.LogCaptureFixture) -> None:
    """The log has the same error as the caller, and not the coroutine's cancellation."""
    with simulate(Slow, name="slow", seed=1) as sim:
        with pytest.raises(HandlerFailed, match="ran longer than its timeout of 0.5 s"):
            sim.client().call(f"slow.{function}", b"x")
        sim.run(5)
    [record] = caplog.records
    assert record.getMessage().startswith(f"slow.{function} raised TimeoutError")
    assert "ran longer than its timeout of 0.5 s" in record.getMessage()


def test_each_location_is_logged_once_in_ten_seconds(caplog: pytest.LogCaptureFixture) -> None:
    """The next line gives the number of repeats. A new location is logged at once."""
    clock = iter((0, 0, 1, 2, 10_000_000_000, 10_000_000_001))
    error_log = ErrorLog(lambda: next(clock))
    failure = Failure("HANDLER_RAISED", "KeyError", "'x'", "Traceback:\nKeyError: 'x\x1b[2J'", "shop", "price")
    for line in (3, 4, 3, 3, 3, 3):
        error_log.log_failure(failure, f"shop.py:{line}")
    assert [record.getMessage().splitlines()[0] for record in caplog.records] == [
        "shop.price raised KeyError",
        "shop.price raised KeyError",
        "shop.price raised KeyError, 2 more times since this was last logged",
    ]
    assert caplog.records[0].levelno == logging.ERROR and "\x1b" not in caplog.text
    assert "Traceback:" in caplog.text and vars(caplog.records[0])["palm_thrown"].kind == "KeyError"


def test_only_recent_locations_are_remembered(monkeypatch: pytest.MonkeyPatch) -> None:
    """User code may raise at any number of locations."""
    monkeypatch.setattr("palm.runtime.user_code.error_log.MAX_LOCATIONS", 2)
    error_log = ErrorLog(lambda: 0)
    for line in range(10):
        error_log.log_failure(Failure("HANDLER_RAISED", "KeyError", "'x'", "", "shop", "price"), f"shop.py:{line}")
        assert 1 <= len(error_log._last_logged) <= 2


def test_sender_errors_are_not_logged(caplog: pytest.LogCaptureFixture) -> None:
    """Any sender could otherwise flood the log."""
    with simulate(Work, name="work", seed=1) as sim:
        with pytest.raises(palm.MessageFailed, match="cannot read its payload as int"):
            sim.client().call("work.typed", b"x")
    assert not caplog.records


def test_log_names_the_message_and_the_try(caplog: pytest.LogCaptureFixture) -> None:
    """For a batch it names the job instead. The last try is always logged."""
    with simulate(Work, name="work", seed=1) as sim:
        for function, payloads in (("plain", [b"1"]), ("together", [b"1"]), ("together", [b"1", b"2"])):
            assert len(list(sim.client().map(payloads, f"work.{function}", errors="yield"))) == len(payloads)
            sim.run(11)
    messages = [re.sub(" of job [^,]*", "", record.getMessage().splitlines()[0]) for record in caplog.records]
    assert messages == [
        "work.plain raised KeyError at message 0",
        "work.together raised KeyError at message 0, in try 1 of 2",
        "work.together raised KeyError at message 0, in try 2 of 2",
        "work.together raised KeyError in a batch, in try 1 of 2",
        "work.together raised KeyError at message 0, in try 2 of 2",
    ]
