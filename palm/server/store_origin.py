"""Identifies the message on whose behalf a function writes to the store."""

from __future__ import annotations

from collections import OrderedDict
from hashlib import blake2b

from palm.client.client_core import Steps, Wake
from palm.client.store import Operations
from palm.core.store.key_value import MAX_CALLERS
from palm.core.store_data.protocol import WRITES, Origin, Request
from palm.runtime.user_code.envelope import CURRENT, Envelope, Work


class Origins:
    """Adds an `Origin` to the store requests of one process."""

    def __init__(self) -> None:
        self._tokens: OrderedDict[str, int] = OrderedDict()
        """The fencing token for each job, for as many jobs as the store remembers."""

    def attach(self, operations: Operations, wake: Wake, request: Request, *, is_ordered: bool) -> Steps[Request]:
        """Return the request with its origin, if the store needs one. `is_ordered` is true in an ordered sink."""
        work = CURRENT.get()
        if work is None or not is_ordered:
            return request
        origin = _origin_of(work)
        if origin.scope not in self._tokens:  # also before a read, which a later write may be based on
            version = yield from operations.now(wake)
            # A cancelled message may have been taken over before this process first used the store.
            self._tokens[origin.scope] = 0 if Envelope(work, work.index).cancelled else version.number
            if len(self._tokens) > MAX_CALLERS:
                self._tokens.popitem(last=False)
        origin = origin._replace(token=self._tokens[origin.scope])
        return request._replace(origin=origin) if request.op in WRITES else request


def _origin_of(work: Work) -> Origin:
    header, sequence = work.batch.header, int(work.batch.sequences[work.index])
    scope = _digest(*header.job, header.stage).hex()
    return Origin(scope, sequence, min(work.batch.watermark, sequence))


def _digest(*values: object) -> bytes:
    return blake2b(repr(values).encode(), digest_size=16).digest()
