"""The interface that all function queues of an instance implement, and the services that they share."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import dataclass
from typing import Protocol

from palm.core.effect import Invoke
from palm.core.message import TaskKind
from palm.observe.log_ring import LogRing
from palm.ports.host import Executor, Host
from palm.runtime.health import InstanceHealth
from palm.runtime.user_code.invocation import Invocation
from palm.runtime.user_code.outcomes import Outcomes
from palm.runtime.user_code.reporter import Reporter
from palm.runtime.user_code.runner import Begins

CANCEL_DELAY_NS = 1_000_000
"""A coroutine that handles one part of a scattered message is cancelled this long after the part's deadline."""


class CallQueue(Protocol):
    """Holds the messages of one function until they run, and hands their outcomes to the `Reporter`."""

    def submit(self, effect: Invoke) -> None:
        """Queue the messages of `effect`. They may already have finished when this returns."""
        ...

    def withdraw(self, invocations: Sequence[Invocation]) -> None:
        """Cancel the queued messages of these invocations that are marked as `abandoned` and have not started."""
        ...

    def give_back(self, invocation: Invocation) -> None:
        """Cancel as many of the invocation's unstarted messages as possible, and report them as cancelled."""
        ...


@dataclass(frozen=True, slots=True, kw_only=True)
class CallContext:
    host: Host
    executor: Executor
    outcomes: Outcomes
    reporter: Reporter
    health: InstanceHealth
    ring: LogRing | None
    begins: Begins | None
    """An optional callback that is called for each message just before it runs."""
    warn: Callable[[str], None]
    in_order: bool
    """Whether this is a sink that runs messages in the order in which they were sent."""

    def time_limit(self, effect: Invoke) -> int | None:
        """Return how long a coroutine may run (ns). Only the parts of a scattered message have a limit, because the
        leader stops waiting for them.
        """
        if effect.batch.header.task != TaskKind.PART or effect.expires is None:
            return None
        return max(0, effect.expires - self.host.now()) + CANCEL_DELAY_NS
