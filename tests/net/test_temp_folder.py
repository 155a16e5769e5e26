"""Cleanup of temporary folders left by killed processes."""

from __future__ import annotations

import os
import tempfile
from pathlib import Path

import pytest

from palm.net.system.temp_folder import PREFIX, locked_temp_folder


def test_only_folders_of_killed_processes_are_removed(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """Folders stay if their process is alive, if they are about to be locked, or if they belong to another program."""
    monkeypatch.setattr(tempfile, "tempdir", str(tmp_path))
    abandoned, new, other = tmp_path / f"{PREFIX}left", tmp_path / f"{PREFIX}new", tmp_path / "palm-other"
    for folder in (abandoned, new, other):
        folder.mkdir()
        (folder / "worker").touch()
    with locked_temp_folder() as in_use:
        for folder in (abandoned, other, Path(in_use)):
            os.utime(folder, (0, 0))
        with locked_temp_folder() as second:
            assert set(tmp_path.iterdir()) == {new, other, Path(in_use), Path(second)}
    assert set(tmp_path.iterdir()) == {new, other}
