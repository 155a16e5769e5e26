"""A simulated disk for the key-value store, and a simulated folder for its saved copies. Both outlive their process.

When a process crashes with commits in progress, the first n of those commits reach the disk and the rest are lost. The
number n is random. Each commit is atomic.
"""

from __future__ import annotations

from collections import deque
from collections.abc import AsyncIterator, Callable

from palm.errors import StorageError
from palm.ports.saved_copies import CopyFile
from palm.ports.storage import Changes, next_chunk
from palm.sim.draws import Distribution, DrawKey, LogNormal
from palm.sim.host import Host

SYNC = LogNormal(2_000_000, 12_000_000)
"""The duration of a commit (ns), modelled on the fsync of an SSD."""


class Disk:
    """A simulated disk, whose data survives a crash of its process. Writes fail while the `full` attribute is True."""

    def __init__(self, *, sync: Distribution = SYNC) -> None:
        self.data: dict[bytes, bytes] = {}
        self.replaced: dict[str, Disk] = {}
        """The copies of the data that were made before it was overwritten, by their paths."""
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
            done("" if written else _full_text(self._host))

        self._host.call_at(self._free_at, synced)

    async def copy_aside(self, label: str, changes: Changes) -> str:
        if self._disk.full:
            raise StorageError(_full_text(self._host))
        path = f"replaced-{label}"
        copy = self._disk.replaced[path] = Disk()
        copy.write([*self._disk.data.items(), *changes])
        return path

    def publish_name(self, name: str) -> None:
        """Do nothing, because each simulated instance has its own disk."""

    def newest_neighbour(self) -> str:
        return ""

    async def aclose(self) -> None:
        """Wait until all pending commits have reached the disk, and then close the storage."""
        remaining_ns = self._free_at - self._host.now()
        if remaining_ns > 0:
            await self._host.sleep(remaining_ns + 1)
        self._closed = True


class SavedFolder:
    """The saved copies of one server's store in a simulated working directory. Saving fails while `full` is True."""

    def __init__(self, path: str) -> None:
        self.path = path
        self.files: dict[CopyFile, list[tuple[bytes, bytes]]] = {}
        self.outdated: set[CopyFile] = set()
        self.claims: dict[CopyFile, Host] = {}
        self.writer: Host | None = None
        """The process that began the latest write, unless a write has ended since."""
        self.full = False


class SimSavedCopies:
    """One process's access to a `SavedFolder`. Implements `palm.ports.saved_copies.SavedCopies`."""

    def __init__(self, host: Host, folder: SavedFolder) -> None:
        self._host = host
        self._folder = folder

    def find(self) -> list[CopyFile]:
        folder = self._folder
        return [copy._replace(is_outdated=copy in folder.outdated) for copy in sorted(folder.files, reverse=True)]

    async def write(self, copy: CopyFile, records: Changes) -> CopyFile:
        self._folder.writer = self._host
        await self._host.sleep(DrawKey(self._host.kernel.seed, f"{self._host.label}/save").sample(SYNC, 0))
        self._folder.writer = None
        if self._folder.full:
            raise StorageError(_full_text(self._host))
        copy = copy._replace(path=self._folder.path + copy.suffix)
        self._folder.files[copy] = [(key, value) for key, value in records if value is not None]
        return copy

    def discard_unfinished(self) -> bool:
        if self._folder.writer is None or self._folder.writer.alive:
            return False
        self._folder.writer = None
        return True

    async def read(self, copy: CopyFile) -> AsyncIterator[list[tuple[bytes, bytes]]]:
        if copy not in self._folder.files:
            raise StorageError("it cannot be read: No such file or directory")
        records = iter(self._folder.files[copy])
        while chunk := next_chunk(records):
            yield chunk

    def claim(self, copy: CopyFile) -> bool:
        if copy in self._folder.claims and self._folder.claims[copy].alive:
            return False
        self._folder.claims[copy] = self._host
        return True

    def release(self) -> None:
        self._folder.claims = {copy: host for copy, host in self._folder.claims.items() if host is not self._host}

    def mark_outdated(self, copy: CopyFile) -> None:
        self._folder.outdated.add(copy)

    def remove(self, copy: CopyFile) -> bool:
        return self._folder.files.pop(copy._replace(is_outdated=False), None) is not None


def _full_text(host: Host) -> str:
    return f"the disk of {host.machine} is full (free some space on it)"
