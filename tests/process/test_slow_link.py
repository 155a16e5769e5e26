"""On real processes, messages and store values that take seconds to cross a slow link."""

from __future__ import annotations

import asyncio
import signal
import threading
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

from palm import Client
from tests.support.cluster import cluster
from tests.support.etcd import free_ports
from tests.support.proxy import LinkProxy

SERVER = """
from palm import RegisteredServer

class Sizes(RegisteredServer):
    def of(self, message):
        return b"%d" % len(message)
"""
RATE = 1_500_000
SIZES = [4_000_000, *[1_000_000] * 6]


@contextmanager
def slow(target: str) -> Iterator[LinkProxy]:
    """Run a 12 Mbit/s proxy to `target` on its own event loop."""
    proxy, loop = LinkProxy(target), asyncio.new_event_loop()
    proxy.rate = RATE
    thread = threading.Thread(target=loop.run_forever)
    thread.start()
    loop.call_soon_threadsafe(proxy.start)
    try:
        yield proxy
    finally:
        asyncio.run_coroutine_threadsafe(proxy.aclose(), loop).result()
        loop.call_soon_threadsafe(loop.stop)
        thread.join()
        loop.close()


def test_large_messages_cross_a_slow_link_once(tmp_path: Path) -> None:
    """The first takes 2.7 s and all take 7 s, which exceeds the heartbeat and resend timeouts. The connection holds,
    nothing is resent, and small calls from this and another client pass meanwhile.
    """
    script = tmp_path / "sizes.py"
    script.write_text(SERVER)
    [port] = free_ports(1)
    with cluster() as made, slow(f"127.0.0.1:{port}") as proxy:
        made.serve("--ip", "127.0.0.1", "--port", str(port), "--advertise", proxy.endpoint, script=str(script))
        with Client(made.endpoint, timeout=60) as client, Client(made.endpoint, timeout=60) as other:
            assert other.call("sizes.of", b"small") == b"5"
            results = client.map(map(bytes, SIZES), "sizes.of")
            first = next(results)
            assert other.call("sizes.of", b"small") == b"5"
            assert client.call("sizes.of", b"small") == b"5"
            assert proxy.bytes_to_server < sum(SIZES), "it passed some of the job's messages"
            assert [first, *results] == [b"%d" % size for size in SIZES]
            client.call("sizes.of", b"behind whatever was sent before")
        assert proxy.connections == 2
        assert proxy.bytes_to_server < sum(SIZES) + 500_000


def test_large_value_is_replicated_once_over_a_slow_link(tmp_path: Path) -> None:
    """The transfer takes 2.7 s, which exceeds the reply timeout. The leader waits, and drains once the other replica
    has the data.
    """
    script = tmp_path / "sizes.py"
    script.write_text(SERVER)
    [port] = free_ports(1)
    with cluster() as made, slow(f"127.0.0.1:{port}") as proxy:
        first = made.serve(script=str(script))
        with Client(made.endpoint, timeout=60) as client:
            store = client.store("sizes")
            store.put("large", bytes(SIZES[0]))
            made.serve("--ip", "127.0.0.1", "--port", str(port), "--advertise", proxy.endpoint, script=str(script))
            first.process.send_signal(signal.SIGTERM)
            first.wait(60)
            assert store.get("large") == bytes(SIZES[0])
        assert proxy.bytes_to_server < SIZES[0] + 500_000
