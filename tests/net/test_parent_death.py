"""Processes that end with the one that started them."""

from __future__ import annotations

import subprocess
import sys
from pathlib import Path

import pytest

from palm.process.palm_command import environment

CHILD = """
import os, signal
from palm.net.system.parent_death import end_with
end_with(os.getppid(), signal.SIGTERM)
print("tethered", flush=True)
signal.pause()
"""
PARENT = f"import subprocess, sys; subprocess.run([sys.executable, '-c', {CHILD!r}])"
MAC = Path(__file__).parents[1] / "support/mac"


@pytest.mark.parametrize("system", ["linux", "mac"])
def test_a_child_ends_with_a_parent_that_is_killed(system: str) -> None:
    """By the kernel where it can, else by its own eyes."""
    surroundings = environment()
    if system == "mac":
        surroundings["PYTHONPATH"] += f":{MAC}"
    parent = subprocess.Popen([sys.executable, "-c", PARENT], stdout=subprocess.PIPE, env=surroundings)
    with parent:
        assert parent.stdout is not None and parent.stdout.readline() == b"tethered\n"
        parent.kill()
        assert parent.stdout.read() == b"", "who holds the other end has ended"
