"""Runs `pytest` and `palm` in a folder, as a user would in a project of their own."""

from __future__ import annotations

import os
import shlex
import subprocess
import sys
from importlib.metadata import entry_points
from pathlib import Path

from tests.support import forked

ROOT = Path(__file__).parents[2]

# An installed PALM has an entry point for its plugin, but one that is only on the path does not.
PLUGIN = "palm" if any(entry.name == "palm" for entry in entry_points(group="pytest11")) else "palm.pytest_plugin"

PYTEST_VARIABLES = {
    "PYTEST_DISABLE_PLUGIN_AUTOLOAD": "1",
    "PYTEST_ADDOPTS": f"-p {PLUGIN} -p no:cacheprovider -W ignore::pytest.PytestAssertRewriteWarning"
    " -p no:unraisableexception",  # it collects garbage five times at exit
}

PYTEST = f"""
import gc, os
import pytest

gc.set_threshold(50_000)
os.environ.update({PYTEST_VARIABLES!r})
raise SystemExit(pytest.main())
"""
"""A program that runs pytest with only PALM's plugin, and without most garbage collections, which take a quarter of a
short run. The warning would say that PALM was imported before pytest could rewrite its assertions.
"""


def command(folder: Path, line: str, stdin: str = "") -> subprocess.CompletedProcess[str]:
    program, *arguments = shlex.split(line)
    variables = {
        "PYTHONPATH": f"{folder}{os.pathsep}{ROOT}",
        "COLUMNS": "200",
        **PYTEST_VARIABLES,  # `palm simulate` may run pytest too
        # In a new folder, Hypothesis would compute its Unicode tables again.
        "HYPOTHESIS_STORAGE_DIRECTORY": str(ROOT / ".hypothesis"),
    }
    return forked.run(
        [sys.executable, *(["-c", PYTEST] if program == "pytest" else ["-m", program]), *arguments],
        cwd=folder,
        env=os.environ | variables,
        input=stdin,
        capture_output=True,
        text=True,
        timeout=280,
    )
