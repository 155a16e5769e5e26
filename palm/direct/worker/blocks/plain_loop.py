"""Calls a plain function that is not flat for the rows of a block, with its codec and middleware."""

from __future__ import annotations

from dataclasses import replace
from functools import partial
from typing import Any, Callable, Iterator, Sequence

from palm.direct.worker.flat_rows import SliceLimit
from palm.runtime.server_instance import ServerInstance
from palm.runtime.user_code.declarations.options import is_async_def, options_of
from palm.runtime.user_code.envelope import Work
from palm.runtime.user_code.queues.invocation import Invocation
from palm.runtime.user_code.runner import Runner


class PlainLoop:
    """The counterpart of `FlatLoop` for rows and results as JSON. In the scheduler, each portion of such rows would
    pass between two threads, which costs as much as a quick function.
    """

    def __init__(self, instance: ServerInstance, name: str, limit: SliceLimit) -> None:
        options, context = options_of(instance.functions[name]), instance.invoker.context
        self._runner = Runner(context.outcomes, name, options, begins=context.begins, ring=instance.ring)
        self._now = instance.host.now
        self._limit = limit

    @staticmethod
    def can_run(instance: ServerInstance, name: str) -> bool:
        """Whether the function runs on the main thread, and needs the scheduler only for its retries."""
        function = instance.functions[name]
        is_plain = instance.capacities[name].is_plain and replace(options_of(function), retries=0).is_plain
        return is_plain and not is_async_def(function)

    def start(
        self, records: Sequence[bytes], invocation: Invocation, cells: list[Any]
    ) -> tuple[Sequence[int], Callable[[list[Any]], None]]:
        """Like `FlatLoop.start`, for the payloads of `invocation`. No result is kept in `cells`."""
        indexes = range(len(records))
        work = Work(invocation.effect.batch, None, self._now, invocation=invocation)
        return indexes, partial(self._run_slice, invocation, work, iter(indexes))

    def _run_slice(self, invocation: Invocation, work: Work, indexes: Iterator[int], outcomes: list[Any]) -> None:
        limit, now, ends_at = self._limit, self._now, self._limit.slice_ends_at
        for outcome in self._runner.run_each(invocation, work, indexes):
            outcomes.append(outcome)
            if limit.is_slice_over or now() > ends_at:
                return
