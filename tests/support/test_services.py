"""The servers of a test run leave nothing behind."""

from __future__ import annotations

import os
import signal
import sys
from pathlib import Path

from tests.support import forked
from tests.support.cluster import wait_until

KILLED_RUN = """
import os, pathlib, shutil, sys, time, psutil
from tests.support import services

folder, path = map(pathlib.Path, sys.argv[1:])
shutil.copytree(os.environ["PATH"], path, symlinks=True)
os.environ["PATH"] = str(path)
watchdog = psutil.Process(services._spawn(["sleep", "600"], folder, "KILL").pid)
while {child.name() for child in watchdog.children()} != {"sleep", "tail"}:
    time.sleep(0.01)
shutil.rmtree(path)
os.kill(os.getpid(), 9)
"""


def test_folder_of_a_server_is_removed_after_the_run_and_its_path_are_gone(tmp_path: Path) -> None:
    (folder := tmp_path / "server").mkdir()
    environment = {name: value for name, value in os.environ.items() if name != "PALM_TEST_MAIN_PID"}
    command = [sys.executable, "-c", KILLED_RUN, folder, tmp_path / "bin"]
    assert forked.run(command, env=environment, timeout=120).returncode == -signal.SIGKILL
    wait_until(lambda: not folder.exists(), 60, (folder / "log").read_text)
