"""Replicas that save a store in one folder at the same time write it once, and a killed writer leaves nothing."""

from __future__ import annotations

import asyncio
import errno
import os
from pathlib import Path
from typing import Iterator

import pytest

from palm.errors import StorageError
from palm.net.saved_copies import SavedCopyFiles
from palm.ports.saved_copies import CopyFile


def copies_in(folder: Path) -> SavedCopyFiles:
    return SavedCopyFiles(str(folder), "palm", "shop")


def records_of(fingerprint: str) -> list[tuple[bytes, bytes]]:
    return [(b"%d" % number, fingerprint.encode() * 50_000) for number in range(20)]


async def read(folder: Path, copy: CopyFile) -> list[tuple[bytes, bytes]]:
    return [record async for chunk in copies_in(folder).read(copy) for record in chunk]


@pytest.mark.parametrize("fingerprints", ["aaa", "aba", "abc"])
@pytest.mark.parametrize("failures", [0, 1])
def test_equal_copies_are_written_once(tmp_path: Path, fingerprints: str, failures: int) -> None:
    """If the first writer fails, the next one takes over."""
    begun: list[str] = []

    def records(fingerprint: str) -> Iterator[tuple[bytes, bytes]]:
        begun.append(fingerprint)
        yield from records_of(fingerprint)
        if len(begun) <= failures:
            raise OSError(errno.ENOSPC, "No space left on device")

    async def save_all() -> list[CopyFile | BaseException]:
        copies = [CopyFile(7, f"replica-{index}", one, index == 1) for index, one in enumerate(fingerprints)]
        writes = (copies_in(tmp_path).write(copy, records(copy.fingerprint)) for copy in copies)
        return await asyncio.gather(*writes, return_exceptions=True)

    saved = [copy for copy in asyncio.run(save_all()) if not isinstance(copy, StorageError)]
    assert len(saved) == 3 - failures and set(copies_in(tmp_path).find()) == set(saved)
    assert len(begun) - failures == len({copy.fingerprint for copy in saved})
    assert all(asyncio.run(read(tmp_path, copy)) == records_of(copy.fingerprint) for copy in saved)
    assert not list(tmp_path.rglob("*.part"))


@pytest.mark.parametrize("is_discarded", [True, False])
def test_unfinished_copy_is_discarded_or_overwritten_once_its_writer_is_gone(
    tmp_path: Path, is_discarded: bool
) -> None:
    copies, partial = copies_in(tmp_path), tmp_path / ".palm/palm/shop.part"

    def records() -> Iterator[tuple[bytes, bytes]]:
        yield from records_of("a")
        assert not copies.discard_unfinished() and partial.exists()
        (tmp_path / "left").write_bytes(partial.read_bytes())

    copies.remove(asyncio.run(copies.write(CopyFile(1, "first", "a", False), records())))
    os.rename(tmp_path / "left", partial)
    if is_discarded:
        assert copies.discard_unfinished() and not partial.exists() and not copies.discard_unfinished()
    copy = asyncio.run(copies.write(CopyFile(2, "second", "b", False), records_of("b")))
    assert asyncio.run(read(tmp_path, copy)) == records_of("b") and not partial.exists()
