"""A JVM that cannot use the shared call memory."""

from __future__ import annotations

import asyncio
import os
from pathlib import Path

import pytest

from tests.languages.conftest import JAVA_COMMAND
from tests.net.test_children import MESSAGES, start


async def run_worker(classes: str) -> None:
    child, reports = start(*JAVA_COMMAND, "-cp", classes, "Odd")
    assert await reports.get() == "ready"
    child.submit("echo", [MESSAGES], None)
    report = await reports.get()
    if report == "ended 1":  # after a call of more than a millisecond, the end of the work is reported separately
        assert await reports.get() == "ended 0 over"
    else:
        assert report == "ended 1 over"
    child.kill()
    await reports.get()


def test_unrelated_file_is_not_modified(classes: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """In a separate container, the same path may lead to another file. The worker still answers."""
    other = tmp_path / "other"
    other.write_bytes(bytes(1 << 20))
    link = os.symlink
    monkeypatch.setattr(os, "symlink", lambda target, path: link(other, path))
    asyncio.run(asyncio.wait_for(run_worker(classes), 30))
    assert other.read_bytes() == bytes(1 << 20)


def test_python_without_anonymous_files_uses_the_fifos(classes: str, monkeypatch: pytest.MonkeyPatch) -> None:
    """conda's builds for Linux lack `os.memfd_create`."""
    monkeypatch.delattr(os, "memfd_create", raising=False)
    asyncio.run(asyncio.wait_for(run_worker(classes), 30))
