"""The three bugs that `explore` finds in examples/testing/shop.py also happen on real processes, and the fixes hold.

Each test sends SIGKILL at the point that `explore` names, and then starts another instance.
"""

from __future__ import annotations

import json
import signal
import socket
import sqlite3
import subprocess
import threading
from collections.abc import Callable, Iterator
from contextlib import closing, suppress
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path

import pytest
import redis

from palm import Client, HandlerFailed
from tests.support.cluster import cluster, wait_until
from tests.support.tools import require

SHOP = Path(__file__).parents[2] / "examples" / "testing" / "shop.py"

pytestmark = pytest.mark.long
versions = pytest.mark.parametrize("prefix", ["", "Fixed"], ids=["buggy", "fixed"])


@pytest.fixture
def redis_server(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> Iterator[tuple[redis.Redis, subprocess.Popen[bytes]]]:
    require("redis")
    with socket.create_server(("127.0.0.1", 0)) as free:
        port = free.getsockname()[1]
    options = ["--port", str(port), "--bind", "127.0.0.1", "--save", ""]
    process = subprocess.Popen(["redis-server", *options], cwd=tmp_path, stdout=subprocess.DEVNULL)
    monkeypatch.setenv("REDIS_URL", f"redis://127.0.0.1:{port}")
    client = redis.Redis(host="127.0.0.1", port=port)

    def is_up() -> bool:
        with suppress(redis.ConnectionError):
            return bool(client.ping())
        return False

    try:
        wait_until(is_up, 30, lambda: "redis-server did not start")
        yield client, process
    finally:
        client.close()
        process.kill()
        process.wait()


def send_and_kill(
    server: str, function: str, when: Callable[[], object], then: Callable[[], object] = lambda: None
) -> object:
    """Send one message, kill its instance once `when()` is true, and return the outcome from the next instance."""
    with cluster() as processes:
        first = processes.serve("--name", "shop", script=f"{SHOP}:{server}")
        with Client(etcd=processes.endpoint) as client:
            results = client.map(["order-1"], f"shop.{function}", errors="yield", timeout=60)
            wait_until(lambda: bool(when()), 30, lambda: first.output)
            first.kill()
            then()
            processes.serve("--name", "shop", script=f"{SHOP}:{server}")
            return next(results)


@versions
def test_a_kill_after_the_charge_charges_twice(prefix: str, monkeypatch: pytest.MonkeyPatch) -> None:
    charges, killed = {}, threading.Event()

    class Bank(BaseHTTPRequestHandler):
        def do_POST(self) -> None:
            body = json.loads(self.rfile.read(int(self.headers["Content-Length"])))
            charges.setdefault(self.headers["Idempotency-Key"], body["order"])
            killed.wait(30)
            with suppress(OSError):  # the first caller is dead
                self.send_response_only(204)
                self.end_headers()

    with ThreadingHTTPServer(("127.0.0.1", 0), Bank) as bank:
        threading.Thread(target=bank.serve_forever, daemon=True).start()
        monkeypatch.setenv("BANK_URL", f"http://127.0.0.1:{bank.server_port}")
        try:
            assert send_and_kill(f"{prefix}Payments", "charge", lambda: charges, killed.set) == b"order-1"
        finally:
            bank.shutdown()
    assert list(charges.values()) == ["order-1"] * (1 if prefix else 2)


@versions
def test_a_kill_after_the_commit_loses_the_event(
    prefix: str,
    redis_server: tuple[redis.Redis, subprocess.Popen[bytes]],
    tmp_path: Path,
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    bus, process = redis_server
    monkeypatch.setenv("ORDERS_DB", str(tmp_path / "orders.db"))

    def rows() -> object:
        with closing(sqlite3.connect(tmp_path / "orders.db")) as sql:
            return sql.execute("SELECT id FROM orders").fetchall()

    process.send_signal(signal.SIGSTOP)  # holds the instance in its handshake with Redis, between commit and push
    assert send_and_kill(f"{prefix}Orders", "place", rows, lambda: process.send_signal(signal.SIGCONT)) == b"order-1"
    assert bus.lrange("placed", 0, -1) == ([b"order-1"] if prefix else [])


@versions
def test_a_kill_while_the_lock_is_held_blocks_the_report(
    prefix: str, redis_server: tuple[redis.Redis, subprocess.Popen[bytes]]
) -> None:
    outcome = send_and_kill(f"{prefix}Reports", "build", lambda: redis_server[0].exists("lock:order-1"))
    assert outcome == b"order-1" if prefix else isinstance(outcome, HandlerFailed) and outcome.kind == "LockError"
