"""Messages queued behind a slow one move to an idle instance, whichever of the function's queues they are in."""

from __future__ import annotations

import os
import time

import pytest

import palm
from palm import FateUnknown, RegisteredServer
from palm.testing import simulate


def work(message: bytes) -> bytes:
    time.sleep(5 if message == b"long" else 0.01)
    return message


class Uneven(RegisteredServer):
    def plain(self, message):  # type: ignore[no-untyped-def]
        return work(message)

    @palm.function(retries=1)
    def retried(self, message):  # type: ignore[no-untyped-def]
        return work(message)

    @palm.function(process=True)
    def in_child(self, message):  # type: ignore[no-untyped-def]
        return work(message)

    @palm.function(process=True, concurrency=2)
    def single(self, message):  # type: ignore[no-untyped-def]
        return work(message) if message else message

    @palm.function(process=True, concurrency=2, batch=2)
    def batched(self, messages):  # type: ignore[no-untyped-def]
        return [self.single(message) for message in messages]

    @palm.function(process=True, at_most_once=True)
    def once(self, message):  # type: ignore[no-untyped-def]
        if message:
            os._exit(9)
        return message


@pytest.mark.parametrize("function", ["plain", "retried", "in_child"])
def test_slow_message_ends_last(function: str) -> None:
    """Messages that were sent to its instance move to the other one."""
    with simulate(Uneven, name="uneven", instances=2) as sim:
        results = list(sim.client().map([b"long"] + [b""] * 40, f"uneven.{function}"))
        assert results == [b""] * 40 + [b"long"]


@pytest.mark.parametrize("function", ["single", "batched"])
def test_unstarted_messages_move_to_an_idle_child(function: str) -> None:
    with simulate(Uneven, name="uneven", service_s=0.0001) as sim:
        client = sim.client()
        both = client.map([b"short"] * 60 + [b""] * 200, f"uneven.{function}")
        assert len(list(both)) == 260, "the warm-up job lost messages"
        results = client.submit(client.job([b"long"] + [b""] * 20, f"uneven.{function}"))
        began = sim.now
        assert [next(results) for _ in range(18)] == [b""] * 18 and sim.now - began < 1


def test_only_the_message_that_a_child_started_has_unknown_fate() -> None:
    """Other messages handed to that child are delivered."""
    with simulate(Uneven, name="uneven", service_s=0.0001) as sim:
        client = sim.client()
        assert len(list(client.map([b""] * 200, "uneven.once"))) == 200
        results = list(client.submit(client.job([b"dies"] + [b""] * 20, "uneven.once", errors="yield")))
        [lost] = [result for result in results if result != b""]
        assert isinstance(lost, FateUnknown) and len(results) == 21
