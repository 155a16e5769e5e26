"""A named job does not take the attributes of a user's own sink for those of `Files`."""

import palm
from palm.named_jobs.connector import Output
from palm.testing import simulate
from tests.named_jobs.streams.test_windows import Timed


class Echo(palm.RegisteredServer):
    def echo(self, payload: bytes) -> bytes:
        return payload


class Archive(palm.Connector):
    replaces_folder = True

    def __init__(self) -> None:
        self.payloads: list[bytes] = []

    def write(self, output: Output) -> None:
        self.payloads += output.payloads


def test_own_sink_gets_no_warning_about_replacing_files(caplog) -> None:
    archive = Archive()
    with simulate(Echo, name="echo") as sim:
        sim.client().run("job", Timed([(2, b"a")]), "echo.echo", into=archive)
    assert archive.payloads == [b"a"] and "replace=True" not in caplog.text
