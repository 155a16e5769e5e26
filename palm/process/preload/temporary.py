"""Makes the temporary files and folders of the import outlive all workers. The first to exit would remove them."""

from __future__ import annotations

import os
import shutil
from collections.abc import Iterable
from contextlib import suppress

from palm.process.preload.heap import Heap


def disown_temporary_paths(heap: Heap) -> tuple[bytes, ...]:
    """Keep this process and its forks from removing them, and return their paths for the supervisor."""
    names = []
    for folder in heap.instances_of("tempfile", "TemporaryDirectory"):
        if hasattr(folder, "_finalizer") and getattr(folder, "_delete", True) and folder._finalizer.detach():
            folder._rmtree = _keep  # for `cleanup`, and a `with` block around `run_server`
            names.append(folder.name)
    for closer in heap.instances_of("tempfile", "_TemporaryFileCloser"):  # of a `NamedTemporaryFile`
        if closer.delete and os.path.exists(closer.name):
            closer.delete = False
            names.append(closer.name)
    return tuple(os.fsencode(os.path.abspath(name)) for name in names)


def remove_paths(paths: Iterable[bytes]) -> None:
    for path in paths:
        shutil.rmtree(path, ignore_errors=True)
        with suppress(OSError):  # it was a folder
            os.unlink(path)


def _keep(*arguments: object, **options: object) -> None:
    pass
