"""A timeout that passes before the client has read a server's instances from the registry."""

import pytest

from palm import NoSuchServer, RegisteredServer, WaitTimeout
from palm.testing import simulate


class Echo(RegisteredServer):
    def echo(self, message):
        return message


def test_job_for_a_running_server_can_continue() -> None:
    with simulate(Echo, name="echo") as sim, sim.client() as client:
        results = client.map([b"x"], "echo.echo", timeout=1e-5)
        with pytest.raises(WaitTimeout):
            next(results)
        sim.run(1)
        assert next(results) == b"x"


@pytest.mark.parametrize("route, error", [("echo.echo", WaitTimeout), ("nobody.echo", NoSuchServer)])
def test_call_blames_only_a_server_that_is_missing(route, error) -> None:
    with simulate(Echo, name="echo") as sim, sim.client() as client, pytest.raises(error):
        client.call(route, b"x", timeout=1e-5)
