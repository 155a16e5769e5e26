"""Decides which of an application's objects the test shares with the web processes."""

from __future__ import annotations

import sys
import traceback
from collections.abc import Iterator
from typing import Any

from palm.sim.user_code import sandbox
from palm.sim.user_code.patching.references import related_modules
from palm.sim.user_code.processes.web_applications import ApplicationState
from palm.sim.user_code.user_files import is_user_file
from palm.sim.world import World


def separate(app: object, world: World) -> ApplicationState:
    """Give each web process its own state of an application, until the simulation ends.

    Without `explore`, processes share the user's modules, so only `app.state` is separated.
    """
    modules = sandbox.process_globals()
    with modules.outside_processes():
        state = ApplicationState(modules, app, _held_by_test())
        if modules.serves_web:
            state.separate_everything()
        else:
            state.separate_state_attribute(value for module in related_modules(()) for value in vars(module).values())
    world.stacks.at_close(sandbox.add_application(state))
    return state


def _held_by_test() -> Iterator[Any]:
    """Yield the test's local variables and fixtures. A fake among them must see what the processes do to it."""
    for frame, _ in traceback.walk_stack(sys._getframe()):
        if frame.f_code.co_name == "<module>":
            continue
        if is_user_file(frame.f_code.co_filename):
            yield from frame.f_locals.values()
        elif frame.f_globals.get("__name__") == "_pytest.fixtures":  # a fixture is being set up
            definitions = getattr(frame.f_locals.get("request"), "_fixture_defs", {})
            yield from (item.cached_result[0] for item in definitions.values() if item.cached_result)
