"""Recognizes a query that writes through a function, as `SELECT claim()` may. Only the database knows which can."""

from __future__ import annotations

import re
from collections.abc import Callable, Collection, Iterator, Sequence
from contextlib import contextmanager

from palm.sim.user_code.effects import Statement
from palm.sim.user_code.environment import outside_user_code

_CALL = re.compile(r'\b(\w+)"?\s*\(')
_DEFINITION = re.compile(r'(?i)\bFUNCTION\s+(?:[\w"]+\.)?"?(\w+)')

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


def note_definitions(statements: Sequence[Statement]) -> None:
    """Look a function up again after its definition, because a program may first have asked whether it exists."""
    for text, _ in statements if _can_write else ():
        for name in map(str.lower, _DEFINITION.findall(text)):
            if _can_write and _can_write.get(name) is False:
                del _can_write[name]


def calls_writing_function(statements: Sequence[Statement], look_up: Callable[[], Collection[str]]) -> bool:
    """Whether a statement names a function that `look_up` returns. False outside `recognizing_writing_functions`."""
    if _can_write is None:
        return False
    names = {name.lower() for text, _ in statements for name in _CALL.findall(text)}
    if unknown := names - _can_write.keys():
        with outside_user_code():
            writing = look_up()
        _can_write.update({name: name in writing for name in unknown})
    return any(_can_write[name] for name in names)
