"""Runs the commands of a page of the manual, and compares their output with the page."""

from __future__ import annotations

import re
import shlex
import subprocess
import sys
from pathlib import Path

from palm.process.palm_command import environment
from tests.support import forked
from tests.support.cluster import Cluster
from tests.support.users_project import PYTEST

DOCS = Path(__file__).parents[2] / "docs"


def code_blocks(text: str) -> list[tuple[str, str]]:
    """Return the language and the content of each fenced block."""
    return re.findall(r"^```(\w+)\n(.*?)^```", text, re.DOTALL | re.MULTILINE)


def file_name(block: str) -> str:
    """Return the name in the comment that a file's block starts with."""
    return block.partition("\n")[0].split()[1]


def start(command: str, folder: Path, running: Cluster) -> subprocess.Popen[str]:
    """Start a `palm`, `python` or `pytest` command, with its stderr in its stdout."""
    program, *arguments = shlex.split(command)
    module = {"python": [], "pytest": ["-c", PYTEST]}.get(program, ["-m", program])
    return forked.Popen(
        [sys.executable, *module, *arguments],
        cwd=folder,
        env={**environment(), "PALM_ETCD": running.endpoint},
        stdout=subprocess.PIPE,
        stderr=subprocess.STDOUT,
        text=True,
    )


def matches(shown: str, output: str) -> bool:
    """Compare a page's text with a command's output. `...` stands for any text, and column widths may differ."""
    pattern = ".*".join(r"\s+".join(map(re.escape, part.split())) for part in shown.split("..."))
    return bool(re.fullmatch(pattern, output.strip(), re.DOTALL))
