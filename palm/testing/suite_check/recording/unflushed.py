"""Puts the changes that a test has left in an SQLAlchemy session into the copy of the database.

The request flushes them, but its replay has a new session, and would neither see nor repeat them. Flushing them before
the request could change the test's result. So the copy is taken after a flush that has only the test's changes. If the
request has added its own, the test's are written to the copy later.
"""

from __future__ import annotations

from collections.abc import Iterator
from contextlib import contextmanager, suppress
from functools import partial
from typing import Any

from palm.sim.libraries.sqlalchemy import unflushed
from palm.sim.user_code.patching.imports import Hook
from palm.testing.suite_check.recording.recorder import Recorder
from palm.testing.suite_check.recording.requests import Write


class Unflushed:
    """The hook for SQLAlchemy's flushes."""

    def __init__(self, recorder: Recorder) -> None:
        self._recorder = recorder
        self._changes: dict[int, dict[int, unflushed.Change]] = {}
        self.hooks: dict[str, Hook] = {unflushed.MODULE: partial(unflushed.wrap_flushes, self._around_flush)}

    def begin_request(self) -> None:
        for session in unflushed.open_sessions():
            # Another thread may be using the session. If the request needs its changes, the replay will differ.
            with suppress(Exception):
                self._changes[id(session)] = unflushed.changes_of(session)

    def end_request(self) -> None:
        self._changes.clear()

    @contextmanager
    def _around_flush(self, session: Any) -> Iterator[None]:
        request, earlier = self._recorder.current, self._changes.pop(id(session), None)
        if request is None or not earlier:
            yield
            return
        current = {}
        with self._recorder.guarded(request):
            current = unflushed.changes_of(session)
        if not request.writes and unflushed.are_equal(earlier, current):
            with self._recorder.ignoring_writes():
                yield
            return
        yield
        with self._recorder.guarded(request):
            kept = [change for key, change in earlier.items() if key in current]  # a rollback discards them
            for copy in request.copies:
                copy.edits += [edit for change in kept for edit in unflushed.edits_of(session, change)]
                request.tests_writes.update(Write(edit.verb, edit.table.lower()) for edit in copy.edits)
