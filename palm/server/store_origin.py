"""Identifies the message on whose behalf a function writes to the store."""

from __future__ import annotations

from collections import OrderedDict
from hashlib import blake2b

from palm.client.client_core import Steps, Wake
from palm.client.store import Operations
from palm.core.delivery.parts import path_of
from palm.core.store.key_value import MAX_CALLERS
from palm.core.store_data.protocol import WRITES, Op, Origin, Request
from palm.runtime.user_code.envelope import CURRENT, Envelope, Work


class Origins:
    """Adds an `Origin`, which identifies the message being processed, to the store requests of one process."""

    def __init__(self) -> None:
        self._tokens: OrderedDict[str, int] = OrderedDict()
        """The fencing token for each job. The number of entries is limited to the number of jobs that the store
        remembers.
        """

    def attach(self, server: object, operations: Operations, wake: Wake, request: Request) -> Steps[Request]:
        """Return `request` with the identity of the message being processed, if the store needs that to fence a write
        or deduplicate an increment.
        """
        work, is_ordered = CURRENT.get(), getattr(server, "join", None) == "order"
        if work is None or not (is_ordered or request.op == Op.INCREMENT) or not _has_message(server, work):
            return request
        origin = _origin_of(work)
        if request.op == Op.INCREMENT and not work.together:  # a second run may be in a different batch
            origin = origin._replace(increment=_next_increment(work, request.key))
        if not is_ordered:
            return request if origin.increment is None else request._replace(origin=origin)
        if origin.scope not in self._tokens:  # also before a read, which a later write may be based on
            version = yield from operations.now(wake)
            # A cancelled message may have been taken over before this process first used the store.
            self._tokens[origin.scope] = 0 if Envelope(work, work.index).cancelled else version.number
            if len(self._tokens) > MAX_CALLERS:
                self._tokens.popitem(last=False)
        origin = origin._replace(token=self._tokens[origin.scope])
        return request._replace(origin=origin) if request.op in WRITES else request


def _has_message(server: object, work: Work) -> bool:
    """Whether the running code is processing a client's message. Reductions and `on_term` run with a placeholder
    message instead.
    """
    return getattr(server, "kind", "") != "ReduceServer" and work.batch.header.target.function != "on_term"


def _next_increment(work: Work, key: str) -> int:
    """Identify an increment by its message, its key, and the number of times that this call of the function has already
    incremented that key.
    """
    if work.increments is None or work.increments[0] != work.index:
        work.increments = work.index, {}
    counts = work.increments[1]
    counts[key] = counts.get(key, 0) + 1
    item = work.batch.sequences[work.index]
    part = [(step.stage, step.place) for step in path_of(item)]  # `fork` differs if an earlier stage ran twice
    return int.from_bytes(_digest(int(item), part, int(work.batch.header.task), key, counts[key])[:8])


def _origin_of(work: Work) -> Origin:
    header, sequence = work.batch.header, int(work.batch.sequences[work.index])
    scope = _digest(*header.job, header.stage).hex()
    return Origin(scope, sequence, min(work.batch.watermark, sequence))


def _digest(*values: object) -> bytes:
    return blake2b(repr(values).encode(), digest_size=16).digest()
