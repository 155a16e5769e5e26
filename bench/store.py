"""Loads a store of small keys from disk, copies it to another replica and writes it to disk again.

The cost per key must not grow when there are ten times as many keys.
"""

from __future__ import annotations

import asyncio
from statistics import median
from tempfile import TemporaryDirectory
from time import process_time
from typing import Iterable

from bench.figures import Figure
from bench.processes import ask
from palm.core.store.key_value import StoreContent
from palm.core.store.replica import Replica, SnapshotChunk
from palm.core.store_data.items import StoreItem
from palm.core.store_data.rows import KeyRow, Position, PositionRow, Row
from palm.net.storage import LmdbStorage
from palm.wire.store import DiskReader, disk_changes, read_answer, write_answer


def measure(*, smoke: bool, rounds: int) -> Figure:
    sizes = (1_000, 10_000) if smoke else (100_000, 1_000_000)
    rates = []
    for keys in sizes:
        with TemporaryDirectory() as folder:
            ask("bench.store:write", folder=folder, keys=keys)
            rates.append(median(ask("bench.store:move", folder=folder, keys=keys) for _ in range(rounds)))
    usual, tenfold = rates
    return Figure(
        bench="store",
        unit=f"keys copied from disk to disk per CPU second, at {sizes[0]:,} and {sizes[1]:,}",
        palm=tenfold,
        raw=None,
        ratio=None,
        target="at least 0.7 of the rate at the smaller size",
        met=tenfold >= 0.7 * usual,
        series=rates,
    )


def write(folder: str, keys: int) -> None:
    held = (KeyRow(f"key/{number:08}", StoreItem(b"%020d" % number, number + 1)) for number in range(keys))
    asyncio.run(_commit(folder, [PositionRow(7, Position(7, keys)), *held]))


def move(folder: str, keys: int) -> float:
    begin = process_time()
    source = Replica("first", asyncio.run(_load(folder)), durable=True)
    destination = Replica("second", StoreContent(), durable=True)
    number = 0
    while not len(destination.store):
        chunk = read_answer(write_answer(source.chunk(7, number)))
        assert isinstance(chunk, SnapshotChunk)
        destination.apply_command(chunk)
        number += 1
    [persist] = destination.start_write()
    with TemporaryDirectory() as other:
        asyncio.run(_commit(other, persist.rows))
    assert len(destination.store) == keys
    return keys / (process_time() - begin)


async def _load(folder: str) -> StoreContent:
    storage, store, reader = LmdbStorage(folder, "store"), StoreContent(), DiskReader()
    async for chunk in storage.load():
        store.load(reader.rows(chunk))
    store.finish_loading()
    await storage.aclose()
    return store


async def _commit(folder: str, rows: Iterable[Row]) -> None:
    storage = LmdbStorage(folder, "store")
    done: asyncio.Future[str] = asyncio.get_running_loop().create_future()
    storage.commit(disk_changes(rows), done.set_result)
    assert await done == ""
    await storage.aclose()
