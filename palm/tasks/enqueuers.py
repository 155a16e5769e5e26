"""`Enqueuers`, the running tasks on whose behalf an `enqueue` is made.

A task runs from the top after each snooze, retry or crash, and so repeats its `enqueue` calls. Two records make that
safe:

- A *step* is a task whose id contains its enqueuer's id. It has a row in `palm_task_parents` whose task is the enqueuer
  and whose parent is the step's row number negated. That keeps it past its `keep`; see `palm.tasks.states`.
- The stored metadata of a task with a given id has a *signature* as its `origin`, which dispatchers overwrite in the
  task's messages. By it, an enqueuer recognizes its own task even if a deploy has changed the route.
"""

from __future__ import annotations

import json
from typing import Collection, NamedTuple
from zlib import crc32

from palm.ports.journal import Dialect, Statement
from palm.runtime.user_code.envelope import CURRENT, Envelope
from palm.tasks.transaction import listed_ids, number_of
from palm.wire.metadata import decode_metadata, encode_metadata, metadata_of

MAX_SIGNERS = 100
"""The largest batch call that signs its tasks. A signature must fit into a message's metadata."""

_NO_SIGNERS = encode_metadata(origin="-")
"""The signature of a client, which tells its tasks from those of releases that recorded no enqueuer."""


class Enqueuers(NamedTuple):
    """The tasks whose function is calling `enqueue`: usually none or one, and several in a batch call.

    Attributes:
        ids: The ids of the tasks.
        signers: A digest of each task's id and stage.
        routes: The route of each id that this run of the function has enqueued so far, or None outside a task.
    """

    ids: tuple[str, ...] = ()
    signers: tuple[str, ...] = ()
    routes: dict[str, str] | None = None

    @property
    def signature(self) -> bytes:
        """The encoded `origin`, to be appended to a new task's metadata."""
        if len(self.signers) > MAX_SIGNERS:  # a partial list would refuse the repeated calls of the others
            return b""
        return encode_metadata(origin=" ".join(self.signers)) if self.signers else _NO_SIGNERS

    def is_repeat(self, id: str, route: str, stored_metadata: bytes, is_newer: bool) -> bool:
        """Whether enqueueing `id` with `route` repeats the call of an earlier run, which has stored this metadata.

        `is_newer` means that the stored task is newer than an enqueuer. Nothing else is known without a signature.
        """
        if self.routes is None or self.routes.get(id, route) != route:
            return False
        signers = decode_metadata(stored_metadata).origin.split()
        return not set(signers).isdisjoint(self.signers) if signers else is_newer

    def on_enqueued(self, ids: Collection[str], route: str) -> None:
        if self.routes is not None:
            self.routes.update(dict.fromkeys(ids, route))

    def record_steps(self, dialect: Dialect, namespace: str, ids: Collection[str]) -> list[Statement]:
        """Return the statements that record which of these stored tasks are steps."""
        statements: list[Statement] = []
        for enqueuer in self.ids:
            if steps := [id for id in ids if enqueuer in id and id != enqueuer]:
                sql = (
                    f"INSERT INTO palm_task_parents (task, parent) SELECT task, -step FROM (SELECT {number_of('?')} "
                    f"AS task, {number_of('listed.value')} AS step FROM {listed_ids(dialect, '?')}) AS found "
                    "WHERE task IS NOT NULL AND step IS NOT NULL ORDER BY step ON CONFLICT DO NOTHING"
                )
                listed = json.dumps(steps, ensure_ascii=False)
                statements.append((sql, [namespace, enqueuer, enqueuer, namespace, listed]))
        return statements


def current_enqueuers() -> Enqueuers:
    """Return the tasks whose function is running in this thread or coroutine."""
    if (work := CURRENT.get()) is None:
        return Enqueuers()
    signers = {}
    for one in work.together or [work]:
        metadata = metadata_of(one.batch, one.index)
        if metadata.fence:
            id = metadata.id if metadata.part is None else metadata.id.removesuffix(f"#{metadata.part}")
            signers[id] = f"{crc32(f'{Envelope(one, one.index).stage} {id}'.encode()):x}"
    if not signers:
        return Enqueuers()
    routes = work.calls_of(work.index).enqueued_routes.setdefault(work.tries, {})
    return Enqueuers(tuple(signers), tuple(signers.values()), routes)
