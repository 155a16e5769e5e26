"""A failed test can be saved as a scenario file. When that file is replayed, this module reruns the original test.

A scenario file cannot contain the test's assertions, so without this rerun the replay would pass every check.
"""

from __future__ import annotations

import subprocess
import sys
from collections.abc import Sequence
from pathlib import Path

TIMEOUT_S = 600
TESTS_FAILED = 1
_STORED_PLUGIN_NAMES = {"palm.testing.plugin": "palm.pytest_plugin"}
"""The name by which a scenario that was saved by 0.16.0 or earlier loads PALM's plugin, and the plugin's module."""


def rerun_test(root: Path, arguments: Sequence[str]) -> str | None:
    """Run pytest in the directory `root`, and return a description of the failure, or None if the test passes."""
    arguments = [_STORED_PLUGIN_NAMES.get(argument, argument) for argument in arguments]
    command = [sys.executable, "-m", "pytest", "-q", "-p", "no:cacheprovider", "--tb=short", "--color=no", *arguments]
    process = subprocess.run(command, cwd=root, capture_output=True, text=True, timeout=TIMEOUT_S, check=False)
    if process.returncode == 0:
        return None
    if process.returncode != TESTS_FAILED:
        last_line = (process.stderr.strip() or process.stdout.strip()).rpartition("\n")[2]
        return f"{arguments[0]} could not be run: {last_line}"
    errors = [line.removeprefix("E").strip() for line in process.stdout.splitlines() if line.startswith("E ")]
    return f"{arguments[0]} fails: {errors[0] if errors else 'see its output under pytest'}"
