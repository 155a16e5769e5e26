"""Runs a batch that has raised again in parts, so that one message's error does not fail the others.

The messages of the parts have begun, as far as the scheduler and their senders are concerned. They are never handed
back, because another instance would gather them into one batch again. `Runner` decides which errors cause a rerun.
"""

from __future__ import annotations

from collections import deque
from collections.abc import Callable
from math import ceil
from typing import Generic, Protocol, TypeVar

from palm.runtime.user_code.declarations.options import Options
from palm.runtime.user_code.queues.context import CallContext
from palm.runtime.user_code.queues.futile_reruns import FutileReruns, RerunTally


class Message(Protocol):
    tally: RerunTally | None


M = TypeVar("M", bound=Message)


class Reruns(Generic[M]):
    """The parts of one function's failed batches. Each part is a list of messages, and needs a call of its own.

    Args:
        report_if_unwanted: Reports the status of a cancelled or expired message, and returns whether it was one.
        dispatch: Called when the function's rate limit allows the next part to start.
    """

    def __init__(
        self,
        context: CallContext,
        name: str,
        options: Options,
        report_if_unwanted: Callable[[M], bool],
        dispatch: Callable[[], None],
    ) -> None:
        self.parts: deque[list[M]] = deque()
        self.advice = FutileReruns(context.outcomes.config.server, name)
        self._context = context
        self._name = name
        self._options = options
        self._report_if_unwanted = report_if_unwanted
        self._dispatch = dispatch
        self._is_waiting_for_rate = False
        self._has_turn = False
        """Whether the rate limit has already counted the next part's call, and allows it now."""

    def add(self, messages: list[M]) -> None:
        """Split the messages of a failed batch into halves with `bisect`, and otherwise into single messages."""
        size = 1
        if self._options.bisect:
            # A child process may report several batches together, and half of those can exceed the limit.
            size = min(ceil(len(messages) / 2), self._options.batch or 1)
        else:
            tally = RerunTally(len(messages))
            for message in messages:
                message.tally = tally
        parts = [messages[first : first + size] for first in range(0, len(messages), size)]
        self.parts.extendleft(reversed(parts))  # at the front, which keeps the messages in their order

    def pop(self) -> list[M]:
        """Return the messages of a call that must start now, or an empty list if no part may start."""
        while self.parts and not self._is_waiting_for_rate:
            part = self._without_unwanted(self.parts.popleft())
            if not part:
                continue
            if self._has_turn:
                self._has_turn = False
                return part
            allowed_at = self._context.use_rate(self._name)
            if allowed_at is None:
                return part
            self.parts.appendleft(part)
            self._is_waiting_for_rate = True
            self._context.host.call_at(allowed_at, self._resume)
        return []

    def drop_unwanted(self) -> None:
        self.parts = deque(part for part in map(self._without_unwanted, self.parts) if part)

    def _without_unwanted(self, part: list[M]) -> list[M]:
        return [message for message in part if not self._report_if_unwanted(message)]

    def _resume(self) -> None:
        self._is_waiting_for_rate = False
        self._has_turn = True
        self._dispatch()
        self._has_turn = False  # if it were used later, the call could start too close to another
