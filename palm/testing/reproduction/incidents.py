"""Reads a failed task or a dead letter. Nothing here writes to the journal, or needs its latest schema."""

from __future__ import annotations

import json
import re
from datetime import UTC, datetime
from itertools import takewhile
from typing import NamedTuple

from msgspec.structs import replace

from palm.errors import BadRequest
from palm.journal.schema import ADDITIONS, CLAIMS, FIND_JOURNAL, TASK_OPTIONS
from palm.messaging.dead_letters.file_store import StoredDeadLetter
from palm.payloads.declared import StringForm
from palm.ports.journal import Row
from palm.tasks.failed_stage import MissingInput, can_reproduce, failed_stage_of
from palm.tasks.records import decode_error, decode_tries
from palm.tasks.states import state_named
from palm.tasks.table import TaskTable
from palm.testing.reproduction.values import CRASH, Failure, Message
from palm.wire.metadata import decode_metadata

_TRIES_USED_UP = re.compile(r"\((\d{1,3}) tries\)$")
"""No field has this count: a failure resets `failed_tries`, and `attempts` includes earlier stages and replays."""


class Incident(NamedTuple):
    """A message, and how it has failed in production. `note` says why it does not start at the failed stage."""

    message: Message
    failure: Failure
    note: str = ""


def incident_of_letter(stored: StoredDeadLetter) -> Incident:
    letter = stored.letter
    message = Message(
        route=letter.route,
        payloads=[letter.payload],
        id=f"{stored.client}/{stored.job}/{letter.sequence}",
        at=datetime.fromtimestamp(stored.at_s, UTC),
        headers=dict(stored.headers),
    )
    return Incident(message, Failure(CRASH, letter.evidence))


def incident_of_task(table: TaskTable, id: str) -> Incident:
    """Raises BadRequest unless the task has failed with an error of its own."""
    state, finished_at, metadata, form, history, queue, stored_error, payload, *claimed = _read_task(table, id)
    if stored_error is None:
        raise BadRequest(f"task {id!r} is {state_named(state).public}; only a failed task can be reproduced")
    error = decode_error(stored_error)
    if not can_reproduce(error):
        raise BadRequest(f"no function of task {id!r} has failed, so there is nothing to reproduce: {error}")
    failure = Failure.of(error)
    _, route = json.loads(queue)
    message = Message(
        route=route,
        payloads=[bytes(payload)],
        form="" if form == StringForm.OTHER else form,
        id=id,
        at=datetime.fromtimestamp(finished_at, UTC),
        headers=dict(decode_metadata(bytes(metadata)).headers),
    )
    failed = failed_stage_of((queue, stored_error, payload, *claimed))
    if isinstance(failed, MissingInput):
        return Incident(message, failure, f"starting at the first stage, because {failed.reason}")
    message = replace(message, stage=failed.position, payloads=failed.payloads)
    if failure.kind == CRASH:
        return Incident(message, replace(failure, function=str(failed.stage)))
    failures = [Failure.of(entry.error) for entry in decode_tries(history) if entry.error]
    return Incident(replace(message, tries=last_try(failures[:-1], failure)), failure)


def _read_task(table: TaskTable, id: str) -> Row:
    with table.journal.transaction(read_only=True) as tx:
        if not tx.execute(FIND_JOURNAL[table.journal.dialect]):
            raise BadRequest(f"{table.journal.url} has no journal: name the workers' database with --journal")
        [(_, *additions)] = tx.execute("SELECT * FROM palm_schema")
        applied = ADDITIONS[: sum(additions)]
        history, stage = ("history", "resume_stage, resume_payload") if TASK_OPTIONS in applied else ("''", "0, NULL")
        is_split = "is_split" if CLAIMS in applied else "0"
        columns = f"state, finished_at, metadata, payload_form, {history}, queue, error, payload, {stage}, {is_split}"
        rows = tx.execute(f"SELECT {columns} FROM palm_tasks WHERE namespace = ? AND id = ?", [table.namespace, id])
    if not rows:
        raise table.no_such_task(id)
    return rows[0]


def last_try(earlier: list[Failure], final: Failure) -> int:
    """Return the number of the try that has failed for good. Running only that one keeps retries from moving the date.

    A replay counts from 1 again, although it keeps the `earlier` failures. The journal does not record replays,
    so one is only recognized if it follows an error that has used up its retries.
    """
    if used_up := _TRIES_USED_UP.search(final.text):
        return max(1, int(used_up[1]))

    def was_retried(failure: Failure) -> bool:
        return failure.function == final.function and not _TRIES_USED_UP.search(failure.text)

    return 1 + len(list(takewhile(was_retried, reversed(earlier))))
