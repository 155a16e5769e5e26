"""The journal's three kinds of record about a replacement.

- The *old* files are those that other jobs had in the folder when this job first started. No other file is ever
  deleted. Of two jobs, at most one can have the other's files among them, so they never delete both outputs.
- The *staged* files wait in the hidden directory, each with the name under which it will be published.
- The *plan* lists the old files to delete. While it exists, the staged files are being published, and any run of the
  job completes it before it does anything else.
"""

from __future__ import annotations

import hashlib
import os
import zlib
from typing import Iterable, Mapping, Sequence

import msgspec

from palm.connectors.files.job_files import OLD_FILES_KEY, PLAN_KEY
from palm.connectors.files.sink.sink_state import SinkState

_STAGED_PREFIX = b"staged:"


class ReplacementState:
    """Loads and saves the records. Each change is one commit, and raises JobTakenOver if the job has a new owner."""

    def __init__(self, state: SinkState) -> None:
        self._state = state

    def check_owner(self) -> None:
        self._state.check_owner()

    def load_old_files(self) -> list[str] | None:
        """Return the old files that have not been replaced, or None at the job's first start."""
        return self._load_names(OLD_FILES_KEY)

    def save_old_files(self, names: Iterable[str]) -> None:
        self._state.save({OLD_FILES_KEY: _pack(names)})

    def forget_old_files(self) -> None:
        self._state.save({OLD_FILES_KEY: None})

    def load_staged(self) -> dict[str, str]:
        """Return the final name of each staged file, by its hidden name."""
        staged = {}
        for record in self._state.starting_with(_STAGED_PREFIX).values():
            hidden, final = _unpack(record)
            staged[hidden] = final
        return staged

    def add_staged(self, staged: Mapping[str, str]) -> None:
        self._state.save({_staged_key(final): _pack([hidden, final]) for hidden, final in staged.items()})

    def remove_staged(self, finals: Iterable[str]) -> None:
        self._state.save({_staged_key(final): None for final in finals})

    def load_plan(self) -> list[str] | None:
        """Return the old files to delete, or None unless a replacement is under way."""
        return self._load_names(PLAN_KEY)

    def save_plan(self, replaced: Iterable[str]) -> None:
        self._state.save({PLAN_KEY: _pack(replaced)})

    def end_plan(self, published: Iterable[str], replaced: Sequence[str]) -> None:
        """Forget the plan, and the files that it has published and deleted."""
        changes: dict[bytes, bytes | None] = {PLAN_KEY: None}
        for final in published:
            changes[_staged_key(final)] = None
        if replaced:
            old = set(self.load_old_files() or ())
            changes[OLD_FILES_KEY] = _pack(sorted(old.difference(replaced)))
        self._state.save(changes)

    def _load_names(self, key: bytes) -> list[str] | None:
        packed = self._state.get(key)
        return None if packed is None else _unpack(packed)


def digest_of(name: str) -> str:
    """Shorten a name, which can be too long for a file in the hidden directory and for a key in the journal."""
    return hashlib.blake2b(os.fsencode(name), digest_size=16).hexdigest()


def _staged_key(final: str) -> bytes:
    return _STAGED_PREFIX + digest_of(final).encode()


def _pack(names: Iterable[str]) -> bytes:
    encoded = [os.fsencode(name) for name in names]  # a name need not be valid Unicode
    return zlib.compress(msgspec.msgpack.encode(encoded))


def _unpack(packed: bytes) -> list[str]:
    encoded = msgspec.msgpack.decode(zlib.decompress(packed))
    return [os.fsdecode(name) for name in encoded]
