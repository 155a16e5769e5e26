"""The requests of clients to a store's primary, from their arrival to their answer.

A request waits while the store cannot serve, and its answer waits until all that it saw is safe.
`palm.core.store.primary` decides which writes are safe, and why the store cannot serve.
"""

from __future__ import annotations

from collections import deque
from typing import NamedTuple

from palm.core.message import Header, JobId, Status
from palm.core.store.replica import Replica
from palm.core.store_data.protocol import WRITES, Code, Op, Reply, Request, denial_reason
from palm.core.store_data.rows import LogEntry, Position

HOLD_TIMEOUT_NS = 2_000_000_000
"""A request that cannot be served, and a watch without changes, is answered after this time (ns)."""

MOST_WAITING = 4_096


class Asked(NamedTuple):
    """A request of a client, with what is needed to answer it."""

    header: Header
    sequence: int
    floor: int
    request: Request
    since: int


class Response(NamedTuple):
    """The answer to a client. If `reply` is None, only `status` is sent."""

    asked: Asked
    reply: Reply | None
    status: int = Status.OK


class Requests:
    """The requests to the store of `server`. The primary of `term` holds `copy`. The owner sends what is in
    `responses`."""

    def __init__(self, copy: Replica, server: str, term: int) -> None:
        self.responses: list[Response] = []
        self._copy = copy
        self._server = server
        self._term = term
        self._waiting: deque[Asked] = deque()
        """Requests that wait until the store serves, oldest first."""
        self._unsafe: deque[tuple[int, Asked, Reply]] = deque()
        """Answers, each with the version that all copies that count must have before it is sent."""
        self._watches: list[Asked] = []
        """Watches for which nothing has changed yet."""
        self._looked_at = 0
        """The version up to which that is known."""
        self._refused: dict[tuple[JobId, int], Reply] = {}
        """The latest refused writes: len(_refused) <= MOST_WAITING."""

    @property
    def is_waited_for(self) -> bool:
        """Whether requests wait until the store serves."""
        return bool(self._waiting)

    @property
    def is_idle(self) -> bool:
        """Whether no request waits, except watches."""
        return not self._waiting and not self._unsafe

    def ask(self, asked: Asked, *, is_serving: bool) -> None:
        wrong = denial_reason(asked.request)
        if wrong:
            self.responses.append(Response(asked, Reply(Code.REFUSED, wrong)))
        elif len(self._waiting) + len(self._unsafe) + len(self._watches) >= MOST_WAITING:
            self.responses.append(Response(asked, None, Status.BUSY))
        elif is_serving:
            self._serve(asked)
        else:
            self._waiting.append(asked)

    def begin(self) -> None:
        """The store serves from now on. Serve the requests that have waited."""
        waiting, self._waiting = self._waiting, deque()
        for asked in waiting:
            self._serve(asked)

    def answer(self, safe: int) -> None:
        """Send the answers that saw nothing later than version `safe`."""
        while self._unsafe and self._unsafe[0][0] <= safe:
            _, asked, reply = self._unsafe.popleft()
            self.responses.append(Response(asked, reply))
        self._wake_watches()

    def taken_back(self, text: str) -> None:
        """The latest writes were undone. Tell the clients that wait for one of them why, and serve the other requests
        again."""
        kept = self._copy.store.version
        self._looked_at = min(self._looked_at, kept)
        unsafe, self._unsafe = self._unsafe, deque()
        for version, asked, reply in unsafe:
            if version <= kept:
                self._unsafe.append((version, asked, reply))
            elif asked.request.op in WRITES:
                self.responses.append(Response(asked, self._refuse(asked, text)))
            else:
                self._serve(asked)

    def turn_away(self, now: int, safe: int, reason: str) -> None:
        """Answer the requests that have waited for too long. Their clients may ask again."""
        text = f"the store of {self._server!r} cannot serve now: {reason}"
        while self._waiting and now - self._waiting[0].since >= HOLD_TIMEOUT_NS:
            asked = self._waiting.popleft()
            # A copy of a write may be on its way still: what its caller hears must not be that nothing was done.
            writes = asked.request.op in WRITES
            reply = None if writes else Reply(Code.WAITING, text)
            self.responses.append(Response(asked, reply, Status.BUSY if writes else Status.OK))
        late = [asked for asked in self._watches if now - asked.since >= HOLD_TIMEOUT_NS]
        self._watches = [asked for asked in self._watches if now - asked.since < HOLD_TIMEOUT_NS]
        store = self._copy.store
        for asked in late:
            # Up to here there was nothing for it, as far as this is safe.
            version = max(min(safe, store.version), asked.request.after)
            self.responses.append(Response(asked, Reply(version=version, epoch=store.epoch)))

    def unanswered(self) -> list[Asked]:
        return [*self._waiting, *(asked for _, asked, _ in self._unsafe), *self._watches]

    def _serve(self, asked: Asked) -> None:
        request, store = asked.request, self._copy.store
        if request.op not in WRITES:
            reply = store.read(request)
            if request.op == Op.WATCH and request.epoch and reply.code == Code.OK and not reply.changes:
                self._watches.append(asked)
            else:
                self._unsafe.append((store.version, asked, reply))
            return
        refused = self._refused.get((asked.header.job, asked.sequence))
        before = refused or store.answered(asked.header.job, asked.sequence)
        if before == "through":
            return  # its caller waits for no answer any more
        if before is not None:
            # By the write's own version: what came after it may yet be refused.
            self._unsafe.append((before.version, asked, before))
            return
        wrong = store.refusal(request)
        if wrong:
            self._unsafe.append((store.version, asked, self._refuse(asked, wrong)))
            return
        position = Position(self._term, store.version + 1)
        reply = self._copy.apply(LogEntry(position, request, asked.header.job, asked.sequence, asked.floor))
        self._unsafe.append((position.version, asked, reply))

    def _refuse(self, asked: Asked, text: str) -> Reply:
        """Refuse the write for good: a second copy of the message gets the same answer."""
        reply = Reply(Code.REFUSED, text)
        self._refused[asked.header.job, asked.sequence] = reply
        if len(self._refused) > MOST_WAITING:
            del self._refused[next(iter(self._refused))]
        return reply

    def _wake_watches(self) -> None:
        store = self._copy.store
        looked_at, self._looked_at = self._looked_at, store.version
        if store.version == looked_at:
            return
        watches, self._watches = self._watches, []
        for asked in watches:
            if store.concerned(asked.request.key, max(looked_at, asked.request.after)):
                self._unsafe.append((store.version, asked, store.read(asked.request)))
            else:
                self._watches.append(asked)
