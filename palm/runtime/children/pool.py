"""The child processes of one instance: who is there, who has what, and a new one for each that dies.

They are made when they are needed and kept until the instance ends, any of them for any function; how many messages are
given at one time is bounded by the queues. What becomes of a message whose child has died is the queue's business, too.
"""

from __future__ import annotations

import logging
from collections import deque
from collections.abc import Callable, Sequence
from typing import Any, Protocol

from palm.core.backoff import Backoff
from palm.core.message import Header
from palm.observe.log_ring import RING, LogRing
from palm.ports.child import Child, ChildConfig, ChildMessages, StartChild
from palm.ports.host import Host
from palm.runtime.user_code.results import Preview

RESTART_BACKOFF = Backoff(first_ns=500_000_000, max_ns=30_000_000_000)
"""The delay before replacing a process that keeps dying."""

START_TIMEOUT_NS = 30_000_000_000
TIMES = 3
"""How long a child may take to start (ns), or so many times as long as the slowest took: then it is ended."""

POLL_INTERVAL_NS = 5_000_000

RECLAIM_AFTER_NS = 100_000_000
"""From a child that is at one call for as long (ns) is taken what it has not begun: others may have time."""

LONG_CALL_NS = 1_000_000_000
"""One that is at it for as long is worth a word, and ended where nobody waits for that."""

Marks = Callable[[str, Header | None, int], None]


class Assignment(Protocol):
    """Calls of one function that one child is given together."""

    @property
    def function(self) -> str: ...

    @property
    def messages(self) -> Sequence[ChildMessages]: ...

    @property
    def sizes(self) -> Sequence[int] | None: ...

    def begins(self, kill: Callable[[], None]) -> None:
        """A child has it; `kill` ends that child."""
        ...

    def ended(self, outcomes: Sequence[Any], took: int) -> None:
        """One for each message of the next calls, which took so long (ns)."""
        ...

    def returned(self, count: int) -> None:
        """The child has not begun the last so many calls, and is not going to."""
        ...

    def untaken(self) -> None:
        """No child gets it."""
        ...

    def over(self, how: str) -> None:
        """The child has nothing of it any more. `how` says how it died; "" where it lives."""
        ...

    def is_cancelled(self) -> bool:
        """Whether all of its remaining messages were cancelled by their clients."""
        ...

    def is_wanted(self, before: int) -> bool:
        """Whether anybody waits for it who did at that moment."""
        ...


