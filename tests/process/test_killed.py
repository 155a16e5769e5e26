"""On real processes, a killed instance's work moves elsewhere at once, and a killed leader is replaced."""

from __future__ import annotations

import os
import signal
import threading
import time
from pathlib import Path

import pytest

from palm import Client
from palm.core.backoff import Backoff
from tests.support.cluster import cluster

SERVER = """
import os, time
from palm import {kind}
from palm.net.etcd.registry import EtcdRegistry

grant = EtcdRegistry.grant
EtcdRegistry.grant = lambda registry, ttl_s: grant(registry, 600)

class Killed({kind}):
    def work(self, message):
        if message:
            with open(message.decode(), "a") as file:
                file.write(f"{{os.getpid()}}\\n")
            time.sleep(0.5)
        return message
"""


@pytest.mark.parametrize("kind", ["RegisteredServer", "ButterflyServer"])
def test_work_of_a_killed_process_is_redelivered_at_once(
    kind: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    """The lease and the resend timeout are both ten minutes here, so neither is the trigger. `tests/sim/test_killed.py`
    measures the delay.
    """
    monkeypatch.setattr("palm.core.client.timeouts.RESEND_AFTER", Backoff(600 * 10**9, 600 * 10**9))
    script, ran = tmp_path / "killed.py", tmp_path / "ran"
    script.write_text(SERVER.format(kind=kind))
    ran.touch()
    with cluster() as made, Client(made.endpoint, timeout=60) as client:
        for _ in range(3):
            made.serve(script=str(script))
        for _ in range(3):
            client.call("killed.work", b"")

        def kill() -> None:
            while not ran.read_text().endswith("\n"):
                time.sleep(0.01)
            os.kill(int(ran.read_text()), signal.SIGKILL)

        threading.Thread(target=kill).start()
        assert client.call("killed.work", str(ran).encode()) == str(ran).encode()
    assert len(ran.read_text().split()) == 2
