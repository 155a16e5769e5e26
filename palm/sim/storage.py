"""A simulated disk for the key-value store. The disk keeps its data when the process that uses the disk crashes.

When a process crashes with commits in progress, the first n of those commits reach the disk and the rest are lost. The
number n is random. Each commit is atomic.
"""

from __future__ import annotations

from collections import deque
from collections.abc import AsyncIterator, Callable

from palm.ports.storage import Changes, next_chunk
from palm.sim.draws import Distribution, DrawKey, LogNormal
from palm.sim.host import Host

SYNC = LogNormal(2_000_000, 12_000_000)
"""The duration of a commit (ns), modelled on the fsync of an SSD."""


class Disk:
    """A simulated disk, whose data survives a crash of its process. Writes fail while the `full` attribute is True."""

    def __init__(self, *, sync: Distribution = SYNC) -> None:
        self.data: dict[bytes, bytes] = {}
        self.full = False
        self.commits = 0
        self.refused = 0
        self.sync = sync
        self.unsynced: deque[Changes] = deque()
        """The commits that have started but not yet reached the disk, oldest first."""

    def free(self) -> None:
        """Clear the disk-full condition."""
        self.full = False

    def write(self, changes: Changes) -> bool:
        """Write the changes to the disk. If the disk is full, write nothing and return False."""
        if self.full:
            self.refused += 1
            return False
        for key, value in changes:
            if value is None:
                self.data.pop(key, None)
            else:
                self.data[key] = value
        return True

    def lose_power(self, key: DrawKey) -> int:
        """Simulate a power failure, in which only some pending commits reach the disk, and return how many did."""
        synced = 0 if self.full else key.random(self.commits).randint(0, len(self.unsynced))
        for _ in range(synced):
            self.write(self.unsynced.popleft())
        self.unsynced.clear()
        return synced


class SimStorage:
    def __init__(self, host: Host, disk: Disk, on_commit: Callable[[], None] = lambda: None) -> None:
        self._on_commit = on_commit
        self._host = host
        self._disk = disk
        self._key = DrawKey(host.kernel.seed, f"{host.label}/disk")
        self._free_at = 0
        self._closed = False

    async def load(self) -> AsyncIterator[list[tuple[bytes, bytes]]]:
        self._disk.unsynced.clear()
        records = iter(sorted(self._disk.data.items()))
        while chunk := next_chunk(records):
            yield chunk

    def commit(self, changes: Changes, done: Callable[[str], None]) -> None:
        self._disk.commits += 1
        duration_ns = self._key.sample(self._disk.sync, self._disk.commits)
        self._free_at = max(self._free_at, self._host.now()) + duration_ns
        self._disk.unsynced.append(list(changes))
        self._on_commit()

        def synced() -> None:
            if self._closed:
                return
            written = self._disk.write(self._disk.unsynced.popleft())
            done("" if written else f"the disk of {self._host.machine} is full (free some space on it)")

        self._host.call_at(self._free_at, synced)

    async def aclose(self) -> None:
        """Wait until all pending commits have reached the disk, and then close the storage."""
        remaining_ns = self._free_at - self._host.now()
        if remaining_ns > 0:
            await self._host.sleep(remaining_ns + 1)
        self._closed = True