class Children:
    def __init__(
        self,
        host: Host,
        start: StartChild,
        duty: ChildConfig,
        ring: LogRing | None,
        warn: Callable[[str], None],
        begins: Callable[[Header, int, int], None] | None,
        preview: Callable[[Header, int], Preview],
    ) -> None:
        """`ring` keeps what their code logs; `warn` says when one dies; `begins` hears of each message; `preview` makes
        one for a message whose results are wanted early."""
        self._host = host
        self._start = start
        self._duty = duty
        self._warn = warn
        self.ring = ring
        self.begins = begins
        self.preview = preview
        self.occupied: Callable[[str, int], None] = lambda function, since: None
        """Told now and then which function has been at one message for longer than `LONG_CALL_NS`, and since when."""
        self.unable: Callable[[str], None] = lambda why: None
        """Told when nothing can run any more, as no child starts, and why; with "" once one has started."""
        self._is_occupied = self._looks = False
        self.marks: Marks = lambda name, header, sequence: None
        """Told of each place in user code that has a name."""
        self._all: dict[_Place, None] = {}
        """Those that live or start."""
        self._idle: list[_Place] = []
        """Those of them that have nothing to do."""
        self._waiting: deque[Assignment] = deque()
        """Work for which no child was free."""
        self._failed_starts = 0
        """Number of consecutive children that died before they were ready."""
        self._paused = False
        """A child just failed to start, and the backoff delay is not over yet."""
        self._slowest = 0
        """How long a child took at most to start (ns)."""
        self._patience = 0
        """How long the next one may take (ns): longer after each that was ended for it. 0: nobody can know yet."""
        self._closing = False
        """No more are made."""
        self.why_not = ""
        """What the last child said that could not start, until one could."""

    def now(self) -> int:
        return self._host.now()

    def run(self, work: Assignment) -> None:
        """Give it to a child, as soon as there is one that has nothing to do."""
        self._waiting.append(work)
        self._go_on()

    @property
    def is_unable(self) -> bool:
        """Whether nothing can run for now: the last child could not start, and there is no other."""
        return self.why_not != "" and not any(place.was_ready for place in self._all)

    async def begin(self) -> str:
        """Have one that is ready; what is returned says why there is none."""
        if not self._all:
            self._make()
        while not self._idle and not self.why_not:
            await self._host.sleep(POLL_INTERVAL_NS)
        return self.why_not

    async def aclose(self, timeout: int) -> None:
        """End them all: at once those that are at work, or take longer than `timeout` (ns)."""
        self._closing = True
        for place in list(self._all):
            if place in self._idle:
                place.child.end()
            else:
                place.child.kill()
        until = self._host.now() + timeout
        while self._all and self._host.now() < until:
            await self._host.sleep(POLL_INTERVAL_NS)
        for place in list(self._all):
            place.child.kill()
        while self._all:
            await self._host.sleep(POLL_INTERVAL_NS)

    def _go_on(self) -> None:
        while self._waiting and self._idle:
            self._idle.pop().take(self._waiting.popleft())
        starting = sum(not place.was_ready for place in self._all)
        if not self._paused and not self._closing:
            for _ in range(len(self._waiting) - starting):
                self._make()

    def look(self) -> None:
        """After those that are at one thing for long, from now on until none has anything."""
        if not self._looks:
            self._looks = True
            self._host.call_at(self._host.now() + RECLAIM_AFTER_NS, self._look)

    def _look(self) -> None:
        now, long_ago = self._host.now(), self._host.now() - LONG_CALL_NS
        busy = [(place.since, place.work.function) for place in self._all if place.work is not None]
        since, function = min(busy, default=(now, ""))
        function = function if since <= long_ago else ""
        if function or self._is_occupied:
            self.occupied(function, since)
        self._is_occupied, self._looks = bool(function), bool(busy)
        for place in list(self._all):
            if place.work is not None and place.since <= now - RECLAIM_AFTER_NS:
                place.take_back()
                if place.cancelled_at is None and place.work.is_cancelled():
                    place.cancelled_at = now
                    place.child.cancel()
                if place.since <= long_ago and not place.work.is_wanted(long_ago) and not place.may_stop(long_ago):
                    place.kill()
        if busy:
            self._host.call_at(now + RECLAIM_AFTER_NS, self._look)

    def _make(self) -> None:
        place = _Place(self)
        self._all[place] = None
        place.child = self._start(self._duty, place)
        after = self._patience or START_TIMEOUT_NS
        self._host.call_at(self._host.now() + after, lambda: self._has_had(place, after))

    def _has_had(self, place: _Place, after: int) -> None:
        """It has had that time to start."""
        if place not in self._all or place.was_ready:
            return
        if not self._patience:
            self._warn(f"{self._duty.server}: child {place.child.name} has not been ready for {after / 1e9:g} s")
        else:
            self._patience = max(self._patience, 2 * after)  # it may have been slow, and not stuck
            place.why = f"took {after / 1e9:.3g} s and was ended"
            place.child.kill()

    def _resume(self) -> None:
        self._paused = False
        self._go_on()
        if not self._all and not self._closing:
            self._make()  # nothing waits for it here: others have that

    def _give_away(self) -> None:
        if self.is_unable:
            waiting, self._waiting = self._waiting, deque()
            for work in waiting:
                work.untaken()
            self.unable(self.why_not)

    # -- told by places -----------------------------------------------------------------------------------------------

    def is_ready(self, place: _Place) -> None:
        was_unable = self.why_not != ""
        self._failed_starts, self.why_not = 0, ""
        self._slowest = max(self._slowest, self._host.now() - place.since)
        self._patience = max(START_TIMEOUT_NS, TIMES * self._slowest)
        self.is_idle(place)
        if was_unable:
            self.unable("")

    def is_idle(self, place: _Place) -> None:
        self._idle.append(place)
        self._go_on()

    def is_gone(self, place: _Place, how: str) -> None:
        del self._all[place]
        if place in self._idle:
            self._idle.remove(place)
        if self._closing:
            return
        work, name = place.work, f"{self._duty.server}: child {place.child.name}"
        if not place.was_ready:
            self.why_not = how
            self._failed_starts += 1
            delay_ns = RESTART_BACKOFF.delay_ns(self._failed_starts)
            self._warn(f"{name} was not ready: it {how}; the next one starts in {delay_ns / 1e9:g} s")
            self._paused = True
            self._host.call_at(self._host.now() + delay_ns, self._resume)
            self._give_away()
            return
        doing = "" if work is None else f" while it ran {work.function}"
        self._warn(f"{name} {how}{doing}" + ", as it was to be: nobody waits for that any more" * place.is_doomed)
        if work is not None:
            if not self._all:
                self._make()  # for what is behind
            place.take_back()
            work.over(f"{place.child.name} {how}")
        self._give_away()


