"""The spare worker of `palm run --reload`, which imports PALM before a file changes.

Importing PALM is most of a worker's start. The spare is started like any worker, but waits before it reads the user's
files, so it does not register until the supervisor needs it.
"""

from __future__ import annotations

import os
import signal
import site
import sys
from collections.abc import Callable, Iterable, Sequence
from importlib import invalidate_caches

from palm.process.channel import Needed, supervisor_channel
from palm.process.launch import Launch
from palm.process.worker import Worker

VARIABLE = "PALM_SPARE"
"""The environment variable that tells a worker to wait."""

_Version = tuple[int, int] | None


def wait_if_spare() -> None:
    """In a spare worker, block until it is needed, and exit if its supervisor exits first."""
    if os.environ.pop(VARIABLE, "") and (channel := supervisor_channel()) is not None:
        if not channel.wait_for_message():
            sys.exit(0)
        invalidate_caches()  # the user may have added a module


def loaded_files() -> tuple[str, ...]:
    """Return the files that this process has imported, and the folders that change when a package is installed."""
    files = (getattr(module, "__file__", None) for module in list(sys.modules.values()))
    return (*filter(None, files), *site.getsitepackages(), site.getusersitepackages())


class Spare:
    """A supervisor's handle on its spare worker, if it has one at the moment.

    `files` are the `loaded_files` of a waiting worker. If one changes, that worker is outdated and is not used.
    """

    def __init__(self, launch: Launch, files: Sequence[str], on_change: Callable[[], None]) -> None:
        self._launch = launch.with_defaults({VARIABLE: "1"})
        self._on_change = on_change
        self._palm_files = (os.path.join(launch.folder, launch.command[0]), __file__)
        self._palm_versions = _versions_of(self._palm_files)
        self._files = (*self._palm_files, *files)
        self._worker: Worker | None = None
        self._state_at_start: object = None

    def start(self) -> None:
        """Start the spare unless it exists. One that has died is not started again before the next `take`."""
        if self._worker is not None:
            return
        if _versions_of(self._palm_files) != self._palm_versions:
            return  # the command may now run an older release, which would serve instead of waiting
        self._state_at_start = self._state()
        try:
            self._worker = Worker.start(self._launch, on_change=self._on_change)
        except OSError:
            return  # the start of the next ordinary worker reports the error

    def take(self) -> Worker | None:
        """Let the spare load the user's files and serve. Returns None if there is no usable spare."""
        worker, self._worker = self._worker, None
        if worker is None or worker.has_exited:
            return None
        if self._state() != self._state_at_start:
            worker.send_signal(signal.SIGKILL)
            return None
        worker.channel.send(Needed())
        return worker

    async def stop(self) -> None:
        if self._worker is not None:
            self._worker.send_signal(signal.SIGKILL)  # it has nothing to finish
            await self._worker.wait_for_exit()

    def _state(self) -> object:
        """Return a value that changes if a new worker would get other modules or another working directory."""
        folder = _version_of(self._launch.folder or os.curdir)
        folder_inode = folder and folder[0]  # its time changes whenever an editor saves a file
        return folder_inode, _versions_of(self._files)


def _versions_of(paths: Iterable[str]) -> list[_Version]:
    return [_version_of(path) for path in paths]


def _version_of(path: str) -> _Version:
    try:
        status = os.stat(path)
    except OSError:
        return None
    return status.st_ino, status.st_mtime_ns
