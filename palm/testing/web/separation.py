"""Finds the objects that a test can see, and therefore shares with its web processes."""

from __future__ import annotations

import sys
import traceback
from collections.abc import Iterator
from typing import Any

from palm.sim.user_code.user_files import is_user_file


def held_by_test() -> Iterator[Any]:
    """Yield the test's local variables and fixtures. A fake among them must see what the processes do to it."""
    for frame, _ in traceback.walk_stack(sys._getframe()):
        if frame.f_code.co_name == "<module>":
            continue
        if is_user_file(frame.f_code.co_filename):
            yield from frame.f_locals.values()
        elif frame.f_globals.get("__name__") == "_pytest.fixtures":  # a fixture is being set up
            definitions = getattr(frame.f_locals.get("request"), "_fixture_defs", {})
            yield from (item.cached_result[0] for item in definitions.values() if item.cached_result)
