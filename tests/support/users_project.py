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


def command(folder: Path, line: str, stdin: str = "") -> subprocess.CompletedProcess[str]:
    program, *arguments = shlex.split(line)
    module = ["pytest", *PLUGIN, "-p", "no:cacheprovider"] if program == "pytest" else [program]
    return subprocess.run(
        [sys.executable, "-m", *module, *arguments],
        cwd=folder,
        env={**os.environ, "PYTHONPATH": f"{folder}{os.pathsep}{ROOT}", "COLUMNS": "200"},
        input=stdin,
        capture_output=True,
        text=True,
        timeout=280,
    )
