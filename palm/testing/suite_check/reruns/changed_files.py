"""Notes and restores the files that a rerun changes.

The sandbox sees only what servers write. Restoring only that would bring back a file that a fixture has created and
removed, so an audit hook watches the test too.
"""

from __future__ import annotations

import os
import re
from collections.abc import Iterator
from contextlib import contextmanager
from functools import cache, partial
from pathlib import Path
from threading import get_ident
from typing import Any, NamedTuple

from palm.sim.libraries import native
from palm.sim.user_code import sandbox
from palm.sim.user_code.environment import current_environment, outside_user_code
from palm.sim.user_code.filesystem import file_backups
from palm.sim.user_code.filesystem.sqlite import path_of
from palm.sim.user_code.patching.imports import when_imported
from palm.testing.findings.facts import Fact
from palm.testing.project import audit_events

_PALMS_OWN = re.compile(r"/palm-(run|postgres|backup)-|^/(dev|proc)/")
_changed_by_thread: dict[int, FileChanges] = {}


class FileChanges(NamedTuple):
    """The changed `paths` outside `sim.folder`, the test's new folders, and the paths that could not be restored."""

    paths: set[Path]
    test_folders: list[str]
    refused: list[str]


@contextmanager
def changes_undone() -> Iterator[FileChanges]:
    """Note the changes that this thread makes in the `with` block, and undo them afterwards."""
    _install_hooks()
    with file_backups.files_restored():
        try:
            yield _changed_by_thread.setdefault(get_ident(), FileChanges(set(), [], []))
        finally:
            del _changed_by_thread[get_ident()]


def without_folders(facts: list[Fact], folders: list[str]) -> list[Fact]:
    """Replace the paths of temporary folders, which differ in each run."""
    hide = partial(re.compile("|".join(map(re.escape, folders))).sub, "<folder>")
    return [
        fact._replace(place=hide(fact.place), fields=tuple((name, hide(text)) for name, text in fact.fields))
        for fact in facts
    ]


@cache
def _install_hooks() -> None:
    audit_events.listen(_on_event)
    watch = partial(native.watch_writers, _on_write_from_c, sandbox.set_permanently)
    hooks = dict.fromkeys(native.WRITERS | native.WRITERS_IN_FORKS, watch)
    when_imported(hooks, on_error=lambda module, error: None)  # the tests may have put a fake in its place


def _on_write_from_c(path: str, is_remote: bool) -> None:
    is_old_folder = os.path.isdir(path) and not file_backups.is_restored(os.path.realpath(path))
    if get_ident() in _changed_by_thread and (is_remote or (is_old_folder and not _PALMS_OWN.search(path))):
        _changed_by_thread[get_ident()].refused.append(path)
        raise PermissionError(path)
    _on_event("open", (path, "w", os.O_WRONLY))


def _on_event(event: str, arguments: tuple[Any, ...]) -> None:
    if (changed := _changed_by_thread.get(get_ident())) is None:
        return
    is_simulated = current_environment() is not None
    with outside_user_code():
        paths = [path for path in _paths_in(event, arguments) if not audit_events.is_harmless(path)]
        paths = [audit_events.real_path(path, follows_link=audit_events.follows_links(event)) for path in paths]
        paths = [path for path in paths if not _PALMS_OWN.search(path)]
        changed.paths.update(map(Path, paths))
        if event == "os.mkdir" and not is_simulated:
            changed.test_folders.extend(paths)
        for path in paths:
            file_backups.before_change(path)
        if event == "os.rename" and len(paths) == 2 and not is_simulated:  # or the sandbox has done this
            file_backups.before_rename(*paths)


def _paths_in(event: str, arguments: tuple[Any, ...]) -> list[str]:
    if event != "sqlite3.connect":
        return audit_events.changed_paths(event, arguments)
    database = path_of(arguments[0], is_uri=True)
    return [database + suffix for suffix in ("", "-journal", "-wal", "-shm")] if database else []
