"""The previous release as a baseline, taken from the repository's history."""

from __future__ import annotations

import json
import os
import subprocess
import sys
import tempfile
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

from bench.processes import REPOSITORY

COMMIT = "05a6e51a"
"""Release 0.11.0."""

NO_SLOWER = "at least 0.9 of the previous release"
"""The target for a rate. It allows for noise."""

ECHO_SERVER = """
import palm

def same(message):
    return message

class Work(palm.RegisteredServer):
    def echo(self, message):
        return same(message)
"""
"""A server file that works with every release."""


@contextmanager
def released_tree(*paths: str) -> Iterator[Path]:
    """Yield a temporary folder with all files of the release, or with those under `paths`."""
    archive = subprocess.run(["git", "archive", COMMIT, *paths], cwd=REPOSITORY, capture_output=True, check=True)
    with tempfile.TemporaryDirectory() as folder:
        subprocess.run(["tar", "-x", "-C", folder], input=archive.stdout, check=True)
        yield Path(folder)


def is_no_slower(rate: float, ratio: float) -> bool:
    return ratio >= 0.9


def measure_in(tree: Path, target: str, **arguments: object) -> float:
    """Call the `module:function` of the source tree `tree` in a new process, and return its result."""
    command = [sys.executable, "-m", "bench.child", target, json.dumps(arguments)]
    output = subprocess.check_output(command, cwd=tree, env=os.environ | {"PYTHONPATH": str(tree)})
    return float(json.loads(output))
