"""On-disk storage for a server's key-value store. A scenario can make writes to this storage fail as if the disk were
full.

A full disk is simulated with the process's file size limit (RLIMIT_FSIZE), so other processes are not affected.
"""

from __future__ import annotations

import resource
import sys
from contextlib import suppress
from typing import Any, Callable

from palm.net.storage import LmdbStorage
from palm.ports.storage import Changes, Storage

META_BYTES = 8_192
"""The file size limit that simulates a full disk. It equals the size of the two metadata pages at the start of an LMDB
file. Every commit writes at least one page beyond the metadata pages, so every commit fails under this limit.
"""
FAILED_COMMITS = "a commit refused"
"""The name of the counter for failed disk commits. The counter is not named after the script step that filled the disk,
because the storage code does not know which step that was.
"""


class CountedDisk:
    """Wraps `LmdbStorage` to count commits. The `on_commit` callback runs for every commit, and the `on_failure`
    callback for each commit that fails.
    """

    def __init__(
        self, base: str, server: str, *, on_commit: Callable[[], None], on_failure: Callable[[], None]
    ) -> None:
        """Open the LMDB database, or raise `StorageError` if it cannot be opened."""
        self._on_commit = on_commit
        self._inner: Storage = LmdbStorage(base, server)
        self._on_failure = on_failure

    def __getattr__(self, name: str) -> Any:  # the rest of the wrapped storage's interface
        return getattr(self._inner, name)

    def commit(self, changes: Changes, done: Callable[[str], None]) -> None:
        def counted(error: str) -> None:
            if error:
                self._on_failure()
            done(error)

        self._on_commit()
        self._inner.commit(changes, counted)


def set_disk_full(pid: int, full: bool) -> None:
    """Make the disk appear full to the process `pid`, or normal again if `full` is false. Does nothing if the process
    has exited.
    """
    if sys.platform != "linux":
        return  # real runs are supported only on Linux
    with suppress(ProcessLookupError):  # the limit is applied again when it restarts
        _, hard = resource.prlimit(pid, resource.RLIMIT_FSIZE)
        resource.prlimit(pid, resource.RLIMIT_FSIZE, (META_BYTES if full else hard, hard))
