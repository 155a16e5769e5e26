"""Finds the line that has registered a callback with `transaction.on_commit`. It is not on the callback's stack."""

from __future__ import annotations

import sys
from traceback import walk_stack
from typing import Any

from palm.sim.libraries.wrappers import calling_first
from palm.sim.user_code.origin import SourceLine, current_origin

MODULE = "django.db.backends.base.base"
PRIVATE_NAMES = {f"{MODULE}:BaseDatabaseWrapper.run_and_clear_commit_hooks": "its frame has the running callback"}


class CommitHooks:
    """Leaves the callbacks unwrapped, because applications compare those that are waiting to avoid duplicates."""

    def __init__(self) -> None:
        self.registered: dict[int, tuple[object, SourceLine | None]] = {}
        """Each callback, which is kept so that its id is not reused, and its line."""

    def watch(self, module: Any) -> None:
        def before(connection: object, callback: object) -> None:
            self.registered[id(callback)] = callback, current_origin().source

        module.BaseDatabaseWrapper.on_commit = calling_first(before, module.BaseDatabaseWrapper.on_commit)

    def running_callbacks_line(self) -> SourceLine | None:
        for frame, _ in walk_stack(sys._getframe()) if self.registered else ():
            if frame.f_globals.get("__name__") == MODULE and frame.f_code.co_name == "run_and_clear_commit_hooks":
                return self.registered.get(id(frame.f_locals.get("func")), (None, None))[1]
        return None
