"""Release 0.2.0 as a baseline, taken from the repository's history."""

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

COMMIT = "111f6cd"

ECHO_SERVER = """
import palm

class Work(palm.RegisteredServer):
    def echo(self, message):
        return message
"""
"""A server file that works with every release."""


@contextmanager
def released_tree() -> Iterator[Path]:
    """Yield a temporary folder with the files of the release."""
    archive = subprocess.run(["git", "archive", COMMIT], cwd=REPOSITORY, capture_output=True, check=True)
    with tempfile.TemporaryDirectory() as folder:
        subprocess.run(["tar", "-x", "-C", folder], input=archive.stdout, check=True)
        yield Path(folder)


def measure_in(tree: Path, target: str, **arguments: object) -> float:
    """Call the `module:function` of the source tree `tree` in a new process, and return its result."""
    command = [sys.executable, "-m", "bench.child", target, json.dumps(arguments)]
    output = subprocess.check_output(command, cwd=tree, env=os.environ | {"PYTHONPATH": str(tree)})
    return float(json.loads(output))
