"""The interface that all function queues of an instance implement, and the services that they share."""

from __future__ import annotations

from collections.abc import Callable, Sequence
from dataclasses import dataclass
from typing import Protocol

from palm.core.effect import Invoke
from palm.core.message import TaskKind
from palm.ports.host import Executor, Host
from palm.runtime.health import InstanceHealth
from palm.runtime.logs.ring import LogRing
from palm.runtime.user_code.queues.invocation import Invocation
from palm.runtime.user_code.queues.reporter import Reporter
from palm.runtime.user_code.results.outcomes import Outcomes
from palm.runtime.user_code.runner import BeginCallback

CANCEL_DELAY_NS = 1_000_000
"""The delay between a message's deadline and the cancellation of the coroutine that is handling it. The delay applies
only to the parts of a scatter-gather message.
"""


class CallQueue(Protocol):
    """Holds the messages of one function until they run, and hands their outcomes to the `Reporter`."""

    def submit(self, effect: Invoke) -> None:
        """Queue the batch of messages that the `effect` argument contains.

        Messages that run quickly may already have finished when this method returns.
        """

    def withdraw(self, invocations: Sequence[Invocation]) -> None:
        """Cancel those messages of the given batches that have not started and are no longer needed.

        The `Invocation.abandoned` attribute of each batch lists the messages that are no longer needed. Also tell the
        running coroutines, with `Invocation.take_interrupt`.
        """

    def cancel_unstarted(self, invocation: Invocation) -> None:
        """Cancel as many of a batch's unstarted messages as possible, and report them as cancelled."""


@dataclass(frozen=True, slots=True, kw_only=True)
class CallContext:
    """The services that all function queues of one instance share."""

    host: Host
    executor: Executor
    outcomes: Outcomes
    reporter: Reporter
    health: InstanceHealth
    ring: LogRing | None
    begins: BeginCallback | None
    """An optional callback that is called for each message just before it runs."""
    warn: Callable[[str], None]
    in_order: bool
    """Whether this server must run each job's messages in the order in which they were sent."""
    use_rate: Callable[[str], int | None]
    """Counts one more call of a function against its rate limit, and returns the time at which that call may start,
    or None if it may start now. The call keeps its turn, so that a backlog of new messages cannot starve it.
    """

    def time_limit(self, effect: Invoke) -> int | None:
        """Return how long (ns) a coroutine may run for these messages, or None if there is no limit.

        Only messages that are parts of a scatter-gather call have a limit. The limit exists because the leader instance
        stops waiting for a part's result at the part's deadline.
        """
        if effect.batch.header.task != TaskKind.PART or effect.expires is None:
            return None
        if effect.batch.header.overtime_s is not None:
            return None  # a caller's timeout is only a request
        return max(0, effect.expires - self.host.now()) + CANCEL_DELAY_NS
