"""Identifies which message a server function is processing when the function writes to the key-value store."""

from __future__ import annotations

from collections import OrderedDict
from hashlib import blake2b

from palm.core.delivery.parts import path_of
from palm.core.kinds import kind_of
from palm.core.store.key_value import MAX_CALLERS
from palm.core.store_data.protocol import WRITES, Op, Origin, StoreRequest
from palm.messaging.steps import Steps, Wake
from palm.messaging.store.handles import StoreOperations
from palm.runtime.user_code.envelope import CURRENT, Work
from palm.wire.metadata import metadata_of

_STORED_SCOPE = "0" * 32
"""The scope of the increments of all tasks and named jobs. It has the format of a peer id."""


class Origins:
    """Tags each store request of a process with an `Origin`, which identifies the message being processed.

    The store uses the tag to ignore a repeated increment when a message is redelivered. The tag also lets the store
    reject late writes from an instance after that instance's job has been reassigned to another instance.
    """

    def __init__(self) -> None:
        self._tokens: OrderedDict[str, int] = OrderedDict()
        """The fencing token for each job. The number of jobs in this cache is limited to the maximum number of jobs
        that the store tracks. Threads share the cache, so it needs the atomic `popitem` and cannot use `put_bounded`.
        """

    def attach(
        self, server: object, operations: StoreOperations, wake: Wake, request: StoreRequest
    ) -> Steps[StoreRequest]:
        """Return `request`, adding the identity of the message being processed if the store needs that identity.

        The store needs the identity to reject a stale write (fencing) or to deduplicate an increment.
        """
        work, is_ordered = CURRENT.get(), getattr(server, "join", None) == "order"
        if work is None or not (is_ordered or request.op == Op.INCREMENT) or not _has_message(server, work):
            return request
        origin = _origin_of(work)
        if request.op == Op.INCREMENT and not work.together:  # a retry may form different batches
            if (record := _stored_record(work)) is not None:
                # No watermark says when such a message has ended, so the store forgets these increments only by age.
                return request._replace(
                    origin=Origin(_STORED_SCOPE, 0, 0, None, _next_increment(work, request.key, record))
                )
            origin = origin._replace(increment=_next_increment(work, request.key, origin.sequence))
        if not is_ordered:
            return request if origin.increment is None else request._replace(origin=origin)
        if origin.scope not in self._tokens:  # reads too, since a later write may depend on the value read
            version = yield from operations.now(wake)
            # If the message is cancelled, another instance may already have taken over its job, so use the oldest
            # token, 0.
            self._tokens[origin.scope] = 0 if work.is_over(work.index) else version.number
            if len(self._tokens) > MAX_CALLERS:
                self._tokens.popitem(last=False)
        origin = origin._replace(token=self._tokens[origin.scope])
        return request._replace(origin=origin) if request.op in WRITES else request


def _has_message(server: object, work: Work) -> bool:
    """Return whether the running code is processing a client's message.

    Return False in the functions of a `ReduceServer` and in the `on_term` hook, which run with a placeholder message.
    """
    return not kind_of(server).reduces and work.batch.header.target.function != "on_term"


def _stored_record(work: Work) -> tuple[object, ...] | None:
    """Identify the task's row or the named job's record that is being processed, or return None for other messages.

    The stage is identified by the rest of the route, because a task's retry may skip the first stages.
    """
    header, metadata = work.batch.header, metadata_of(work.batch, work.index)
    id = work.event_id or metadata.id_of(int(work.batch.sequences[work.index]))
    return (metadata.origin, id, *map(str, header.route[header.stage :])) if metadata.origin and id else None


def _next_increment(work: Work, key: str, message: object) -> int:
    """Return an id for an increment of a key in the store. If the current message is processed again, the repeated
    increment gets the same id.

    The id is a hash of the message's identity, the key, and the number of times that this call of the function has
    incremented the key, including those before the checkpoint from which it continues.
    """
    count = work.increment_counts(work.index).add(key)
    item = work.batch.sequences[work.index]
    part = [(step.stage, step.position) for step in path_of(item)]  # omits `fork`, which changes on a retry
    return int.from_bytes(_digest(message, part, int(work.batch.header.task), key, count)[:8])


def _origin_of(work: Work) -> Origin:
    header, sequence = work.batch.header, int(work.batch.sequences[work.index])
    scope = _digest(*header.job, header.stage).hex()
    return Origin(scope, sequence, min(work.batch.watermark, sequence))


def _digest(*values: object) -> bytes:
    return blake2b(repr(values).encode(), digest_size=16).digest()
