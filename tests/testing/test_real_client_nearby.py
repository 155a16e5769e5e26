"""A real client that is open in the test process is not mistaken for a simulated server's I/O."""

import posix  # the sandbox patches `os`
import sys
import warnings
from concurrent.futures import ThreadPoolExecutor

import pytest

from palm import Client, RegisteredServer
from palm.ports.transport import DIALED_PORTS
from palm.testing import simulate
from tests.support.cluster import cluster


@pytest.mark.long
@pytest.mark.skipif(sys.platform != "linux", reason="descriptors are only watched on Linux")
def test_real_client_may_connect_and_send_while_a_simulated_server_runs():
    started, finished = posix.eventfd(0), posix.eventfd(0)

    class Waits(RegisteredServer):
        def wait(self, payload):
            posix.eventfd_write(started, 1)
            posix.eventfd_read(finished)
            return payload

    def use(client):
        posix.eventfd_read(started)
        try:
            return client.call("letters.echo", b"real"), len(client.instances())
        finally:
            posix.eventfd_write(finished, 1)

    before = set(DIALED_PORTS)
    with cluster() as real, ThreadPoolExecutor(1) as pool:
        real.serve("--name", "letters")
        with Client(real.endpoint, timeout=60) as client:
            client.connect()
            for _ in "connects", "reuses its connection":
                used = pool.submit(use, client)
                with warnings.catch_warnings(action="error"), simulate(Waits, name="waits") as sim:
                    sim.client().call("waits.wait", b"")
                assert used.result() == (b"real", 1)
    assert set(DIALED_PORTS) <= before
    posix.close(started)
    posix.close(finished)
