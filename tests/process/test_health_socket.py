"""Watching the socket of `palm health` does not hold up the server."""

from __future__ import annotations

import asyncio
import os
import tempfile
import threading

import pytest

from palm.process import health
from tests.support.aio import in_loop


@in_loop
async def test_event_loop_runs_while_the_temporary_folder_is_stalled(monkeypatch: pytest.MonkeyPatch) -> None:
    def stall(path: str) -> bool:
        if path == server.path:
            has_stalled.set()
            has_given_up.append(not has_answered.wait(30))
        return exists(path)

    exists, has_stalled, has_answered, has_given_up = os.path.exists, threading.Event(), threading.Event(), []
    with tempfile.TemporaryDirectory() as folder:
        monkeypatch.setattr(tempfile, "tempdir", folder)
        monkeypatch.setattr(health, "SOCKET_CHECK_INTERVAL_S", 0.01)
        server = health.ProbeServer("shop", "1", health.ProbeState)
        await server.start()
        monkeypatch.setattr(os.path, "exists", stall)
        try:
            assert await asyncio.to_thread(has_stalled.wait, 30) and not has_given_up
            [answer] = await asyncio.to_thread(health.check, "shop", 30)
            assert answer.is_ready
        finally:
            has_answered.set()
            server.close()
