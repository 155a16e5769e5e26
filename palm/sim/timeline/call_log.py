"""`CallLog`: the whole payloads and results of a test's calls, which the timeline only abbreviates.

They are recorded where the function runs, because there every way of calling it has become bytes.
"""

from __future__ import annotations

from collections import defaultdict
from collections.abc import Hashable
from dataclasses import dataclass
from typing import ClassVar

from palm.core.identity import Peer
from palm.sim.user_code.origin import Message


@dataclass(slots=True)
class LoggedCall:
    """One message at one stage. The `result` of a generator is a list of its first items."""

    message: Message
    has_returned: bool = False
    result: object = None


class CallLog:
    """The calls of one simulation.

    Attributes:
        clients: The test's own clients.
        task_ids: The tasks that those clients have enqueued.
        is_closed: Whether no more calls are added.
    """

    collected: ClassVar[list[CallLog] | None] = None
    """The list to which each new simulation adds its log, or None if simulations keep none."""

    def __init__(self) -> None:
        self.clients: set[Peer] = set()
        self.task_ids: set[str] = set()
        self.is_closed = False
        self._calls: dict[Hashable, LoggedCall] = {}
        self._running: dict[Hashable, LoggedCall | list[LoggedCall]] = {}

    def begin(self, execution: Hashable, message: Message, batch: list[Message]) -> None:
        """Note that a function starts with a message, or with those in `batch` if it takes batches."""
        if not self.is_closed:
            self._running[execution] = list(map(self._call_of, batch)) or self._call_of(message)

    def end(self, execution: Hashable, result: object) -> None:
        running = self._running.pop(execution, [])
        if isinstance(running, LoggedCall):
            running.has_returned, running.result = True, result
        elif isinstance(result, list | tuple) and len(result) == len(running):
            for call, item in zip(running, result, strict=True):
                call.has_returned, call.result = not isinstance(item, BaseException), item

    def take_calls(self) -> list[LoggedCall]:
        """Remove and return the test's calls, without those that servers have made in turn."""
        calls, self._calls = self._calls.values(), {}
        own = [call for call in calls if self._is_from_client(call.message) or call.message.id in self.task_ids]
        return self._in_order_of_sending(own)

    def _call_of(self, message: Message) -> LoggedCall:
        """Retries, redeliveries and the parts of a message all count as one call."""
        header = message.header
        is_task = message.id and not self._is_from_client(message)
        identity = message.id if is_task else (header.job, int(message.sequence))
        return self._calls.setdefault((identity, header.stage), LoggedCall(message))

    def _is_from_client(self, message: Message) -> bool:
        return message.header.job.client in self.clients

    def _in_order_of_sending(self, calls: list[LoggedCall]) -> list[LoggedCall]:
        """Sort the messages of each job among themselves, because several instances start them in any order."""
        positions_by_stage: dict[Hashable, list[int]] = defaultdict(list)
        for position, call in enumerate(calls):
            if self._is_from_client(call.message):
                positions_by_stage[call.message.header.job, call.message.header.stage].append(position)
        ordered = list(calls)
        for positions in positions_by_stage.values():
            sent = sorted((calls[position] for position in positions), key=lambda call: int(call.message.sequence))
            for position, call in zip(positions, sent, strict=True):
                ordered[position] = call
        return ordered
