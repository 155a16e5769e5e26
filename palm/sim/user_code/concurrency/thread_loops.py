"""Simulates `asyncio.run` in a thread, where libraries use it for their background work."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Coroutine
from typing import Any, Protocol, cast

from palm.sim.user_code.environment import current_environment
from palm.sim.user_code.origin import is_importing
from palm.sim.user_code.system.system_calls import refuse
from palm.sim.user_code.unsupported.refusals import LOOP


def simulate_run(real: Callable[..., Any]) -> Callable[..., Any]:
    """Return the replacement for `asyncio.run`. Elsewhere than in a thread that user code has started, it refuses."""
    refused = refuse(real, LOOP)

    def run(main: Coroutine[Any, Any, Any], **options: Any) -> Any:
        environment = current_environment()
        if environment is None or environment.thread is None or is_importing():
            return refused(main, **options)
        if asyncio._get_running_loop() is not None:
            raise RuntimeError("asyncio.run() cannot be called from a running event loop")
        return cast(_ThreadEnvironment, environment).run_on_new_loop(main)

    return run


class _ThreadEnvironment(Protocol):
    def run_on_new_loop(self, main: Coroutine[Any, Any, Any]) -> Any: ...
