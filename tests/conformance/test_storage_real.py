"""Runs the storage checks on LMDB."""

from __future__ import annotations

import asyncio
from pathlib import Path
from shutil import copytree

import pytest

from palm.errors import StorageError
from palm.net.storage import LOCK_BYTES, LmdbStorage
from palm.ports.storage import Changes, Storage
from tests.conformance.ports.storage import CHECKS, Check

MAP_BYTES = 64 << 20


class RealDisk:
    """`tests.conformance.ports.storage.World` on a directory. The disk counts as full for writes that exceed LMDB's map
    size.
    """

    def __init__(self, folder: Path) -> None:
        self.folder = folder
        self.opened: list[Storage] = []

    def open(self) -> Storage:
        self.opened.append(LmdbStorage(str(self.folder), "kv", map_bytes=MAP_BYTES))
        return self.opened[-1]

    async def commit(self, storage: Storage, changes: Changes) -> str:
        committed: asyncio.Future[str] = asyncio.get_running_loop().create_future()
        storage.commit(changes, committed.set_result)
        return await committed

    def fill(self, full: bool) -> int:
        return MAP_BYTES

    def crash(self, storage: Storage) -> None:
        """Copy the files as they are now, for the next process to open."""
        left = self.folder.with_name(self.folder.name + "-left")
        copytree(self.folder, left)
        self.folder = left


@pytest.mark.conformance
@pytest.mark.parametrize("check", CHECKS, ids=lambda check: check.__name__.removeprefix("check_"))
def test_lmdb_conforms_to_the_port(check: Check, tmp_path: Path) -> None:

    async def run() -> None:
        disk = RealDisk(tmp_path / "db")
        await check(disk)
        for storage in disk.opened:
            await storage.aclose()

    asyncio.run(run())


def test_processes_sharing_a_base_directory_get_separate_subdirectories(tmp_path: Path) -> None:
    """Each takes the first free subdirectory, which is released when its owner closes it."""

    async def run() -> list[str]:
        one, two = LmdbStorage(str(tmp_path), "kv"), LmdbStorage(str(tmp_path), "kv")
        paths = [one.path.name, two.path.name]
        await one.aclose()
        three = LmdbStorage(str(tmp_path), "kv")
        paths.append(three.path.name)
        await two.aclose()
        await three.aclose()
        return paths

    assert asyncio.run(run()) == ["0", "1", "0"]


def test_lock_file_is_preallocated(tmp_path: Path) -> None:
    """On a full disk, allocating a page on first use would kill the process with SIGBUS."""

    async def run() -> Path:
        storage = LmdbStorage(str(tmp_path), "kv")
        await storage.aclose()
        return storage.path / "lock.mdb"

    lock = asyncio.run(run()).stat()
    assert lock.st_size == LOCK_BYTES <= lock.st_blocks * 512


def test_unusable_directory_error_names_the_path_and_fix(tmp_path: Path) -> None:
    """The path is either a file or a corrupt LMDB environment."""
    (tmp_path / "file").write_bytes(b"")

    async def run(base: Path) -> None:
        LmdbStorage(str(base), "kv")

    with pytest.raises(StorageError, match="file.*--db a writable directory"):
        asyncio.run(run(tmp_path / "file"))
    subdirectory = tmp_path / "kv" / "0"
    subdirectory.mkdir(parents=True)
    (subdirectory / "data.mdb").write_bytes(b"x" * 8192)
    with pytest.raises(StorageError, match=r"data.mdb|0: .*--db a writable directory"):
        asyncio.run(run(tmp_path))
