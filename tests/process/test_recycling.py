"""How often a worker checks its `--max-messages` limit."""

from __future__ import annotations

import asyncio

import pytest

from palm.process.recycling import IDLE_POLL_S, MESSAGES_POLL_S, wait_for_message_limit
from tests.support.aio import in_loop


@in_loop
async def test_message_count_is_polled_rarely_only_while_it_does_not_change(monkeypatch: pytest.MonkeyPatch) -> None:
    pauses: list[float] = []

    async def record(seconds: float) -> None:
        pauses.append(seconds)

    monkeypatch.setattr(asyncio, "sleep", record)
    counts = iter([0] * 100 + [1, 2, 3, 3])
    assert "3 messages" in await wait_for_message_limit(lambda: next(counts), 3)
    assert pauses[0] == MESSAGES_POLL_S and pauses[-3:] == [IDLE_POLL_S, MESSAGES_POLL_S, MESSAGES_POLL_S]
