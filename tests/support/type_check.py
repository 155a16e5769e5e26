"""Runs mypy with one cache for all tests, so that PALM is analysed only once."""

from __future__ import annotations

import subprocess
import sys
from pathlib import Path

from filelock import FileLock

ROOT = Path(__file__).parents[2]


def run_mypy(*arguments: str) -> subprocess.CompletedProcess[str]:
    """Run mypy for macOS with the settings in pyproject.toml. Other settings would invalidate the cache."""
    command = [sys.executable, "-m", "mypy", "--platform=darwin", "--cache-dir=.mypy_cache/darwin", *arguments]
    with FileLock(ROOT / ".mypy_cache/darwin.lock"):
        return subprocess.run(command, cwd=ROOT, capture_output=True, text=True)
