"""A JVM that finds an unrelated file at the path of its shared call memory."""

from __future__ import annotations

import asyncio
import os
from pathlib import Path

import pytest

from tests.languages.conftest import JAVA_COMMAND
from tests.net.test_children import MESSAGES, start


def test_unrelated_file_is_not_modified(classes: str, tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    """In a separate container, the same path may lead to another file. The worker still answers."""
    other = tmp_path / "other"
    other.write_bytes(bytes(1 << 20))
    link = os.symlink
    monkeypatch.setattr(os, "symlink", lambda target, path: link(other, path))

    async def run_worker() -> None:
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

    asyncio.run(asyncio.wait_for(run_worker(), 30))
    assert other.read_bytes() == bytes(1 << 20)