class _Place:
    """One child, and what it has. `palm.ports.child.Parent`."""

    child: Child

    def __init__(self, children: Children) -> None:
        self._children = children
        self.work: Assignment | None = None
        """What it has; None while it is idle."""
        self.since = children.now()
        """When it was given that, or told of the end of a part of it; at first, when it was made."""
        self.why = ""
        """Why it was ended, where that is not how it died."""
        self.was_ready = False
        """It has been able to take work."""
        self.is_doomed = False
        """It was killed on purpose: what it says from then on does not count."""
        self.cancelled_at: int | None = None
        """When the child was told that its present work is cancelled."""
        self._preview: Preview | None = None
        """Of the message that it is at, where its results are wanted early."""

    def take(self, work: Assignment) -> None:
        self.work, self.since, self.cancelled_at = work, self._children.now(), None
        self._children.look()
        self.child.give(work.function, work.messages, work.sizes)
        work.begins(self.kill)

    def may_stop(self, cancelled_after: int) -> bool:
        """Whether it is streaming and was cancelled only recently. It should stop at its next `yield`, and killing it
        would make the next caller wait for a new child."""
        return self._preview is not None and self.cancelled_at is not None and self.cancelled_at > cancelled_after

    def take_back(self) -> None:
        """What it has not begun may be begun elsewhere."""
        if self.work is not None and (count := self.child.take_back()):
            self.work.returned(count)

    def kill(self) -> None:
        """End it for what it has."""
        self.is_doomed = True
        self.child.kill()

    def ready(self) -> None:
        self.was_ready = True
        self._children.is_ready(self)

    def ended(self, outcomes: Sequence[Any], took: int, *, over: bool) -> None:
        self._end_preview()
        work = self.work
        if self.is_doomed:
            return  # it was through at the last moment
        assert work is not None, "a child has been given what it ends"
        self.since = self._children.now()
        if over:
            self.work = None
            self._children.is_idle(self)
        work.ended(outcomes, took)
        if over:
            work.over("")

    def logged(self, record: logging.LogRecord) -> None:
        before = RING.set(self._children.ring)
        try:
            logger = logging.getLogger(record.name)
            if logger.isEnabledFor(record.levelno):
                logger.handle(record)
        finally:
            RING.reset(before)

    def begun(self, header: Header, sequence: int, attempt: int) -> None:
        if self._children.begins is not None:
            self._children.begins(header, sequence, attempt)

    def yielded(self, header: Header, sequence: int, place: int, result: bytes) -> None:
        if place == 0:
            self._end_preview()
            self._preview = self._children.preview(header, sequence)
        if self._preview is not None:
            self._preview.add(result)

    def _end_preview(self) -> None:
        if self._preview is not None:
            self._preview.end()
            self._preview = None

    def marked(self, name: str, header: Header | None, sequence: int) -> None:
        self._children.marks(name, header, sequence)

    def died(self, how: str) -> None:
        self._end_preview()
        self._children.is_gone(self, self.why or how)
