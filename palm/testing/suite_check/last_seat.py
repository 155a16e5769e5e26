"""Recognizes a refused request that follows an accepted one, which may have taken the last of something.

A test books a seat for Ann, and sees Bob refused. Bob writes nothing, but might have if he had come at the same time.
Whether he would depends on the test's rows, so such a pair is never left out because another test had a similar one.

The replay starts with the rows from before the accepted write, and with those that the test has since added to other
tables, such as Bob's login.
"""

from __future__ import annotations

import re
from dataclasses import replace

from palm.sim.libraries.sqlalchemy import orm
from palm.testing.suite_check.databases.rows import DatabaseCopy
from palm.testing.suite_check.recording.requests import Request, words_in, writes_in

_MAY_WRITE_OTHERS = re.compile(r"(?is).*\b(DELETE\s+FROM|TRUNCATE|REPLACE\s+INTO)\b|\s*WITH\b.*\b(INSERT|UPDATE)\b")
"""A deletion may cascade, and `WITH` may hold several writes."""
_CONFLICTS = (409, 410, 412, 423, 429)
"""The statuses that blame the application's state. It may keep that in memory, where no hook sees it being read."""


class LastSeats:
    """Remembers the latest accepted write to each endpoint in one test."""

    def __init__(self) -> None:
        self._winners: dict[str, Request] = {}

    def add(self, request: Request) -> None:
        if request.is_refused:
            return
        if any(write.verb == "DELETE" for write in request.writes):  # which would explain a later refusal at that path
            self._winners = {key: winner for key, winner in self._winners.items() if winner.path != request.path}
        self._winners[request.endpoint_key] = request

    def prepare(self, request: Request) -> None:
        """Ask for a copy of the database if a request may turn out to be a loser. Its endpoint is not known yet."""
        if self._winners:
            request.loaded_tables = orm.loaded_tables()
        for winner in self._winners.values():
            if _outline(winner) == _outline(request):
                request.start = replace(request, copies=[], database=winner.database)

    def winner_before(self, request: Request) -> Request | None:
        if request.problem or request.status == 500 or not request.may_be_refused:
            return None
        winner = self._winners.get(request.endpoint_key)
        if winner is None or winner.is_asgi != request.is_asgi:
            return None
        if request.database not in (None, winner.database):
            return None
        return winner


def may_depend_on(winner: Request, loser: Request) -> bool:
    """Whether the winner may have caused the refusal. Invalid input is refused without reading its writes."""
    if loser.has_used_cache or loser.status in _CONFLICTS or is_repetition(winner, loser):
        return True
    writes = {write for sql in winner.statements for write in writes_in(sql)}
    # In a test, both requests may get the same object for a row, as with `force_authenticate`, and read it without SQL.
    if any(write.verb in ("UPDATE", "DELETE") for write in writes):
        return True
    read = words_in(loser.statements | loser.loaded_tables)
    indirect = words_in(winner.copies[0].indirect_names)
    written = {write.table for write in writes}
    if read & (written | indirect):
        return True
    is_indirect = bool(words_in(winner.statements) & indirect)
    may_have_written_others = is_indirect or any(map(_MAY_WRITE_OTHERS.match, winner.statements))
    return may_have_written_others and bool(read & {"select", "insert", "update", "delete"})


def with_losers_rows(winner: Request, loser: Request) -> DatabaseCopy | None:
    """Return the database from before the winner, with the rows that the test has added since, such as Bob's login."""
    later = loser.copies or (loser.start and loser.start.copies)
    if not later:
        return None
    own_tables = {write.table for write in winner.writes if write.verb not in ("UPDATE", "DELETE")}
    return winner.copies[0].with_new_rows(later[0], own_tables)


def is_repetition(winner: Request, loser: Request) -> bool:
    """Whether the test has sent the very same request again, as to see that a token works only once."""
    return _content(winner) == _content(loser)


def _content(request: Request) -> object:
    plain = str, bytes, int, list, tuple, dict
    context = {key: value if type(value) in plain else id(value) for key, value in request.context.items()}
    # Each request has a copy of Django's test handler, which may hold the user.
    attributes = {name: id(value) for name, value in getattr(request.app, "__dict__", {}).items()}
    return request.path, request.body, context, attributes


def _outline(request: Request) -> tuple[str, int]:
    return request.method, request.path.count("/")
