"""Runs the clients that exercise a server's key-value store in a scenario. Each client performs random operations one
at a time and records their results.
"""

from __future__ import annotations

from random import Random
from typing import Callable, Sequence

from palm.core.effect import Deliver
from palm.core.limits import WINDOW_BYTES
from palm.core.message import Status
from palm.core.route import Stage
from palm.core.store_data.protocol import FUNCTION, Code, Op, Request, Ttl
from palm.errors import HarnessError, PalmError
from palm.runtime.client.engine import ClientEngine
from palm.scenario.stores import StoreUse
from palm.sim.draws import DrawKey
from palm.sim.kernel import Clock
from palm.sim.linearizable import Kind, Operation
from palm.sim.recorder import ClientInstrument
from palm.wire.store import read_reply, write_request

KINDS: list[tuple[float, Kind, Op]] = [
    (0.45, "get", Op.GET),
    (0.75, "append", Op.APPEND),
    (0.95, "set", Op.SET),
    (1.00, "delete", Op.DELETE),
]
"""The kinds of store operation that a client chooses from at random, each with its cumulative probability."""

ATOMIC_KINDS: list[tuple[float, Kind, Op]] = [
    (0.35, "get", Op.GET),
    (0.60, "increment", Op.INCREMENT),
    (0.90, "compare_and_set", Op.COMPARE_AND_SET),
    (1.00, "delete", Op.DELETE),
]


class StoreLoad:
    """A client that performs random operations on a server's key-value store, and records them for the linearizability
    check.

    A read that the store rejects is not recorded, because it has no effect and returns no value.
    """

    def __init__(self, use: StoreUse, client: str, place: str, kernel: Clock, *, reads_only: bool) -> None:
        self.use = use
        self.client = client
        self.place = place
        self.seen: list[Operation] = []
        self.on_end: Callable[[], None] = lambda: None
        self.has_ended = False
        self._kernel = kernel
        self._kinds = KINDS[:1] if reads_only else ATOMIC_KINDS if use.atomic else KINDS
        self._last_read: dict[str, bytes | None] = {}
        """The value that this client last read from each key. The client passes this value as the expected value in its
        next compare-and-set on that key.
        """
        self._random: Random = DrawKey(kernel.seed, f"{use.id}/{client}").random(0)
        self._engine: ClientEngine | None = None
        self._instrument: ClientInstrument | None = None
        self._number = 0
        self._left = use.operations
        self._at_hand: Operation | None = None
        self._allowed = False
        self._due = True

    def begin(self, engine: ClientEngine, instrument: ClientInstrument) -> None:
        self._engine, self._instrument = engine, instrument
        self._number = engine.new_number()
        instrument.numbers[self._number] = self.client
        engine.open(
            self._number,
            self,
            (Stage(self.use.server, FUNCTION),),
            window=1,
            window_bytes=WINDOW_BYTES,
            deadline=self.use.timeout_ns,
        )

    # -- JobSink ------------------------------------------------------------------------------------------------------

    def ready(self) -> None:
        """Ignore the notification that the job is ready. This class sends its first store operation only when flow
        control permits it, which is signalled by a call to the `demand` method."""

    def demand(self, count: int, until_bytes: int) -> None:
        self._allowed = count > 0
        self._next()

    def deliver(self, outcomes: Deliver) -> None:
        assert self._engine is not None and self._at_hand is not None
        [payload], statuses = outcomes.payloads, outcomes.statuses
        operation, self._at_hand = self._at_hand, None
        ok = statuses is None or statuses[0] == Status.OK
        if ok and isinstance(payload, bytes):
            self._note(operation, payload)
        else:
            self.seen.append(operation)
        self._due = False
        self._kernel.call_at(self._kernel.now + self.use.pause_ns, self._rested)
        self._engine.taken(self._number, 1, int(ok), len(payload) if ok else 0)

    def ended(self, error: PalmError | None) -> None:
        if error is not None:
            raise HarnessError(f"the store workload {self.use.id} was refused: {error}") from error
        self.has_ended = True
        self.on_end()

    # -- operations ---------------------------------------------------------------------------------------------------

    def _rested(self) -> None:
        self._due = True
        self._next()

    def _next(self) -> None:
        engine = self._engine
        if engine is None or not (self._allowed and self._due) or self._at_hand is not None:
            return
        if not self._left:
            self._allowed = False
            engine.source_ended(self._number)
            return
        self._left -= 1
        self._allowed = False
        number = self.use.operations - self._left
        draw = self._random.random()
        kind, op = next((kind, op) for limit, kind, op in self._kinds if draw < limit or len(self._kinds) == 1)
        key = f"k{self._random.randrange(self.use.keys)}"
        value = f"{self.client}:{number};".encode() if op in (Op.SET, Op.APPEND) else b""
        if op in (Op.INCREMENT, Op.COMPARE_AND_SET):
            value = b"%d" % self._random.randrange(1, 1_000_000)
        expected = self._last_read.get(key) if op == Op.COMPARE_AND_SET else None
        expires = self.use.ttl_ns and op in (Op.SET, Op.INCREMENT, Op.COMPARE_AND_SET) and self._random.random() < 0.5
        ttl = Ttl(key_ms=-(-self.use.ttl_ns // 1_000_000)) if expires else None
        ttl_ns = None if ttl is None else ttl.key_ms * 1_000_000
        self._at_hand = Operation(self.client, key, kind, value, None, self._kernel.now, None, expected, ttl_ns)
        engine.offer(self._number, [write_request(Request(op, key, value, expected=expected, ttl=ttl))])

    def _note(self, operation: Operation, payload: bytes) -> None:
        reply = read_reply(payload)
        if reply.code == Code.REFUSED and self._instrument is not None:
            self._instrument.refused(self.use.server, reply.text)
        if reply.code not in (Code.OK, Code.MISSING):
            # A rejected write may still have been applied, through a duplicate of its message.
            self.seen += [] if operation.kind == "get" else [operation]
            return
        result: bytes | int | None = None
        match operation.kind:
            case "get":
                result = self._last_read[operation.key] = reply.value if reply.code == Code.OK else None
            case "increment":
                result = int(reply.value)
            case "append" | "compare_and_set":
                result = reply.size
            case "delete":
                result = int(reply.code == Code.OK)
        self.seen.append(operation._replace(result=result, returned=self._kernel.now))

    @staticmethod
    def of(uses: Sequence[StoreUse], clock: Clock) -> list[StoreLoad]:
        """Create a `StoreLoad` for each read-write client and each read-only client in a scenario's `stores` block."""
        return [
            StoreLoad(use, f"{use.id}-{number}", place, clock, reads_only=number >= len(use.clients))
            for use in uses
            for number, place in enumerate((*use.clients, *use.readers))
        ]

    def all_seen(self) -> list[Operation]:
        """Return all store operations that this client has recorded, plus any operation that is still in progress and
        so has an unknown outcome.
        """
        return self.seen + ([] if self._at_hand is None else [self._at_hand])
