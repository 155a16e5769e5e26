"""The interface to the folder in which a server's last instance saves a store that it has kept in memory.

`palm.net.saved_copies` implements it with files, and `palm.sim.storage` in the simulator. Several processes may use one
folder at a time. Nothing exists on disk until the first copy is written.
"""

from __future__ import annotations

from typing import AsyncIterator, NamedTuple, Protocol

from palm.ports.storage import Changes


class CopyFile(NamedTuple):
    """A saved copy of the store at `version`, written by the replica `name`."""

    version: int
    name: str
    fingerprint: str
    """Hexadecimal digits that are equal for copies with the same content."""
    is_remote: bool
    """Whether the replica used a registry that is not on loopback."""
    path: str = ""
    is_outdated: bool = False

    @property
    def suffix(self) -> str:
        """The part of the file's name that follows the server's name."""
        return f".{self.version}.{self.fingerprint}.{self.name}{'.remote' if self.is_remote else ''}.store"


class SavedCopies(Protocol):
    """The saved copies of one server's store."""

    def find(self) -> list[CopyFile]:
        """Return the complete copies, with the highest version first."""

    async def write(self, copy: CopyFile, records: Changes) -> CopyFile:
        """Save a copy atomically and durably, and return it with its path.

        Copies with the same content take the time and the space of one. Raises StorageError, after which nothing has
        been saved.
        """

    def discard_unfinished(self) -> bool:
        """Delete the data of a `write` whose process has died, and return whether there was any."""

    def read(self, copy: CopyFile) -> AsyncIterator[list[tuple[bytes, bytes]]]:
        """Yield a copy's records in chunks, in the order in which they were written.

        Raises StorageError if the copy is missing or damaged, or could not be removed after its use.
        """

    def claim(self, copy: CopyFile) -> bool:
        """Return True unless another running process has claimed the copy. A claim does not stop anybody's `read`."""

    def release(self) -> None:
        """End this process's claim, if it has one. Until then, a removed copy keeps its disk space."""

    def mark_outdated(self, copy: CopyFile) -> None:
        """Keep the copy, but have `find` report it as outdated from now on."""

    def remove(self, copy: CopyFile) -> bool:
        """Delete the copy durably, and return whether it still existed."""
