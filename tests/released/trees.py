"""The source trees of earlier releases, taken from the git history."""

from __future__ import annotations

import subprocess
from pathlib import Path

import pytest
from filelock import FileLock

from tests.support.tools import require

ROOT = Path(__file__).parents[2]


def tree_of(release: str, run_folder: Path) -> Path:
    """Return a folder with that commit's package `palm`. All tests share the folder, and so its bytecode."""
    git, folder = require("git"), run_folder / release
    with FileLock(run_folder / f"{release}.lock"):
        if not (folder / "palm").exists():
            command = [git, "-C", ROOT, "archive", f"--prefix={release}/", release, "palm"]
            archive = subprocess.run(command, capture_output=True)
            if archive.returncode:
                pytest.skip(f"the history here does not have the release: {archive.stderr.decode().strip()}")
            subprocess.run(["tar", "-x", "-C", run_folder], input=archive.stdout, check=True)
    return folder
