"""The code that runs inside a real or simulated child process, and calls the user's functions on that process's own
server object.
"""

from __future__ import annotations

import pickle
from collections.abc import Callable, Sequence
from dataclasses import replace
from functools import cache, partial
from typing import Any, NamedTuple, Protocol

from palm.core.effect import Invoke
from palm.core.kinds import kind_of
from palm.core.message import Batch, Header, JobId, Peer
from palm.core.route import Stage
from palm.ports.child import ChildConfig, ChildMessages, Notice, ProgressCallback
from palm.runtime.logs.ring import LogRing
from palm.runtime.user_code.declarations.functions import (
    Function,
    as_key_function,
    as_reduce_function,
    functions_of,
    hooks_of,
)
from palm.runtime.user_code.declarations.options import Options, options_of
from palm.runtime.user_code.queues.invocation import Invocation
from palm.runtime.user_code.results.outcomes import Outcomes
from palm.runtime.user_code.runner import BeginCallback, Runner, RunningMessage
from palm.wire.monitoring import LostTypes

YieldCallback = Callable[[Header, int, int, bytes], None]
CleanupCallback = Callable[[Header, int], None]

FUNCTION_MARK, OVERHEAD_MARK = "palm: function", "palm: overhead"
"""The marks with which a function that has `Options.name_of` says when the task itself begins and ends."""

_QUESTION = -1 << 62
"""The `invoke_id` of a question. It never travels between instances, so no client can ask one."""


class Loaded(NamedTuple):
    """A child's answer to the request to load a task. `options` is None if the import has raised."""

    options: Options | None
    extra: Any = None
    is_missing: bool = False


class Catalog(Protocol):
    """The tasks of one process. A server whose function has `Options.name_of` has it as `_palm_catalog`."""

    start_ns: int
    """How long this process took to load the program."""

    def load(self, name: str) -> tuple[Options, Any]:
        """Import a task, and return its options and a value for `NamedChildren.preload`. It may raise anything."""

    def options_for(self, payload: bytes) -> Options:
        """Return the options of a task that `load` has been called for."""

    def on_killed(self, id: str) -> None:
        """Called when the process that ran this task was killed or has crashed. It must not raise."""

    def check(self) -> None:
        """Do the part of the start-up that may import tasks, and so is left to the processes that run them."""


def question(peer: Peer, name: str, id: str) -> ChildMessages:
    """Return the message that makes a child call `Catalog.on_killed` for an id, or without one `Catalog.load`."""
    header = Header(JobId(peer, 0, 0), (Stage("", ""),), 0)
    return ChildMessages(_QUESTION, Batch(header, 0, [0], [pickle.dumps((name, id))]))


def is_question(messages: Sequence[ChildMessages]) -> bool:
    """Whether a call is a `question`. It runs on the main thread, which some modules need when they are imported."""
    return messages[0].invoke_id == _QUESTION


class _ParentStream:
    """Sends the results that a function streams from the child process to the parent process, which forwards them to
    the client. Implements `palm.runtime.user_code.results.routing.ResultStream`.
    """

    def __init__(self, yields: YieldCallback, header: Header, sequence: int) -> None:
        self._yields = partial(yields, header, sequence)
        self._index = 0

    def add(self, result: bytes) -> None:
        self._yields(self._index, result)
        self._index += 1

    def end(self) -> None:
        """Do nothing, because the parent process learns that the stream has ended when it receives the call's
        outcome.
        """


class _ChildInvocation(Invocation):
    __slots__ = ("_notice", "_on_cleanup", "_is_cleaning_up")

    def __init__(
        self, effect: Invoke, outcomes: Outcomes, notice: Callable[[], int], on_cleanup: CleanupCallback
    ) -> None:
        super().__init__(effect, outcomes)
        self._notice = notice
        self._on_cleanup = on_cleanup
        self._is_cleaning_up = False

    def is_cancelled(self, index: int) -> bool:
        if self._notice() < Notice.CANCEL:
            return False
        return self._is_cleaning_up or self.postpone_kill(index)

    def is_requested(self, index: int) -> bool:
        return self._notice() == Notice.REQUEST

    def mark_seen(self, index: int) -> None:
        if self.is_requested(index) or (self.effect.batch.header.is_claimed_task and self._notice()):
            self.seen = {index, *self.seen}

    def postpone_kill(self, index: int) -> bool:
        self._is_cleaning_up = True
        self._on_cleanup(self.effect.batch.header, self.effect.batch.sequences[index])
        return True


