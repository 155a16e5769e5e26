"""`stream` on real processes. The function waits for its caller after each result, so buffering would deadlock."""

from __future__ import annotations

from collections.abc import Iterator
from pathlib import Path

import pytest

from palm import AsyncClient, Client
from tests.support.aio import in_loop
from tests.support.cluster import Cluster, cluster, wait_until

CHAT = str(Path(__file__).parents[1] / "support" / "chat.py")
FUNCTIONS = ["answer", "answer_async", "answer_in_child"]


@pytest.fixture(scope="module")
def chat() -> Iterator[Cluster]:
    with cluster() as real_cluster:
        real_cluster.serve(script=CHAT)
        yield real_cluster


@pytest.mark.parametrize("function", FUNCTIONS)
def test_results_arrive_while_the_function_is_running(chat: Cluster, function: str) -> None:
    """This holds for every way of running a function."""
    with Client(chat.endpoint) as client:
        received = []
        for result in client.stream(f"chat.{function}", function, returns=str, timeout=30):
            received.append(result)
            client.store("chat").put(result, b"heard")
        assert received == [f"{function} {index}" for index in range(3)]


@in_loop
async def test_async_client_streams_results(chat: Cluster) -> None:
    async with AsyncClient(chat.endpoint) as client:
        received = []
        async for result in client.stream("chat.answer", "hello", returns=str, timeout=30):
            received.append(result)
            await client.store("chat").put(result, b"heard")
        assert received == ["hello 0", "hello 1", "hello 2"]


def test_stopping_cancels_the_message(chat: Cluster) -> None:
    """The function sees the cancellation."""
    with Client(chat.endpoint) as client:
        for result in client.stream("chat.answer", b"enough", timeout=30):
            assert result == b"enough 0"
            break
        store = client.store("chat")
        wait_until(lambda: store.get("cancelled") == b"enough", 30, lambda: "the function still waits for its caller")
