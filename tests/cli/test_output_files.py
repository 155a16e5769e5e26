"""Subcommands write files atomically, and never overwrite their input."""

from __future__ import annotations

import errno
import os
from pathlib import Path

import pytest

from palm.cli.main import main
from palm.cli.output_files import atomic_text_file

SCENARIO = """\
palm: scenario/1
name: small
about: One job.
clock: {limit: 30s, settle: 10s}
world:
  hosts: {edge: , one: }
  servers:
    echo: {run: "echo.py:Echo", hosts: [one]}
load:
  - {id: main, client: edge, route: [echo.line], messages: {count: 3, payload: words}}
"""
ECHO = """\
from palm import RegisteredServer

class Echo(RegisteredServer):
    def line(self, message):
        return message
"""


@pytest.mark.parametrize(
    "arguments",
    [
        ["simulate", "FILE", "--html", "FILE"],
        ["simulate", "FILE", "--trace", "FILE"],
        ["simulate", "FILE", "--trace", "FILE", "--world", "real"],
        ["plan", "FILE", "--vary", "window=1..2", "--svg", "FILE"],
        ["calibrate", "FILE", "--out", "FILE"],
    ],
    ids=" ".join,
)
def test_no_subcommand_overwrites_its_input(
    arguments: list[str], tmp_path: Path, capsys: pytest.CaptureFixture[str]
) -> None:
    """One line names the file, which stays unchanged."""
    (tmp_path / "echo.py").write_text(ECHO)
    file = tmp_path / "a.yaml"
    file.write_text(SCENARIO)
    assert main([str(file) if word == "FILE" else word for word in arguments]) == 3
    assert file.read_text() == SCENARIO
    stderr = capsys.readouterr().err
    if arguments[0] != "calibrate":  # calibrate reads first, and fails because the file is not a recording
        assert f"{file} is also an input file and would be overwritten" in stderr


def test_file_is_replaced_atomically(tmp_path: Path) -> None:
    """Symlinks and permissions are preserved, and no temporary file remains."""
    file, link = tmp_path / "a", tmp_path / "link"
    file.write_text("old")
    file.chmod(0o640)
    link.symlink_to(file)
    with pytest.raises(KeyError), atomic_text_file(str(link)) as text:
        text.write("half")
        raise KeyError
    assert file.read_text() == "old"
    with atomic_text_file(str(link)) as text:
        text.write("new")
    assert (file.read_text(), file.stat().st_mode & 0o777, link.is_symlink()) == ("new", 0o640, True)
    assert sorted(os.listdir(tmp_path)) == ["a", "link"]


def test_failed_write_creates_no_file(tmp_path: Path) -> None:
    with pytest.raises(KeyError), atomic_text_file(str(tmp_path / "a")):
        raise KeyError
    assert os.listdir(tmp_path) == []


def test_full_disk_error_names_the_file() -> None:
    with pytest.raises(OSError) as full, atomic_text_file("/dev/full") as text:
        text.write("x")
    assert (full.value.errno, full.value.filename) == (errno.ENOSPC, "/dev/full")
