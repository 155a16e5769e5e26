"""A supervisor names the subprocesses that outlive a worker, and leaves them running."""

from __future__ import annotations

import asyncio
import os
import signal
import subprocess
import sys
import threading
from pathlib import Path

import pytest

import palm
from palm.process.launch import Launch
from palm.process.orphans import warn_of_orphans
from palm.process.worker import Worker
from tests.support.cluster import is_alive
from tests.support.forking_cluster import forking_cluster

SERVER = """
import subprocess, sys, palm

def start():
    return subprocess.Popen([sys.executable, "-IS", "-c", "import time; time.sleep(100)", "--password=secret"]).pid

class Video(palm.RegisteredServer):
    def plain(self, payload) -> int:
        return start()

    @palm.function(process=True)
    def child(self, payload) -> int:
        return start()
"""


@pytest.mark.parametrize("is_killed", [False, True], ids=["drained", "killed"])
def test_only_the_subprocesses_that_outlive_the_worker_are_logged(tmp_path: Path, is_killed: bool) -> None:
    (tmp_path / "video.py").write_text(SERVER)
    with forking_cluster() as real, palm.Client(real.endpoint) as client:
        server = real.serve("--workers", "1", script=str(tmp_path / "video.py"))
        orphan, contained = (int(client.call(f"video.{name}", b"")) for name in ("plain", "child"))
        try:
            if is_killed:
                os.kill(client.instances()[0].pid, signal.SIGKILL)
                server.wait_for("serves at", times=2)
            server.process.send_signal(signal.SIGTERM)
            server.wait()
            [line] = [line for line in server.output.splitlines() if "still running" in line]
            assert f"pid {orphan} (python" in line and "process=True" in line
            assert f"pid {contained} " not in line and "secret" not in line
            assert is_alive(orphan) and not is_alive(contained)
        finally:
            os.kill(orphan, signal.SIGKILL)


def test_exit_is_known_before_the_report_on_orphans_has_ended(monkeypatch) -> None:
    may_report = threading.Event()
    monkeypatch.setattr("palm.process.worker.warn_of_orphans", lambda pid: may_report.wait(60))

    async def main() -> None:
        worker = Worker.start(Launch((sys.executable, "-IS", "-c", ""), "", {}))
        assert await asyncio.wait_for(worker.wait_for_exit(), 30) == 0
        assert not worker.orphans_reported.is_set()
        may_report.set()
        await worker.orphans_reported.wait()

    asyncio.run(main())


def test_name_of_an_orphan_cannot_split_its_line(tmp_path: Path, monkeypatch) -> None:
    lines, program = [], tmp_path / "a\nb\u202e"
    program.symlink_to("/bin/sh")
    monkeypatch.setattr("palm.process.orphans.GRACE_S", 0)
    monkeypatch.setattr("palm.process.orphans.say", lambda text, level: lines.append(text))
    pipes = {"stdin": subprocess.PIPE, "stdout": subprocess.PIPE}
    with subprocess.Popen([program, "-c", "echo; read line"], start_new_session=True, **pipes) as orphan:
        orphan.stdout.readline()
        warn_of_orphans(orphan.pid)
    assert rf"pid {orphan.pid} (a\nb\u202e)" in lines[0]
