"""Runs an instance's `on_start`, `on_stop` and `on_term` hooks, and reports their failures."""

from __future__ import annotations

from math import inf
from typing import Callable

from palm.errors import StartFailed
from palm.ports.host import Host
from palm.runtime.polling import wait_until
from palm.runtime.user_code.invoke import Invoker
from palm.runtime.user_code.lifecycle.hooks import Hook, Lifecycle, exception_in

POLL_INTERVAL_NS = 1_000_000

ON_STOP_TIMEOUT_NS = 10_000_000_000
"""The time limit for the user's `on_stop` hook. The process does not exit until the hook has returned or this time has
passed.
"""


class LifecycleRunner:
    """Runs the lifecycle hooks of the server named `server`. A hook that the server does not define is skipped."""

    def __init__(
        self,
        host: Host,
        server: str,
        hooks: Lifecycle,
        invoker: Invoker,
        log: Callable[[str], None],
        warn: Callable[[str], None],
    ) -> None:
        self._host = host
        self._server = server
        self._hooks = hooks
        self._invoker = invoker
        self._log = log
        self._warn = warn
        self._is_closed = False

    async def run_on_start(self) -> None:
        """Run `on_start` and wait for it. Raises StartFailed if the hook raises an exception."""
        if self._hooks.on_start is not None and (error := await self._run(self._hooks.on_start)):
            self._log(f"on_start raised: {error}")
            raise StartFailed(f"{self._server} does not start: on_start raised {exception_in(error)}")

    async def run_on_stop(self) -> None:
        """Run `on_stop`, and wait up to `ON_STOP_TIMEOUT_NS` for it. A failure is only logged."""
        if self._hooks.on_stop is None:
            return
        error = await self._run(self._hooks.on_stop, ON_STOP_TIMEOUT_NS)
        if error is None:
            self._warn(f"on_stop is still running after {ON_STOP_TIMEOUT_NS / 1e9:g} s: stopping {self._server} anyway")
        elif error:
            self._warn(f"on_stop raised: {error}")

    def start_on_term(self, term: int) -> None:
        """Start `on_term` without waiting for it. A failure is only logged."""

        def on_end(error: str) -> None:
            if error and not self._is_closed:
                self._warn(f"on_term raised: {error}")

        if self._hooks.on_term is not None:
            self._invoker.run_on_term(self._hooks.on_term, term, on_end)

    def close(self) -> None:
        """Stop logging the failures of hooks. The instance is about to cancel any async `on_term` hook that is still
        running, and that cancellation should not be logged as a failure.
        """
        self._is_closed = True

    async def _run(self, hook: Hook, timeout_ns: float = inf) -> str | None:
        """Run a hook, waiting for it for at most `timeout_ns`. Returns "" if the hook succeeded, the text of its
        exception if it failed, and None if it is still running.
        """
        outcomes: list[str] = []
        self._invoker.call_hook(hook, (), outcomes.append)
        await wait_until(self._host, lambda: outcomes, POLL_INTERVAL_NS, timeout_ns)
        return outcomes[0] if outcomes else None
