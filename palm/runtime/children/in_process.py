"""A stand-in for a child process, for a program whose start-up cannot run twice, as when it opens a port."""

from __future__ import annotations

from collections.abc import Sequence
from functools import partial
from typing import Any, NoReturn

from palm.ports.child import CallEnded, CancelCall, ChildConfig, ChildMessages, Notice, Parent
from palm.ports.host import Executor, Host
from palm.runtime.children.server import ChildServer, is_question
from palm.runtime.logs.ring import LogRing


class InProcessChild:
    """Runs calls on the instance's own threads. Implements `palm.ports.child.Child` for shared calls only."""

    name = "in this process"

    def __init__(
        self, host: Host, executor: Executor, ring: LogRing | None, server: object, config: ChildConfig, parent: Parent
    ) -> None:
        self._host = host
        self._executor = executor
        self._parent = parent
        self._server = ChildServer(server, config, host.now, ring=ring, on_progress=parent.on_progress)
        executor.execute("start", self._start, [None], self._on_started)

    def _start(self, _: None) -> str:
        try:
            self._server.catalog.check()
        except (Exception, SystemExit) as error:  # any error in user code is a startup failure
            return f"did not start: {type(error).__name__}: {error}"
        return ""

    def _on_started(self, errors: list[str]) -> None:
        if errors[0]:
            self._parent.on_died(errors[0])
        else:
            self._parent.on_ready()

    def start_call(
        self, function: str, messages: Sequence[ChildMessages], sizes: Sequence[int] | None, ended: CallEnded
    ) -> CancelCall:
        began, run = self._host.now(), partial(self._server.run, function)
        call = [item for group in messages for item in self._server.items(group, lambda: Notice.NONE)]

        def on_ended(outcomes: list[Any]) -> None:
            ended(outcomes, self._host.now() - began)

        if (self._server.options[function].concurrency or 1) > 1 and not is_question(messages):
            self._executor.execute_in_threads(run, [call], lambda _, outcomes: on_ended(outcomes))
        else:
            self._executor.execute(function, run, [call], lambda calls: on_ended(calls[0]))
        return lambda interrupt: None

    def submit(self, *arguments: object) -> NoReturn:
        raise AssertionError("every call is shared")

    withdraw_unstarted = cancel = submit

    def end(self) -> None:
        self._host.call_soon(partial(self._parent.on_died, "has ended"))

    kill = end
