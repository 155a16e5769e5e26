"""A stream of sampled results survives a pause of the previous release's instance, but not its death."""

from __future__ import annotations

import os
import signal
from pathlib import Path

import pytest

import palm
from tests.released.trees import PREVIOUS, released
from tests.support.cluster import cluster, wait_until

__all__ = ["released"]  # a fixture

SERVER = """
import os, pathlib, time
import palm

class Chat(palm.RegisteredServer):
    def answer(self, folder):
        folder, pid = pathlib.Path(folder.decode()), os.getpid()
        try:
            yield b"%d" % pid
            time.sleep(0.1)  # lets the result leave first
            (folder / f"{pid}.began").touch()
            while not (folder / f"{pid}.finish").exists():
                time.sleep(0.05)
                yield b"%d" % pid
        finally:
            (folder / f"{pid}.closed").touch()
"""


@pytest.mark.long
@pytest.mark.parametrize("release", [PREVIOUS])
@pytest.mark.parametrize("is_killed", [False, True])
def test_reader_follows_the_first_run_while_it_can_finish(released: str, is_killed: bool, tmp_path: Path) -> None:
    script = tmp_path / "chat.py"
    script.write_text(SERVER)
    with cluster() as deployment, palm.Client(deployment.endpoint) as client:
        servers = [deployment.start("run", str(script), script=released) for _ in range(2)]
        for server in servers:
            server.wait_for("serves at")
        results = client.stream("chat.answer", os.fsencode(tmp_path))
        received = [int(next(results))]
        first, second = sorted(servers, key=lambda server: server.pid != received[0])

        # The registry is stopped too, so that the lease outlasts the pause however slow this machine is.
        deployment.registry.process.send_signal(signal.SIGSTOP)
        first.process.send_signal(signal.SIGSTOP)
        wait_until((tmp_path / f"{second.pid}.began").exists, 60, lambda: "no second run has begun")
        first.process.send_signal(signal.SIGCONT)

        if is_killed:
            first.kill()
            with pytest.raises(palm.MessageFailed, match="its results differ"):
                received.extend(map(int, results))
        else:
            (tmp_path / f"{first.pid}.finish").touch()
            received.extend(map(int, results))
        assert set(received) == {first.pid}
        wait_until((tmp_path / f"{second.pid}.closed").exists, 60, lambda: "the second run is still open")
        deployment.registry.process.send_signal(signal.SIGCONT)
