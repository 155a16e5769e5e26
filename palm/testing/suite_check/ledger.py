"""`Ledger`: the folder through which pytest's workers divide the requests among them, and collect their results.

Under pytest-xdist, tests in several processes send the same kind of request, and one replay of it is enough. Creating a
file is atomic, so the workers can agree on that without a lock or a server.
"""

from __future__ import annotations

import os
import posix  # a claim is made during a test, which may have mocked `os` or the file system
from collections.abc import Callable
from hashlib import sha256
from pathlib import Path

import msgspec

from palm.testing.suite_check.results import Result


class Ledger:
    """Has an empty file for each claim, and a file of results for each process."""

    def __init__(self, folder: str, on_added: Callable[[], None] = lambda: None) -> None:
        self.folder = folder
        self._on_added = on_added
        self._read_bytes: dict[Path, int] = {}

    def claim(self, group: str, name: str) -> bool:
        """Return True if no process has claimed this name before."""
        try:
            posix.close(posix.open(self._path(group, name), os.O_CREAT | os.O_EXCL))
        except FileExistsError:
            return False
        return True

    def release(self, group: str, name: str) -> None:
        posix.unlink(self._path(group, name))

    def count_claims(self, group: str) -> int:
        prefix = _digest(group)
        return sum(name.startswith(prefix) for name in posix.listdir(self.folder))

    def add(self, result: Result) -> None:
        with open(f"{self.folder}/{os.getpid()}.jsonl", "ab") as file:
            file.write(msgspec.json.encode(result) + b"\n")
        self._on_added()

    def results(self) -> list[Result]:
        return Ledger(self.folder).new_results()

    def new_results(self) -> list[Result]:
        """Return the results that any process has added since the last call."""
        results = []
        for path in sorted(Path(self.folder).glob("*.jsonl")):
            with path.open("rb") as file:
                file.seek(self._read_bytes.get(path, 0))
                *lines, unfinished = file.read().split(b"\n")
                self._read_bytes[path] = file.tell() - len(unfinished)
            results += [msgspec.json.decode(line, type=Result) for line in lines]
        return results

    def _path(self, group: str, name: str) -> str:
        return f"{self.folder}/{_digest(group)}-{_digest(name)}"


def _digest(text: str) -> str:
    return sha256(text.encode(errors="replace")).hexdigest()[:20]
