"""Tells from a file's name which job has written it, and from the journal where and how that job writes."""

from __future__ import annotations

import ast
import re
from typing import Iterable, NamedTuple

from palm.named_jobs.job_records import has_key_sql
from palm.named_jobs.stored_records import RecordKind
from palm.ports.journal import Transaction

OLD_FILES_KEY = b"old"
PLAN_KEY = b"plan"
"""The keys of two records of a job with `replace=True`, which `sink/replacement_state.py` describes."""

MAX_NAMED_PARTITIONS = 40
"""How many partitions one warning names. A month of days fits."""

_TOKENS_PER_QUERY = 500

_OUTPUT_ID = r"(?:[3-9][0-9]{11}|000[0-9]{9})[ab]*"
"""Matches a commit's number: 5 ms steps since 1970, or a count in files of 0.3.0. It is never like 202612301200."""
_ATTEMPT_ID = r"[0-9]{7,}-[0-9]{11,}-[0-9]{4,}-[0-9a-f]{8}"
_DATED_NAME = r"(?:19|20)[0-9]{6}-000[0-9]{9}"
"""Matches a date followed by a counter, as in BigQuery's exports."""
FILE_ID = rf"(?P<id>(?!{_DATED_NAME})(?P<token>[0-9a-f]{{8}})-(?:{_OUTPUT_ID}|{_ATTEMPT_ID}))"
"""Matches what an ordinary or a direct job puts in the place of `{id}`."""
ANY_FILE_ID = re.compile(rf"(?<![0-9a-f]){FILE_ID}(?![0-9a-z])")
"""Finds such an id in a name, without knowing the sink's path."""

_URL = re.compile(r"""(?:direct )?Files\(('(?:[^'\\]|\\.)*'|"(?:[^"\\]|\\.)*")""")
"""Matches the start of `Files.describe`, which is the only place where the journal has a job's path."""


class Writer(NamedTuple):
    """A job that has written files. `is_publishing` means that its new files may be beside those that they replace."""

    name: str
    replaces: bool
    is_publishing: bool


def load_writers(tx: Transaction, tokens: Iterable[str]) -> dict[str, Writer]:
    """Return jobs by their tokens. Those that have been deleted, or use another journal, are missing."""
    has_record = has_key_sql(RecordKind.FOLDER)
    wanted = sorted(tokens)
    writers = {}
    for start in range(0, len(wanted), _TOKENS_PER_QUERY):
        batch = wanted[start : start + _TOKENS_PER_QUERY]
        marks = ", ".join("?" * len(batch))
        query = f"SELECT token, name, {has_record}, {has_record} FROM palm_jobs WHERE token IN ({marks})"
        for token, name, replaces, is_publishing in tx.execute(query, [OLD_FILES_KEY, PLAN_KEY, *batch]):
            writers[token] = Writer(name, bool(replaces), bool(is_publishing))
    return writers


def url_in(description: str) -> str | None:
    """Return the path of a job's source or sink, or None if it is not described as a `Files`."""
    match = _URL.match(description)
    return ast.literal_eval(match[1]) if match else None


def folder_of(sink_url: str) -> str:
    return sink_url.partition("{id}")[0].rpartition("/")[0]


def describe_writer(writer: Writer | None) -> str:
    return "another job" if writer is None else f"the job {writer.name!r}"


def describe_partitions(folder: str, partitions: Iterable[str], max_named: int = MAX_NAMED_PARTITIONS) -> str:
    """Return text such as "day=1, day=2 in /lake". The partition of a folder without partitions is ""."""
    names = sorted({partition.rstrip("/") for partition in partitions if partition})
    if not names:
        return folder
    text = ", ".join(names[:max_named])
    if len(names) > max_named:
        text += f" and {len(names) - max_named:,} more up to {names[-1]}"
    return f"{text} in {folder}"