class ChildServer:
    """Runs the calls that a child process receives from its instance."""

    def __init__(
        self,
        server: object,
        config: ChildConfig,
        now: Callable[[], int],
        *,
        yields: YieldCallback | None = None,
        begins: BeginCallback | None = None,
        on_cleanup: CleanupCallback = lambda header, sequence: None,
        on_progress: ProgressCallback = lambda fence, stage, value: None,
        on_lost_types: Callable[[LostTypes], None] = lambda message: None,
        ring: LogRing | None = None,
        wrap: Callable[[Function], Function] = lambda function: function,
    ) -> None:
        """Prepare to run the functions of `server` in this child process.

        The `yields` callback sends each streamed result to the parent process; None disables streaming. `ring` is the
        buffer for recent log records, or None if this process does not store them. `on_cleanup` is called when a
        function first sees that it is cancelled.
        """
        self._on_cleanup = on_cleanup
        self._server: Any = server
        hooks = hooks_of(server)
        names = [name for name in config.functions if name not in hooks]
        methods = functions_of(server, names) if names else {}
        if kind_of(server).reduces and "key" in hooks:
            methods = {name: as_reduce_function(function) for name, function in methods.items()}
            hooks = {**hooks, "key": as_key_function(hooks["key"])}
        all_functions = {**hooks, **methods}
        functions = {name: wrap(all_functions[name]) for name in config.functions}
        self._outcomes = Outcomes(config, functions, now, None if yields is None else partial(_ParentStream, yields))
        self._outcomes.on_progress = on_progress
        self._outcomes.lost_types.send = on_lost_types
        self.options = {name: options_of(function) for name, function in functions.items()}
        self._runner: Callable[[str, Options], Runner] = cache(
            partial(Runner, self._outcomes, begins=begins, ring=ring)
        )
        self._runners = {name: self._runner(name, options) for name, options in self.options.items()}

    @property
    def has_catalog(self) -> bool:
        return any(options.name_of for options in self.options.values())

    @property
    def catalog(self) -> Catalog:
        catalog: Catalog = self._server._palm_catalog
        return catalog

    def run(self, function: str, items: list[RunningMessage]) -> list[Any]:
        """Call the named function once with these messages, and return an outcome for each message."""
        runner = self._runners[function]
        if self.options[function].name_of is not None:
            effect = items[0].invocation.effect
            payload: Any = effect.batch.payloads[items[0].index]  # bytes, unless branches are joined
            if effect.invoke_id == _QUESTION:
                return [self._answer(*pickle.loads(payload))]
            runner = self._runner(function, self.catalog.options_for(payload))
        outcomes = runner.run(items)
        for position, item in enumerate(items):
            if item.invocation.seen:
                outcomes[position] = item.invocation.outcome_after_request(item.index, outcomes[position])
        return outcomes

    def _answer(self, name: str, id: str) -> bytes:
        if id:
            self.catalog.on_killed(id)
            return b""
        try:
            options, extra = self.catalog.load(name)
        except BaseException as error:  # the task's messages report it
            return pickle.dumps(Loaded(None, is_missing=isinstance(error, ImportError)))
        # The parent would import a module to unpickle its exceptions.
        return pickle.dumps(Loaded(replace(options, retry_on=(TimeoutError,) * options.retries_timeouts), extra))

    def items(self, messages: ChildMessages, notice: Callable[[], int]) -> list[RunningMessage]:
        """Convert messages from the parent process to `RunningMessage` objects. Each deadline is computed by adding the
        message's remaining time to the current time.

        The `notice` callback returns the `Notice` that the parent process has given the current call.
        """
        invoke_id, batch = messages
        expires = None if batch.remaining is None else self._outcomes.now() + batch.remaining
        invocation = _ChildInvocation(Invoke(invoke_id, batch, expires), self._outcomes, notice, self._on_cleanup)
        return [RunningMessage(invocation, index, batch.tries + 1) for index in range(len(batch))]
