"""`palm run --reload`: notices when the server's source files change."""

from __future__ import annotations

import asyncio
import logging
import os
import threading
from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager, suppress
from functools import partial
from importlib.util import cache_from_source
from typing import NamedTuple

from palm.core.text.commands import LAUNCHERS
from palm.process.terminal import say

SUFFIXES = (".py", *LAUNCHERS)

QUIET_MS = 50
"""File changes are collected until none has arrived for this many milliseconds, because editors write a file in several
steps. This is also the default of watchfiles.
"""

SYMLINK_POLL_MS = 500


class WatchedFiles(NamedTuple):
    """The directories that `--reload` watches recursively, and the files named on the command line.

    Symlinks in these paths are left unresolved, so that pointing a symlink to a new target counts as a change.
    """

    folders: tuple[str, ...]
    files: tuple[str, ...]


def watched_files(folder: str, names: Sequence[str]) -> WatchedFiles:
    """Choose the paths to watch for a server that was started in the directory `folder`. Paths in the `names` argument
    that do not refer to a file are ignored.

    The watched directory is `folder` if the server's file is inside it, and otherwise the directory that holds the
    server's file.
    """
    paths = (os.path.normpath(os.path.join(folder, name)) for name in names)
    files = tuple(path for path in paths if os.path.isfile(path))
    prefix = folder.rstrip(os.sep) + os.sep
    folders = [folder if prefix != os.sep and file.startswith(prefix) else os.path.dirname(file) for file in files]
    return WatchedFiles(tuple(dict.fromkeys(folders or [folder])), files)


@contextmanager
def watch_for_changes(watched: WatchedFiles | None, on_change: Callable[[str], None]) -> Iterator[None]:
    """Within the block, call `on_change` on the running event loop with the path of a file that has changed."""
    if watched is None:
        yield
        return
    loop, stop = asyncio.get_running_loop(), threading.Event()

    def watch() -> None:
        while not stop.is_set():
            try:
                for path in _changes(watched, stop):
                    loop.call_soon_threadsafe(on_change, path)
            except (OSError, RuntimeError) as error:
                say(f"palm: --reload cannot watch {', '.join(watched.folders)}: {error}", logging.WARNING)
                stop.wait(5)

    thread = threading.Thread(target=watch, name="palm-reload", daemon=True)
    thread.start()
    try:
        yield
    finally:
        stop.set()
        thread.join()


def _changes(watched: WatchedFiles, stop: threading.Event) -> Iterator[str]:
    """Yield the paths of source files as they change. The generator ends when the caller must watch different
    directories, as when a watched symlink gets a new target.
    """
    import watchfiles  # only a supervisor with --reload needs it

    logging.getLogger("watchfiles").setLevel(logging.WARNING)  # it logs every timeout
    targets = {path: os.path.realpath(path) for path in (*watched.files, *watched.folders)}
    roots = [targets[folder] for folder in watched.folders]
    ignored = {*watchfiles.DefaultFilter.ignore_dirs, "site-packages"}

    def is_skipped(name: str) -> bool:
        return name.startswith(".") or name in ignored

    def is_source(path: str) -> bool:
        *folders, name = min((os.path.relpath(path, root) for root in roots), key=len).split(os.sep)
        return path in targets.values() or (name.endswith(SUFFIXES) and not any(map(is_skipped, (*folders, name))))

    watch = partial(
        watchfiles.watch, step=QUIET_MS, stop_event=stop, rust_timeout=SYMLINK_POLL_MS, yield_on_timeout=True
    )

    def batches() -> Iterator[set[tuple[watchfiles.Change, str]]]:
        try:
            yield from watch(*roots, watch_filter=lambda change, path: is_source(path))
        except (OSError, RuntimeError):  # watchfiles raises the latter if it polls, as on WSL
            # A recursive watch stops at the first unreadable folder, such as a database's, even if told to ignore it.
            folders = _readable_folders(roots, is_skipped)
            for changes in watch(*folders, watch_filter=None, recursive=False):
                yield {(change, path) for change, path in changes if is_source(path)}
                added = (path for change, path in changes if change is watchfiles.Change.added)
                if any(os.path.isdir(path) and not is_skipped(os.path.basename(path)) for path in added):
                    return

    for changes in batches():
        if switched := [path for path, target in targets.items() if os.path.realpath(path) != target]:
            yield switched[0]
            return
        for _, path in changes:
            _remove_bytecode(path)
        if changes:
            yield min(path for _, path in changes)


def _remove_bytecode(path: str) -> None:
    """Python compares a source's size and its time in whole seconds, so it can miss the second of two quick edits."""
    if path.endswith(".py"):
        with suppress(OSError):
            os.remove(cache_from_source(path))


def _readable_folders(roots: Sequence[str], is_skipped: Callable[[str], bool]) -> list[str]:
    """Return the roots, and those folders below them that this process may read."""
    found = dict.fromkeys(roots)
    for root in roots:
        for folder, subfolders, _ in os.walk(root):
            found[folder] = None
            subfolders[:] = [name for name in subfolders if not is_skipped(name)]
    return list(found)
