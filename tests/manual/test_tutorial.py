"""Follows the testing tutorial: writes its files, runs its commands, and compares the output with what it shows."""

from __future__ import annotations

import re
import shutil
from pathlib import Path

import pytest

from tests.support.users_project import ROOT, command

_BLOCK = re.compile(r"```(\w+)\n(.*?)```", re.DOTALL)


def apply(diff: str, folder: Path) -> None:
    """Edit the one file that has the diff's old lines."""
    lines = diff.splitlines(keepends=True)
    old = "".join(line[1:] for line in lines if not line.startswith("+"))
    new = "".join(line[1:] for line in lines if not line.startswith("-"))
    [file] = [file for file in folder.glob("*.py") if old in file.read_text()]
    file.write_text(file.read_text().replace(old, new))
    # Python would keep the old bytecode after an edit of the same size within the same second.
    shutil.rmtree(folder / "__pycache__", ignore_errors=True)


@pytest.mark.long
def test_each_command_prints_what_the_tutorial_shows(tmp_path: Path) -> None:
    """`...` in the tutorial stands for any text. A passing test gets a smaller budget than the reader's."""
    blocks = _BLOCK.findall((ROOT / "docs" / "tutorial.md").read_text(encoding="utf-8"))
    exit_codes = []
    for (kind, text), (_, expected_output) in zip(blocks, [*blocks[1:], ("", "")], strict=True):
        if kind == "python":
            (tmp_path / text.partition("\n")[0].removeprefix("# ")).write_text(text)
        elif kind == "diff":
            apply(text, tmp_path)
        elif kind == "sh":
            done = command(tmp_path, f"{text.strip()} --palm-budget {0.3 if 'passed' in expected_output else 60}")
            exit_codes.append(done.returncode)
            for line in expected_output.splitlines():
                assert re.search(".*".join(map(re.escape, line.split("..."))), done.stdout), done.stdout
    assert exit_codes == [1, 0, 1, 0]
