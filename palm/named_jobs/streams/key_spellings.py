"""Makes the equal keys of a stream's stage one key, such as the decimals 7.5 and 7.50.

States are stored under a key's JSON, its *spelling*. For a key that has several, the server also reports its identity
(`palm.payloads.keys`), and the journal keeps one spelling for each identity. Strings and integers, the usual keys,
need no record: once a stage has had integers, an equal number without a record gets the integer's spelling.

A stage that a client or server of a release up to 0.16.0 has begun may have states for several spellings, so it keeps
them apart.
"""

from __future__ import annotations

import re
from hashlib import blake2b
from typing import Any, Iterable, Mapping

from palm.named_jobs.job_records import JobRecords, RecordKey
from palm.named_jobs.queries import Queries
from palm.named_jobs.stored_records import RecordKind
from palm.payloads.json_codec import encode_json
from palm.payloads.keys import stream_identity
from palm.ports.journal import Transaction

MAX_CACHED_KEYS = 100_000

UNKNOWN = b""
"""The identity of a key from a server of 0.16.0. Its JSON does not show whether it has others, so it stays as it is."""

_FLAGS = b""
"""The key of a stage's own record. Without it, spellings are kept apart."""
_HAS_INTEGERS, _HAS_WHOLE_NUMBERS = b"i", b"w"
"""The stage has had a key with an `int`, or has a record for one that equals such a key, as 1.0 and True do."""

_STRING = re.compile(rb'"(?:[^"\\]|\\.)*"')
_DIGIT = re.compile(rb"[0-9]")

Records = list[tuple[int, bytes, bytes]]


class KeySpellings:
    """The spellings of one stage."""

    def __init__(self, job: int, stage: int, queries: Queries) -> None:
        self._records = JobRecords(job, RecordKind.KEY_SPELLINGS)
        self._stage = stage
        self._queries = queries
        self._flags = self._saved_flags = self._records.get(queries, (stage, _FLAGS))
        if self._flags is None and not queries.execute("SELECT 1 FROM palm_streams WHERE job = ?", [job]):
            self._flags = b""
        self._cache: dict[bytes, bytes] = {}

    @property
    def is_cache_full(self) -> bool:
        return len(self._cache) > MAX_CACHED_KEYS

    def clear_cache(self) -> None:
        """Forget the spellings, whose records must have been committed."""
        self._cache.clear()

    def save(self, records: Records, tx: Transaction) -> None:
        self._records.save(tx, records)

    def of(self, key: Any) -> bytes:
        """Return the spelling under which a key's state is stored, if it has one."""
        spelling = encode_json(key)
        identity = stream_identity(key)
        changes, _ = self.choose([spelling], {spelling: identity} if identity else {})
        return changes.get(spelling, spelling)

    def choose(
        self, spellings: Iterable[bytes], identities: Mapping[bytes, bytes]
    ) -> tuple[dict[bytes, bytes], Records]:
        """Return the replacements for the spellings of some events, and the records to save."""
        if UNKNOWN in identities.values():
            if self._saved_flags is None:
                self._flags = None
            spellings = [one for one in spellings if identities.get(one) != UNKNOWN]
        if self._flags is None:
            return {}, []
        flags = self._flags
        distinct = dict.fromkeys(spellings) if identities or flags != _HAS_INTEGERS else {}
        integers = {one for one in distinct if one[:1] != b'"' and one not in identities and _has_integer(one)}
        changes, records = {}, Records()
        if identities or _HAS_WHOLE_NUMBERS in flags:
            wanted = {one: identities.get(one, one) for one in distinct if one in identities or one in integers}
            self._load(wanted.values())
            for spelling, identity in wanted.items():
                is_whole = not identity.startswith(b"=")
                if spelling in integers:
                    flags = _with(flags, _HAS_INTEGERS)
                if identity not in self._cache and not (is_whole and _HAS_INTEGERS in flags):
                    self._cache[identity] = spelling
                    records.append((*self._key_of(identity), spelling))
                    flags = _with(flags, _HAS_WHOLE_NUMBERS) if is_whole else flags
                if (first := self._cache.get(identity, identity)) != spelling:
                    changes[spelling] = first
        self._flags = _with(flags, _HAS_INTEGERS) if integers else flags
        if self._flags != self._saved_flags:
            self._saved_flags = self._flags
            records.append((self._stage, _FLAGS, self._flags))
        return changes, records

    def _load(self, identities: Iterable[bytes]) -> None:
        missing = {self._key_of(identity): identity for identity in identities if identity not in self._cache}
        stored = self._records.load(self._queries, missing)
        self._cache.update((missing[key], spelling) for key, spelling in stored.items() if spelling)

    def _key_of(self, identity: bytes) -> RecordKey:
        return self._stage, blake2b(identity, digest_size=16).digest()


def _has_integer(spelling: bytes) -> bool:
    return _DIGIT.search(_STRING.sub(b"", spelling)) is not None


def _with(flags: bytes, flag: bytes) -> bytes:
    return flags if flag in flags else flags + flag
