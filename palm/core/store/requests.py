"""Tracks client requests on a store's primary, from arrival to reply.

A request is queued while the store is unavailable. Its reply is held until every write that it observed is committed.
`palm.core.store.primary` decides when that is.
"""

from __future__ import annotations

from collections import deque
from typing import NamedTuple

from palm.core.message import Header, JobId, Status
from palm.core.store.replica import Replica
from palm.core.store_data.protocol import WRITES, Code, Op, Reply, Request, denial_reason
from palm.core.store_data.rows import LogEntry, Position

HOLD_TIMEOUT_NS = 2_000_000_000
"""A request that cannot be served, or a watch without changes, gets a reply after this long."""

MOST_WAITING = 4_096


class Asked(NamedTuple):
    """A client's request, with the information needed to reply to it."""

    header: Header
    sequence: int
    floor: int
    request: Request
    since: int


class Response(NamedTuple):
    """A response to a client. If `reply` is None, only `status` is sent."""

    asked: Asked
    reply: Reply | None
    status: int = Status.OK


class Requests:
    """Executes requests on `copy`, the replica of the primary for `term`, and holds replies until they are committed.

    The owner must send the replies that accumulate in `responses`.
    """

    def __init__(self, copy: Replica, server: str, term: int) -> None:
        self.responses: list[Response] = []
        self._copy = copy
        self._server = server
        self._term = term
        self._waiting: deque[Asked] = deque()
        """Requests queued until the store is available, oldest first."""
        self._unsafe: deque[tuple[int, Asked, Reply]] = deque()
        """Held replies, each with the version that must be committed before it is sent."""
        self._watches: list[Asked] = []
        """Watches that are waiting for a change."""
        self._looked_at = 0
        """The version up to which the watches have been checked."""
        self._refused: dict[tuple[JobId, int], Reply] = {}
        """The most recently rejected writes, at most `MOST_WAITING` of them."""

    @property
    def is_waited_for(self) -> bool:
        """Whether requests are queued until the store is available."""
        return bool(self._waiting)

    @property
    def is_idle(self) -> bool:
        """Whether no requests are pending, apart from watches."""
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
        """Execute the queued requests, now that the store is available."""
        waiting, self._waiting = self._waiting, deque()
        for asked in waiting:
            self._serve(asked)

    def answer(self, safe: int) -> None:
        """Release the replies that depend only on versions up to `safe`."""
        while self._unsafe and self._unsafe[0][0] <= safe:
            _, asked, reply = self._unsafe.popleft()
            self.responses.append(Response(asked, reply))
        self._wake_watches()

    def taken_back(self, text: str) -> None:
        """After a rollback, fail the affected writes with the message `text`, and execute the affected reads again."""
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
        """Reply to the requests that have waited too long. Their clients may retry."""
        text = f"the store of {self._server!r} cannot serve now: {reason}"
        while self._waiting and now - self._waiting[0].since >= HOLD_TIMEOUT_NS:
            asked = self._waiting.popleft()
            # A duplicate of this write may still be in transit, so the client must not be told that it had no effect.
            writes = asked.request.op in WRITES
            reply = None if writes else Reply(Code.WAITING, text)
            self.responses.append(Response(asked, reply, Status.BUSY if writes else Status.OK))
        late = [asked for asked in self._watches if now - asked.since >= HOLD_TIMEOUT_NS]
        self._watches = [asked for asked in self._watches if now - asked.since < HOLD_TIMEOUT_NS]
        store = self._copy.store
        for asked in late:
            # Report that nothing has changed up to the committed version.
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
            return  # the client no longer needs a reply
        if before is not None:
            # Wait only for the write's own version; later writes may still be rolled back.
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
        """Reject the write permanently, so that a duplicate of the message gets the same reply."""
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
