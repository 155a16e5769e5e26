"""Runs `pytest` and `palm` in a folder, as a user would in a project of their own."""

from __future__ import annotations

import os
import shlex
import subprocess
import sys
from importlib.metadata import entry_points
from pathlib import Path

ROOT = Path(__file__).parents[2]

# An installed PALM loads its plugin through the entry point, but one that is only on the path does not.
PLUGIN = [] if any(entry.name == "palm" for entry in entry_points(group="pytest11")) else ["-p", "palm.testing.plugin"]

PYTEST = "import gc; gc.set_threshold(50_000); import pytest; code = pytest.main(); gc.freeze(); raise SystemExit(code)"
"""A program that does what `-m pytest` does, without the garbage collections that take a quarter of a short run."""


def command(folder: Path, line: str, stdin: str = "") -> subprocess.CompletedProcess[str]:
    program, *arguments = shlex.split(line)
    start = ["-c", PYTEST, *PLUGIN, "-p", "no:cacheprovider"] if program == "pytest" else ["-m", program]
    return subprocess.run(
        [sys.executable, *start, *arguments],
        cwd=folder,
        env={**os.environ, "PYTHONPATH": f"{folder}{os.pathsep}{ROOT}", "COLUMNS": "200"},
        input=stdin,
        capture_output=True,
        text=True,
        timeout=280,
    )
