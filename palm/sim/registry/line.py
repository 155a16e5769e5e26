"""The client's connections to the members of the simulated registry. One of them is in use.

A connection that was thrown away is made again, and all requests on it have failed then. `palm.sim.registry.client` and
`palm.sim.registry.watches` decide what to do about that.
"""

from __future__ import annotations

from collections.abc import Callable, Coroutine
from functools import partial
from typing import Any, Protocol

from palm.ports.host import Task, Timer
from palm.ports.registry import PAUSE_S, PAUSE_S_MAX
from palm.sim.draws import DrawKey
from palm.sim.kernel import NANOSECONDS, Future
from palm.sim.registry.server import RegistryServer
from palm.sim.registry.session import RegistryAnswer, RegistryRequest, RegistrySession

_PAUSE_NS, _PAUSE_NS_MAX = round(PAUSE_S * NANOSECONDS), round(PAUSE_S_MAX * NANOSECONDS)


class Process(Protocol):
    """What the registry needs to know of its simulated process."""

    name: str
    place: str
    label: str
    alive: bool

    def now(self) -> int: ...
    def call_at(self, when: int, callback: Callable[[], None]) -> Timer: ...
    def perform(self, callback: Callable[[], None]) -> None: ...
    def spawn(self, coroutine: Coroutine[Any, Any, None], name: str) -> Task: ...
    async def sleep(self, duration: int) -> None: ...


class MemberConnection:
    """A connection to one member. `told` gets the messages of watch streams. `broken` is called when no request will be
    answered any more."""

    __slots__ = (
        "_broken",
        "_name",
        "_process",
        "_said",
        "_server",
        "_told",
        "connected",
        "heard_at",
        "lives",
        "member",
        "pending",
        "probe",
        "session",
    )

    def __init__(
        self,
        process: Process,
        server: RegistryServer,
        member: int,
        told: Callable[[MemberConnection, RegistryAnswer], None],
        broken: Callable[[MemberConnection], None],
    ) -> None:
        self.member = member
        self.session: RegistrySession | None = None
        self.lives = 0
        """Changes whenever the connection is made or thrown away."""
        self.connected = False
        self.heard_at = 0
        self.pending: dict[int, Future[RegistryAnswer | None]] = {}
        self.probe: Timer | None = None
        self._process = process
        self._server = server
        self._name = f"{process.label}/{server.members.places[member]}"
        self._said = 0
        self._told = told
        self._broken = broken

    def link(self) -> RegistrySession:
        """The session, which is opened if there is none."""
        if self.session is None:
            self.lives += 1
            self._said = 0
            self.connected = False
            process, life = self._process, self.lives
            self.session = self._server.open(
                (process.place, process.label),
                f"{self._name}/{life}",
                lambda answers: process.perform(partial(self._heard, life, answers)),
                lambda: process.perform(partial(self._lost, life)),
                self.member,
            )
        return self.session

    async def ask(self, ask: RegistryRequest, timeout_ns: int) -> RegistryAnswer | None:
        """Send a request once. None: there was no answer in time."""
        answered: Future[RegistryAnswer | None] = Future()
        self.pending[ask.number] = answered
        timer = self._process.call_at(self._process.now() + timeout_ns, partial(answered.set, None))
        try:
            self.link().ask(ask)
            return await answered
        finally:
            timer.cancel()
            self.pending.pop(ask.number, None)

    def throw_away(self) -> None:
        """End the session, with all its requests and watches."""
        session, self.session = self.session, None
        if session is not None:
            session.leave()
        self.connected = False
        self.lives += 1
        for answered in list(self.pending.values()):
            answered.set(None)
        self._broken(self)

    def _heard(self, life: int, answers: list[RegistryAnswer]) -> None:
        if life != self.lives or self.session is None:
            return
        self.session.down.taken(len(answers))
        for answer in answers:
            if answer.place <= self._said:
                continue  # a copy: streams have none
            if answer.place > self._said + 1:
                self.throw_away()  # a hole: what follows cannot be trusted
                return
            self._said = answer.place
            self.heard_at = self._process.now()
            self.connected = self.connected or not answer.absent
            if answer.number == 0:
                self._told(self, answer)
            else:
                future = self.pending.get(answer.number)
                if future is not None:
                    future.set(answer)

    def _lost(self, life: int) -> None:
        if life == self.lives:
            self.throw_away()


class Lines:
    """A connection to each member."""

    __slots__ = ("_asked", "_at", "_pauses", "_process", "_seed", "all", "closed")

    def __init__(
        self,
        process: Process,
        server: RegistryServer,
        told: Callable[[MemberConnection, RegistryAnswer], None],
        broken: Callable[[MemberConnection], None],
    ) -> None:
        count = server.members.count
        self.all = [MemberConnection(process, server, member, told, broken) for member in range(count)]
        self.closed = False
        """No more requests are sent."""
        self._process = process
        self._seed = server.kernel.seed
        # Spread over the members; instances that start together would all sit on the first one.
        self._at = self._draw("first").random(0).randrange(count) if count > 1 else 0
        self._pauses = 0
        """Number of pauses so far, as each has a random length of its own."""
        self._asked = 0
        """Number of the last request."""

    @property
    def current(self) -> MemberConnection:
        return self.all[self._at]

    def leave(self, line: MemberConnection) -> None:
        """Go on to the next member, if `line` is the present one."""
        if self.current is line:
            self._at = (self._at + 1) % len(self.all)

    def next_number(self) -> int:
        """The number for a new request."""
        self._asked += 1
        return self._asked

    def pause(self, failures: int) -> int:
        """How long to wait after this many failures in a row (ns)."""
        self._pauses += 1
        pause = min(_PAUSE_NS << min(failures - 1, 10), _PAUSE_NS_MAX)
        jitter = self._draw("pause").unit(self._pauses)
        return int(pause * (0.5 + jitter / 2))

    def _draw(self, what: str) -> DrawKey:
        return DrawKey(self._seed, f"{self._process.label}/registry/{what}")
