"""Child processes in the simulator. Each child is a simulated process attached to the process of its server instance.

A child process is frozen and killed together with its parent. If a child process calls `os._exit` or exceeds its
timeout, its parent keeps running.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence
from functools import partial
from itertools import islice
from typing import Any

from palm.core.message import Status
from palm.errors import StartFailed
from palm.ports.child import CallEnded, CancelCall, ChildMessages, Notice, Parent
from palm.runtime.children.server import ChildServer
from palm.runtime.user_code.lifecycle.hooks import Hook, exception_in, lifecycle_of, run_hook
from palm.runtime.user_code.runner import RunningMessage
from palm.sim.host import Host
from palm.sim.user_code.processes.process_state import MAIN_THREAD_ID

START_TIME_NS = 300_000_000
"""The simulated time that a child process needs to start Python and load the user's server."""


class SimChild:
    """A simulated child process that runs a server's functions. Implements `palm.ports.child.Child`."""

    def __init__(
        self, host: Host, parent_host: Host, make: Callable[[], tuple[object, ChildServer]], parent: Parent
    ) -> None:
        """Start a child process. `host` is the simulated process of the child, and `parent_host` is the simulated
        process of the parent server instance.

        The `make` callable returns the user's server object and the `ChildServer` that runs its functions, or raises
        StartFailed.
        """
        self.name = f"process {host.name}"
        self._host = host
        self._parent = parent
        self._make = make
        self._exit_reason = "was killed"
        self._not_started = self._unfinished = self._reported_at = 0
        self._notice = Notice.NONE
        self._executor = host.executor("child")
        host.state.loop_thread_id = MAIN_THREAD_ID  # a child runs its async hooks with `asyncio.run`
        parent_host.attach(host)
        host.on_crash(lambda dead: parent_host.call_soon(lambda: parent.on_died(self._exit_reason)))
        host.call_at(host.now() + START_TIME_NS, partial(host.stacks.start, self._begin))  # a constructor may block

    def submit(self, function: str, messages: Sequence[ChildMessages], sizes: Sequence[int] | None) -> None:
        items = iter([item for group in messages for item in self._server.items(group, lambda: self._notice)])
        self._notice = Notice.NONE
        calls = [list(islice(items, size)) for size in sizes] if sizes else [[item] for item in items]
        self._not_started = len(calls)
        self._unfinished = len(calls)
        self._reported_at = self._host.now()
        for call in calls:  # separately, so that no outcome waits for the next call
            self._executor.execute(function, partial(self._run, function), [call], self._ended)

    def start_call(
        self, function: str, messages: Sequence[ChildMessages], sizes: Sequence[int] | None, ended: CallEnded
    ) -> CancelCall:
        began, notices = self._host.now(), {Notice.NONE}
        call = [item for group in messages for item in self._server.items(group, lambda: max(notices))]
        run = partial(self._server.run, function)
        self._executor.execute_in_threads(run, [call], lambda _, outcomes: ended(outcomes, self._host.now() - began))
        return notices.add

    def withdraw_unstarted(self) -> int:
        count, self._not_started = self._not_started, 0
        return count

    def cancel(self, notice: Notice) -> None:
        self._notice = max(self._notice, notice)

    def kill(self) -> None:
        self._host.crash()

    def end(self) -> None:
        self._call(self._lifecycle.on_stop, lambda raised: self._exit("has ended"))

    def _begin(self) -> None:
        try:
            server, self._server = self._make()
        except StartFailed as error:
            self._exit(f"did not start: {error}")
            return
        self._lifecycle = lifecycle_of(server)
        self._call(self._lifecycle.on_start, self._on_started)

    def _on_started(self, raised: str) -> None:
        if raised:
            self._exit(f"did not start: {exception_in(raised)}")
        else:
            self._parent.on_ready()

    def _run(self, function: str, call: list[RunningMessage]) -> Any:
        if not self._not_started:
            return Status.CANCELLED  # the parent has taken this call back
        self._not_started -= 1
        return self._server.run(function, call)

    def _ended(self, outcomes: list[Any]) -> None:
        duration_ns, self._reported_at = self._host.now() - self._reported_at, self._host.now()
        self._unfinished -= len(outcomes)
        ran = [outcome for outcome in outcomes if outcome is not Status.CANCELLED]
        self._parent.on_ended([outcome for call in ran for outcome in call], duration_ns, is_idle=not self._unfinished)

    def _call(self, hook: Hook | None, done: Callable[[str], None]) -> None:
        if hook is None:
            done("")
        else:
            run_hook(self._executor, hook, (), done)

    def _exit(self, reason: str) -> None:
        self._exit_reason = reason
        self._host.state.exits_cleanly = True
        self._host.crash()
