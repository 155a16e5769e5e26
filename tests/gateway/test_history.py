"""The dashboard's history of the last hour, across restarts of the gateway."""

from __future__ import annotations

import asyncio
import json
import os
import signal
import urllib.request
from pathlib import Path
from typing import Any

import pytest

from palm import AsyncClient
from palm.core.message import FunctionCounts
from palm.gateway.history import MINUTES, History
from palm.gateway.watch import ClusterWatch
from tests.gateway.conftest import Served, gateway
from tests.support.aio import in_loop
from tests.support.cluster import cluster, wait_until

NOON = 29_000_000 * 60.0


def totals(ended: int, failed: int = 0) -> dict[tuple[str, str], FunctionCounts]:
    return {("letters", "f"): FunctionCounts("f", ended, failed, 0, 0, 0, ())}


def minutes(history: History, now_s: float) -> dict[int, Any]:
    return {int(at) - int(NOON // 60): one for at, one in json.loads(history.as_json(now_s)).items()}


def test_each_minute_records_how_long_it_was_observed(tmp_path: Path) -> None:
    """Rates are right if the gateway starts in the middle of a minute. Minutes older than an hour are dropped."""
    history = History(tmp_path / "hour")
    for at_s, ended, failed in ((50, 1000, 9), (55, 1010, 9), (70, 1010, 9), (80, 1025, 12)):
        history.record(totals(ended, failed), NOON + at_s)
    first, second = minutes(history, NOON + 80).values()
    assert first == {"seen_s": 5.0, "functions": {"letters.f": [10, 0]}}
    assert second == {"seen_s": 25.0, "functions": {"letters.f": [15, 3]}}
    assert list(minutes(history, NOON + 60 * MINUTES)) == [1]


def test_a_gateway_continues_the_previous_history(tmp_path: Path) -> None:
    """The time between the two gateways stays empty. An unreadable file only loses its own contents."""
    path = tmp_path / "new/hour"
    before = History(path)
    for at_s, ended in ((0, 0), (10, 7)):
        before.record(totals(ended), NOON + at_s)
    before.save(before.as_json(NOON + 10))
    after = History(path)
    for at_s, ended in ((30, 0), (40, 2)):
        after.record(totals(ended), NOON + at_s)
    assert minutes(after, NOON + 40) == {0: {"seen_s": 20.0, "functions": {"letters.f": [9, 0]}}}
    for damaged in (b"", b"{", b'{"1": 5}', b"\xff"):
        path.write_bytes(damaged)
        assert minutes(History(path), NOON) == {}


def test_history_survives_restarts(monkeypatch: pytest.MonkeyPatch, tmp_path: Path) -> None:
    """Uses real processes: one gateway is stopped, and one is killed."""
    monkeypatch.setenv("PALM_DLQ", str(tmp_path))

    def ended(served: Served) -> int:
        with urllib.request.urlopen(f"{served.url}/hour", timeout=20) as answer:
            counts = [one["functions"].get("letters.echo", [0, 0]) for one in json.load(answer).values()]
        return sum(count for count, _ in counts)

    def saved_count() -> int:
        saved = json.loads((tmp_path / "hour-palm.json").read_text())
        return sum(one["functions"].get("letters.echo", [0])[0] for one in saved.values())

    with cluster() as made:
        made.serve()
        for number, end in enumerate((signal.SIGTERM, signal.SIGKILL, signal.SIGTERM)):
            served = gateway(made)
            assert ended(served) == 100 * number
            urllib.request.urlopen(f"{served.url}/metrics", timeout=20).read()  # it has seen the cluster
            urllib.request.urlopen(f"{served.url}/job/letters.echo", b"x\n" * 100, timeout=20).read()
            urllib.request.urlopen(f"{served.url}/metrics", timeout=20).read()
            wait_until(lambda: ended(served) == 100 * (number + 1), 30, lambda: f"{ended(served)}")  # noqa: B023
            if end == signal.SIGKILL:
                wait_until(lambda: saved_count() == 100 * (number + 1), 30, lambda: f"{saved_count()}")  # noqa: B023
            served.gateway.process.send_signal(end)
            assert served.gateway.wait() == (0 if end == signal.SIGTERM else -end)
            assert served.gateway.output.count("\n") == 1, served.gateway.output


@in_loop
async def test_a_cancelled_write_finishes_before_the_next(tmp_path: Path) -> None:
    """Otherwise its thread, which keeps running, would race with the final write at shutdown."""
    path = tmp_path / "hour"
    os.mkfifo(path.with_suffix(f".{os.getpid()}"))  # a write waits for its reader
    watch = ClusterWatch(AsyncClient("127.0.0.1:1"), History(path))
    first = asyncio.create_task(watch.aclose())
    await asyncio.sleep(0)
    first.cancel()
    last = asyncio.create_task(watch.aclose())
    done, _ = await asyncio.wait({last}, timeout=0.05)
    assert not done
    assert await asyncio.to_thread(path.with_suffix(f".{os.getpid()}").read_bytes) == b"{}"
    await last
    assert path.read_bytes() == b"{}"
