"""The code inside a real or simulated child process: its own server object, and the runners of its functions."""

from __future__ import annotations

from collections.abc import Callable
from functools import partial
from typing import Any

from palm.core.effect import Invoke
from palm.core.kinds import kind_of
from palm.core.message import Batch, Header
from palm.observe.log_ring import LogRing
from palm.ports.child import ChildConfig, ChildMessages
from palm.runtime.user_code.early_results import MOST_BYTES
from palm.runtime.user_code.functions import Function, functions_of, hooks_of, of_key, of_row
from palm.runtime.user_code.invocation import Invocation
from palm.runtime.user_code.options import options_of
from palm.runtime.user_code.outcomes import Outcomes
from palm.runtime.user_code.runner import Begins, Runner, RunningMessage

Yields = Callable[[Header, int, int, bytes], None]


class _ToInstance:
    """A `palm.runtime.user_code.results.Preview` that passes streamed results to the instance for forwarding."""

    def __init__(self, yields: Yields, header: Header, sequence: int) -> None:
        self._yields = partial(yields, header, sequence)
        self._place = 0
        self._has_room = True
        """False once a result was too large to stream. Later results are then not streamed either, to keep their
        order.
        """

    def add(self, result: bytes) -> None:
        self._has_room = self._has_room and len(result) <= MOST_BYTES
        if self._has_room:
            self._yields(self._place, result)
            self._place += 1

    def end(self) -> None:
        """Do nothing: the outcome tells the instance that the stream has ended."""


class _ChildInvocation(Invocation):
    __slots__ = ("_is_cancelled",)

    def __init__(self, effect: Invoke, outcomes: Outcomes, is_cancelled: Callable[[], bool]) -> None:
        super().__init__(effect, outcomes)
        self._is_cancelled = is_cancelled

    def is_cancelled(self, index: int) -> bool:
        return self._is_cancelled()


class ChildServer:
    """Runs the calls that a child process receives from its instance."""

    def __init__(
        self,
        server: object,
        duty: ChildConfig,
        now: Callable[[], int],
        *,
        yields: Yields | None = None,
        begins: Begins | None = None,
        ring: LogRing | None = None,
        wrap: Callable[[Function], Function] = lambda function: function,
    ) -> None:
        """Prepare the server's functions.

        `yields` is `Parent.yielded`, or None to disable streaming. `ring` stores log records, if this process keeps
        them.
        """
        hooks = hooks_of(server)
        named = [name for name in duty.functions if name not in hooks]
        own = functions_of(server, named) if named else {}
        if kind_of(server).folds:
            own = {name: of_row(function) for name, function in own.items()}
            hooks = {**hooks, "key": of_key(hooks["key"])}
        found = {**hooks, **own}
        functions = {name: wrap(found[name]) for name in duty.functions}
        self._outcomes = Outcomes(duty, functions, now)
        if yields is not None:
            self._outcomes.preview = partial(_ToInstance, yields)
        self._runners = {
            name: Runner(self._outcomes, name, options_of(function), begins=begins, ring=ring)
            for name, function in functions.items()
        }

    def run(self, function: str, items: list[RunningMessage]) -> list[Any]:
        """Make one call, and return an outcome for each message."""
        return self._runners[function].run(items)

    def items(self, messages: ChildMessages, is_cancelled: Callable[[], bool]) -> list[RunningMessage]:
        """Convert the messages from the parent to `RunningMessage` objects, whose remaining time counts from now.

        `is_cancelled` returns whether the parent has called `Child.cancel`.
        """
        now, left = self._outcomes.now(), messages.left
        batch = Batch(
            messages.header, messages.watermark, messages.sequences, messages.payloads, left, messages.attempts
        )
        batch.metadata = messages.metadata
        effect = Invoke(messages.ticket, batch, None if left is None else now + left)
        invocation = _ChildInvocation(effect, self._outcomes, is_cancelled)
        return [RunningMessage(invocation, place, messages.tries) for place in range(len(batch))]
