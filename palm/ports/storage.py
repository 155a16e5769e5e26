"""The interface to disk storage: an ordered map from bytes to bytes, written in atomic batches.

`palm.net.storage` implements the interface with LMDB, and `palm.sim.storage` with a simulated disk that loses
unconfirmed writes in a crash. The suite in `tests.conformance.ports.storage` checks both implementations against this
specification. Keys are 1 to 511 bytes long. Only one process can have a directory open at a time.
"""

from __future__ import annotations

from typing import AsyncIterator, Callable, Iterable, Iterator, Protocol

CHUNK_BYTES = 1024 * 1024
CHUNK_RECORDS = 2_048

Changes = Iterable[tuple[bytes, bytes | None]]
"""An iterable of keys and their new values, with None for a deletion. The iterable is consumed once, possibly on
another thread.
"""


def next_chunk(records: Iterator[tuple[bytes, bytes]]) -> list[tuple[bytes, bytes]]:
    """Return the next chunk of records to load, or an empty list at the end."""
    chunk: list[tuple[bytes, bytes]] = []
    size = 0
    for record in records:
        chunk.append(record)
        size += len(record[1])
        if size >= CHUNK_BYTES or len(chunk) >= CHUNK_RECORDS:
            break
    return chunk


class Storage(Protocol):
    """A persistent, ordered key-value map that is stored in one directory."""

    def load(self) -> AsyncIterator[list[tuple[bytes, bytes]]]:
        """Yield all records in ascending key order, in chunks of about 1 MiB. Call this once, before any other method.

        Raises StorageError if the directory is missing, read-only, in use or damaged.
        """

    def commit(self, changes: Changes, done: Callable[[str], None]) -> None:
        """Start writing the changes atomically, and return immediately.

        `done("")` is called on the event loop's thread once the changes would survive a crash of the process or the
        machine. If the write fails, `done` receives the reason, and nothing has been written. Commits complete in the
        order in which they were started. `done` is never called before this method returns.
        """

    async def copy_aside(self, label: str, changes: Changes) -> str:
        """Copy the data to a new `--db` directory whose name has `label`, apply `changes` there, and return its path.

        No commit may be running. Raises StorageError.
        """

    def publish_name(self, name: str) -> None:
        """Tell the processes that share the base directory which replica this directory holds."""

    def newest_neighbour(self) -> Storage | str:
        """Open the directory that was last the primary's, if it is another one in the same base directory.

        If a process has that directory open, returns the name that it has published. Returns "" if this directory is
        the newest. Raises StorageError.
        """

    async def aclose(self) -> None:
        """Finish pending commits and release the directory. No `done` callback is called afterwards."""
