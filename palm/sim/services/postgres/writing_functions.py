"""Recognizes a query that writes through a function, as `SELECT claim()` may. Only the database knows which can."""

from __future__ import annotations

import re
from collections.abc import Iterator
from contextlib import contextmanager

from palm.sim.user_code.effects import Effect
from palm.sim.user_code.environment import outside_user_code

_CALL = re.compile(r'\b(\w+)"?\s*\(')

_can_write: dict[str, bool] | None = None
"""The names that have been looked up. Each lookup needs a new connection, so a search remembers them for all runs."""


@contextmanager
def recognizing_writing_functions() -> Iterator[None]:
    global _can_write
    earlier, _can_write = _can_write, {}
    try:
        yield
    finally:
        _can_write = earlier


def calls_writing_function(effect: Effect) -> bool:
    """Whether the user's query names a volatile function. Always False outside `recognizing_writing_functions`."""
    if _can_write is None or effect.kind != "postgres" or effect.writes or effect.is_journal:
        return False
    names = {name.lower() for text, _ in effect.statements for name in _CALL.findall(text)}
    if unknown := names - _can_write.keys():
        from palm.sim.services.postgres.server import shared_server  # most simulations have no database

        with outside_user_code():
            writing = shared_server().writing_functions()
        _can_write.update({name: name in writing for name in unknown})
    return any(_can_write[name] for name in names)
