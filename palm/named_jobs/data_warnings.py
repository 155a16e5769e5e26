"""Warnings that a job's data may not be what its user expects, each of which appears once in the job's life.

A nightly job would otherwise repeat them until nobody reads its log. The journal keeps a record of each one. The
records are read with the claim, and written with the next commit or the end of the run, so a warning needs no
transaction of its own. A crash in between repeats a warning, and never loses one.
"""

from __future__ import annotations

import hashlib
import logging
from typing import Callable, Iterable, Sequence

from palm.named_jobs.job_records import JobRecords
from palm.named_jobs.stored_records import RecordKind
from palm.ports.journal import Row, Statement, Transaction

log = logging.getLogger("palm.client.data")


class DataWarnings:
    """The warnings of one job. Any thread may warn, also within a transaction.

    A warning is identified by its `kind`, such as "type conflict", and its `subject`, such as a column or another job.
    Journals remember these, so a release that renames a kind repeats its warnings.

    Args:
        stored: The rows of `stored_warnings_query`.
    """

    def __init__(self, job_name: str = "", stored: Iterable[Row] = ()) -> None:
        self._job_name = job_name
        self._values: dict[bytes, bytes] = {key: value for _, key, value in stored}
        self._warned: dict[bytes, object] = dict.fromkeys(self._values)
        self._unsaved: list[tuple[bytes, bytes]] = []

    def warn(self, kind: str, subject: str, text: str) -> None:
        """Log `text`, unless the job has had this warning."""
        self.warn_of_all(kind, [subject], lambda _: text)

    def warn_of_all(self, kind: str, subjects: Iterable[str], describe: Callable[[list[str]], str]) -> None:
        """Log one line for those of the subjects that have not had this warning, if any. `describe` receives them."""
        new = [subject for subject in subjects if self._reserve(_key_of(kind, subject))]
        if new:
            self.warn_always(describe(new))
            self._unsaved.extend([(_key_of(kind, subject), b"") for subject in new])

    def warn_always(self, text: str) -> None:
        """Log `text` as one line, and do not remember it."""
        log.warning("job %r: %s", self._job_name, " ".join(text.splitlines()))

    def suppress(self, kind: str, subject: str) -> None:
        """Keep a warning from appearing for the rest of the job's life."""
        key = _key_of(kind, subject)
        if self._reserve(key):
            self._unsaved.append((key, b""))

    def has_warned(self, kind: str, subject: str) -> bool:
        return _key_of(kind, subject) in self._warned

    def load_note(self, kind: str, subject: str) -> bytes:
        """Return the job's last value for `save_note`, which is empty if there is none."""
        return self._values.get(_key_of(kind, subject), b"")

    def save_note(self, kind: str, subject: str, value: bytes) -> None:
        """Store a fact that a later run needs. `kind` must differ from that of every warning."""
        if value != self.load_note(kind, subject):
            key = _key_of(kind, subject)
            self._values[key] = value
            self._unsaved.append((key, value))

    def unsaved(self) -> list[tuple[bytes, bytes]]:
        """Return the keys and values that the journal lacks, for `save_warnings`."""
        return list(self._unsaved)

    def mark_saved(self, records: Sequence[tuple[bytes, bytes]]) -> None:
        """Note that the last result of `unsaved` has been committed."""
        del self._unsaved[: len(records)]

    def _reserve(self, key: bytes) -> bool:
        claim = object()
        return self._warned.setdefault(key, claim) is claim  # atomic, so only one of several threads succeeds


def stored_warnings_query(job: int) -> Statement:
    return JobRecords(job, RecordKind.WARNINGS).all_query()


def save_warnings(tx: Transaction, job: int, records: Iterable[tuple[bytes, bytes]]) -> None:
    JobRecords(job, RecordKind.WARNINGS).save(tx, [(0, key, value) for key, value in dict(records).items()])


def _key_of(kind: str, subject: str) -> bytes:
    # A column's name or a path can be too long for an index of PostgreSQL.
    return hashlib.blake2b(ascii((kind, subject)).encode(), digest_size=16).digest()
