"""Child processes exit when their parent does."""

from __future__ import annotations

import subprocess
import sys
from pathlib import Path

import pytest

from palm.process.palm_command import environment

CHILD = """
import os, signal
from palm.net.system.parent_death import signal_on_parent_exit
signal_on_parent_exit(os.getppid(), signal.SIGTERM)
print("tethered", flush=True)
signal.pause()
"""
PARENT = f"import subprocess, sys; subprocess.run([sys.executable, '-c', {CHILD!r}])"
MAC = Path(__file__).parents[1] / "support/mac"


@pytest.mark.parametrize("system", ["linux", "mac"])
def test_child_exits_when_its_parent_is_killed(system: str) -> None:
    """The kernel ends the child on systems that support it. Elsewhere, the child watches its parent."""
    variables = environment()
    if system == "mac":
        variables["PYTHONPATH"] += f":{MAC}"
    parent = subprocess.Popen([sys.executable, "-c", PARENT], stdout=subprocess.PIPE, env=variables)
    with parent:
        assert parent.stdout is not None and parent.stdout.readline() == b"tethered\n"
        parent.kill()
        assert parent.stdout.read() == b"", "the child must exit and close the pipe"
