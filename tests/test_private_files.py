"""The files in which PALM keeps payloads give no access to other users, and the umask decides about the group."""

from __future__ import annotations

import asyncio
import os
from contextlib import aclosing, closing
from pathlib import Path
from typing import Callable, Iterator

import pytest

from palm.journal.sqlite import SqliteDatabase
from palm.messaging.dead_letters.file_store import DeadLetter, DeadLetterStore
from palm.net import storage
from palm.net.recording import Tape
from palm.net.saved_copies import SavedCopyFiles
from palm.ports.saved_copies import CopyFile

Modes = dict[str, int]


def modes_in(folder: Path) -> Modes:
    return {path.name: path.stat().st_mode & 0o777 for path in folder.rglob("*") if not path.is_dir()}


def use_journal(folder: Path) -> Modes:
    database = SqliteDatabase(str(folder / "shop.db"))
    with closing(database.connect()) as connection:
        connection.execute("CREATE TABLE IF NOT EXISTS task (payload)")
        modes = modes_in(folder)
    assert {"shop.db", "shop.db-wal", "shop.db-shm"} <= modes.keys()
    return modes


def use_store(folder: Path) -> Modes:
    async def write() -> None:
        replica = storage.LmdbStorage(str(folder), "shop")
        replica.mark_as_primary()
        written = asyncio.get_running_loop().create_future()
        replica.commit([(b"session", bytes(100_000))], written.set_result)
        assert await written == ""
        await replica.aclose()

    asyncio.run(write())
    return {name: mode for name, mode in modes_in(folder).items() if name != "claim"}  # it is empty, and only 0o600


def use_store_with_large_batch(folder: Path) -> Modes:
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(storage, "LARGE_BATCH_BYTES", 1)
        return use_store(folder)


def save_store(folder: Path) -> Modes:
    copies = SavedCopyFiles(str(folder), "palm", "shop")
    if not copies.find():  # a copy is never written again
        copies.mark_outdated(asyncio.run(copies.write(CopyFile(1, "replica", "0a", False), [(b"session", b"secret")])))
    return modes_in(folder)


def copy_store_aside(folder: Path) -> Modes:
    async def copy() -> None:
        async with aclosing(storage.LmdbStorage(str(folder / "store"), "shop")) as replica:
            await replica.copy_aside("label", [])

    asyncio.run(copy())
    return modes_in(folder / "replaced-shop-label")


def record(folder: Path) -> Modes:
    Tape(str(folder / "recording")).close()
    return modes_in(folder)


def save_dead_letter(folder: Path) -> Modes:
    letters = DeadLetterStore(str(folder), "palm")
    letters.save("me", 1, [DeadLetter(0, b"secret", ["shop.buy"], "it crashed")])
    assert letters.all()
    return modes_in(folder)


USES = [use_journal, use_store, use_store_with_large_batch, save_store, copy_store_aside, record]


@pytest.fixture(params=[0o000, 0o002, 0o022, 0o077], ids=oct)
def umask(request: pytest.FixtureRequest) -> Iterator[int]:
    previous = os.umask(request.param)
    yield request.param
    os.umask(previous)


@pytest.mark.parametrize("use", USES)
def test_new_files_exclude_other_users(use: Callable[[Path], Modes], umask: int, tmp_path: Path) -> None:
    assert set(use(tmp_path).values()) == {0o660 & ~umask}


def test_dead_letters_also_exclude_the_group(umask: int, tmp_path: Path) -> None:
    assert set(save_dead_letter(tmp_path).values()) == {0o600}


@pytest.mark.parametrize("mode", [0o600, 0o664], ids=oct)
@pytest.mark.parametrize("use", [*USES, save_dead_letter])
def test_existing_files_keep_their_mode(use: Callable[[Path], Modes], mode: int, tmp_path: Path) -> None:
    use(tmp_path)
    for path in tmp_path.rglob("*"):
        if not path.is_dir():
            path.chmod(mode)
    assert set(use(tmp_path).values()) == {mode}


def test_journal_behind_a_dangling_link_is_private(umask: int, tmp_path: Path) -> None:
    (tmp_path / "link.db").symlink_to("shop.db")
    SqliteDatabase(str(tmp_path / "link.db")).connect().close()
    assert modes_in(tmp_path)["shop.db"] == 0o660 & ~umask
