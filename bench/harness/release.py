"""The previous release as a baseline, taken from the repository's history."""

from __future__ import annotations

import json
import subprocess
import tempfile
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

from bench.harness.processes import REPOSITORY, Fleet, answer_of, python_path

COMMIT = "7f0e7223"
"""Release 0.16.0."""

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


def measure_with(package: Path, target: str, **arguments: object) -> float:
    """Return the result of `module:function` in a new process, which imports `palm` from the folder `package`."""
    command = ["-P", "-m", "bench.harness.child", target, json.dumps(arguments)]
    with Fleet() as fleet:
        return float(answer_of(fleet.start(*command, PYTHONPATH=python_path(package))))
