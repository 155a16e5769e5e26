"""Repeatedly kills a process that writes pairs to LMDB, at random moments: `python kill_lmdb_writer.py DIRECTORY TIMES
SEED`.

The process writes a number under two keys in one batch, and reports it once confirmed. After each kill, the stored pair
must match, and be no older than the last confirmed one. The script prints the number of confirmed batches.

With the fourth argument "torn", the keys are written in two batches, so some pairs must be torn. With "large", each
batch goes through a separate file, as large batches do.
"""

from __future__ import annotations

import asyncio
import os
import random
import signal
import sys
import time

from palm.net import storage as files
from palm.net.storage import LmdbStorage


async def write(folder: str, out: int, first: int) -> None:
    storage = LmdbStorage(folder, "kv")
    async for _ in storage.load():
        pass
    loop = asyncio.get_running_loop()
    number = first
    while True:
        written: asyncio.Future[str] = loop.create_future()
        # Add a large value, because a batch of many pages has more chances to be torn.
        value = b"%d" % number
        pages = value * (50_000 if "large" in sys.argv else 2_000)
        rows: list[tuple[bytes, bytes | None]] = [(b"left", value), (b"pages", pages), (b"right", value)]
        if "torn" in sys.argv:
            storage.commit(rows[:1], lambda error: None)
            rows = rows[1:]
        storage.commit(rows, written.set_result)
        assert await written == ""
        os.write(out, b"%d\n" % number)
        number += 1


async def read_all(folder: str) -> dict[bytes, bytes]:
    storage = LmdbStorage(folder, "kv")
    rows = dict([row async for chunk in storage.load() for row in chunk])
    await storage.aclose()
    return rows


def main() -> None:
    folder, times, seed = sys.argv[1], int(sys.argv[2]), int(sys.argv[3])
    rng = random.Random(seed)
    if "large" in sys.argv:
        files.LARGE_BATCH_BYTES, files.TRANSACTION_BYTES = 0, 1
    confirmed = total = 0
    for run in range(times):
        read_fd, out = os.pipe()
        pid = os.fork()
        if pid == 0:
            os.close(read_fd)
            asyncio.run(write(folder, out, confirmed + 1))
        os.close(out)
        output = b""
        for _ in range(rng.randrange(1, 4)):
            output += os.read(read_fd, 65_536)
        time.sleep(rng.random() * 0.004)  # anywhere in the next batch
        os.kill(pid, signal.SIGKILL)
        os.waitpid(pid, 0)
        while more := os.read(read_fd, 65_536):
            output += more
        os.close(read_fd)
        lines = output.split()
        total += len(lines)
        last = int(lines[-1])
        rows = asyncio.run(read_all(folder))
        assert rows[b"left"] == rows[b"right"] == rows[b"pages"][: len(rows[b"left"])], f"run {run}: a torn pair"
        assert last <= int(rows[b"left"]) <= last + 1, f"run {run}: {last} was confirmed, {rows[b'left']!r} is stored"
        confirmed = int(rows[b"left"])
    print(total)


if __name__ == "__main__":
    main()
