"""LMDB under SIGKILL."""

from __future__ import annotations

import subprocess
import sys
from pathlib import Path

import pytest

from palm.process.palm_command import environment
from tests.support.examples import ALL

SCRIPT = Path(__file__).parents[1] / "support" / "kill_lmdb_writer.py"


def kill(folder: Path, times: int, *more: str) -> subprocess.CompletedProcess[str]:
    words = [sys.executable, str(SCRIPT), str(folder), str(times), "7", *more]
    return subprocess.run(words, env=environment(), capture_output=True, text=True, timeout=100)


def test_kill_loses_no_confirmed_write_and_tears_no_batch(tmp_path: Path) -> None:
    """The process is killed at arbitrary points of a batch."""
    ran = kill(tmp_path, times := 240 if ALL else 30)
    assert ran.returncode == 0, ran.stderr
    assert int(ran.stdout) >= times


def test_kill_tears_pairs_written_in_two_batches(tmp_path: Path) -> None:
    """This control shows that the kills happen at moments that matter."""
    ran = kill(tmp_path, 60, "torn")
    assert ran.returncode == 1 and "a torn pair" in ran.stderr


@pytest.mark.long
def test_kill_during_a_large_batch_tears_nothing(tmp_path: Path) -> None:
    """A large batch uses many transactions and replaces the database file."""
    ran = kill(tmp_path, times := 160 if ALL else 20, "large")
    assert ran.returncode == 0, ran.stderr
    assert int(ran.stdout) >= times


WRITE_MUCH = """
import asyncio, sys
from pathlib import Path
from palm.net.storage import LmdbStorage

def peak_kib():
    return next(int(line.split()[1]) for line in Path("/proc/self/status").open() if line.startswith("VmHWM:"))

async def main():
    storage, value = LmdbStorage(sys.argv[1], "kv"), bytes(1 << 20)
    written, before = asyncio.get_running_loop().create_future(), peak_kib()
    storage.commit(((b"%d" % number, value + b"%d" % number) for number in range(160)), written.set_result)
    assert await written == ""
    print(peak_kib() - before)
    storage.commit([(b"7", None)], lambda error: None)
    await storage.aclose()
    storage = LmdbStorage(sys.argv[1], "kv")
    is_intact = {key: stored == value + key async for piece in storage.load() for key, stored in piece}
    assert is_intact == {b"%d" % number: True for number in range(160) if number != 7}
    await storage.aclose()

asyncio.run(main())
"""


@pytest.mark.long
@pytest.mark.skipif(sys.platform != "linux", reason="only Linux tells a process's own peak")
def test_large_batch_uses_little_memory(tmp_path: Path) -> None:
    """Only about 64 of 160 MiB are held at a time. All data is stored, and the next batch still works."""
    ran = subprocess.run(
        [sys.executable, "-c", WRITE_MUCH, str(tmp_path)],
        env=environment(),
        capture_output=True,
        text=True,
        timeout=100,
    )
    assert ran.returncode == 0, ran.stderr
    assert int(ran.stdout) < 128 * 1024
