"""A flood from a peer that has since disconnected does not crash the process."""

from __future__ import annotations

import sys

from tests.support import forked

NON_READING_SERVER = """
import asyncio, time, zmq
from palm.net.zmq.transport import TransportSettings, ZmqTransport
from palm.ports.transport import Peer

async def main():
    seen = []
    transport = ZmqTransport(Peer("reads-nothing-for-long"), TransportSettings(high_water_frames=5))
    transport.start(lambda arrivals: seen.extend(frame for arrival in arrivals for frame in arrival.frames))
    with zmq.Context() as context, context.socket(zmq.DEALER) as hasty:
        hasty.linger, hasty.sndhwm, hasty.routing_id = 100, 0, b"hasty-and-soon-gone"
        hasty.connect(transport.bind())
        for _ in range(20_000):
            hasty.send(bytes(1024))
        time.sleep(0.2)
    time.sleep(1.6)  # the loop stands still, as under a function that keeps the GIL; heartbeats do not
    await asyncio.sleep(0.2)
    print(len(seen) > 0)
    await transport.aclose()

asyncio.run(main())
"""


def test_full_pipe_from_a_disconnected_peer_does_not_abort_the_process() -> None:
    """libzmq aborts at the first heartbeat on a connection that broke while its incoming pipe was full."""
    ran = forked.run([sys.executable, "-c", NON_READING_SERVER], capture_output=True, text=True, timeout=60)
    assert (ran.returncode, ran.stdout) == (0, "True\n"), ran.stderr
