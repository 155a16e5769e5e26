"""Recognizes a request whose writes are all rolled back, such as a page that an ORM's autoflush makes write.

Only the replay can tell, because a test usually runs inside a transaction of its own. But a test that has patched
`commit` looks the same, although its request does write in production.
"""

from __future__ import annotations

import gc
import inspect
import sys
from contextlib import suppress
from functools import partial
from types import ModuleType
from unittest.mock import Mock

from palm.testing.isolation.module_source import is_test_module
from palm.testing.suite_check.recording.requests import Request
from palm.testing.suite_check.replay.runs import Commits, ReplayRun
from palm.testing.suite_check.results import ReplayDiffers, RolledBack


def check_commit(request: Request, run: ReplayRun, turn: int, *, is_pair: bool) -> None:
    """Check that the replay of a request has committed a write.

    Raises:
        RolledBack: If it has not, and the request would write nothing in production either.
        ReplayDiffers: If it has not, although it would.
    """
    has_changed_rows = bool(run.first_facts) if turn == 0 else run.facts != run.first_facts
    has_committed = not request.is_undone and any(map(Commits().is_commit, run.statements(turn)))
    if not request.writes or has_changed_rows or has_committed:
        return
    if request.is_refused and is_pair:
        return  # it may be accepted if it overlaps the other request
    if _is_commit_patched():
        reason = "because the test has patched `commit`"
    elif request.endings and "ROLLBACK" not in request.endings:
        reason = "unlike the test's request"
    else:
        raise RolledBack("its writes were rolled back")
    if not request.is_refused:
        raise ReplayDiffers(f"its replay committed nothing, {reason}")


def _is_commit_patched() -> bool:
    """Search all modules, classes and objects, because an application may commit through a function of its own."""
    gc.unfreeze()
    objects = gc.get_objects()
    gc.freeze()
    kinds = {id(type(value)): type(value) for value in objects}
    owners = {key for key, kind in kinds.items() if _can_have_commit(kind)}
    for value in objects:
        if id(type(value)) in owners:
            with suppress(Exception):  # proxies and lazy modules raise errors of their own
                if _is_replacement(vars(value).get("commit")):
                    return True
    return False


def _can_have_commit(kind: type) -> bool:
    return kind is ModuleType or any(base is type or "commit" in vars(base) for base in kind.__mro__)


def _is_replacement(commit: object) -> bool:
    if not (inspect.isfunction(commit) or inspect.ismethod(commit)):
        return isinstance(commit, Mock | partial)
    is_autospec = hasattr(commit, "mock")
    return is_autospec or commit.__name__ == "flush" or is_test_module(sys.modules[commit.__module__])
