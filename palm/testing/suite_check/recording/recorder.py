"""Attributes the statements that a test's process runs to the request that is in progress.

Applications run SQL in other threads than their callers, often without the caller's context variables. So there is one
current request for the whole process, and requests that overlap cannot be recorded. The call of a task may be part of a
request or of another call, and its statements then belong to each of them.
"""

from __future__ import annotations

import posix  # a test may have mocked `os`
import re
import threading
from collections.abc import Callable, Hashable, Iterator
from contextlib import contextmanager
from contextvars import ContextVar
from dataclasses import replace

from palm.sim.user_code.origin import current_origin
from palm.sim.user_code.unsupported.real_io import RealIO
from palm.testing.suite_check.direct_calls.delivery import Delivery
from palm.testing.suite_check.recording import refreshes
from palm.testing.suite_check.recording.requests import Request, write_in
from palm.testing.suite_check.results import NotChecked

MAX_END_WAIT_S = 2
"""How long the end of a test waits for a server in a thread, which may send its response before the request ends."""

_OVERLAP = "the test sent several requests at once, so their writes cannot be told apart"
_CALLS_OVERLAP = "the test ran several functions at once, so their writes cannot be told apart"
_LATE_WRITE = "it writes while its response's body is read or closed, which a replay leaves out"
_USES_TABLE = re.compile(r"(?i)\b(FROM|INTO|UPDATE)\b")
_ENDING = re.compile(r"(?i)\s*(COMMIT|RELEASE|ROLLBACK)\b")
_SAVEPOINT = re.compile(r"(?i)\s*(?:SAVEPOINT|(?P<rollback>ROLLBACK)\b.*\bTO(?:\s+SAVEPOINT)?)\s+\W?(?P<name>\w+)")
_IS_INSIDE_REQUEST = ContextVar("palm.testing.is_inside_request", default=False)
_OUTER_CALLS = ContextVar[tuple[Request, ...]]("palm.testing.outer_calls", default=())
_STREAMING = ContextVar[Request | None]("palm.testing.streaming", default=None)


class Recorder:
    """Records requests, and passes each to `on_begin` and `on_end`. An error of its own never reaches the test.

    Attributes:
        is_on: False in a child, where the hooks stay in place but must do nothing.
        is_copying: Whether the running statements are the recorder's own.
        preambles: The files and lines of inserts that are known to race in several endpoints, as those of a middleware
            that creates a row on first use.
    """

    def __init__(self, on_begin: Callable[[Request], None], on_end: Callable[[Request], None]) -> None:
        self.is_on = True
        self.preambles: set[tuple[str, int]] = set()
        self._on_begin, self._on_end = on_begin, on_end
        self._open: list[Request] = []
        self._calls: list[Request] = []
        self._awaiting: list[Request] = []
        """The requests for which the next copy is taken."""
        self._wants_later_copy: Request | None = None
        self.is_copying = False
        self._ignores_writes = False
        self._pid = posix.getpid()
        self._lock = threading.Condition()

    @property
    def is_outside_simulation(self) -> bool:
        """False in a test that uses the simulator itself."""
        return RealIO.active is None

    @property
    def can_record(self) -> bool:
        """False inside another request, because a request that the application sends to itself is part of that one."""
        return self.is_on and self.is_outside_simulation and not _IS_INSIDE_REQUEST.get()

    @property
    def can_record_unknown_client(self) -> bool:
        """Whether a request that enters a framework is a new one, in the process that runs the tests."""
        # The context variable alone does not tell: a thread pool loses it, and a server's connection may inherit it.
        is_nested = any(request.is_client_known or _IS_INSIDE_REQUEST.get() for request in self._open)
        return self.is_on and self.is_outside_simulation and not is_nested and posix.getpid() == self._pid

    @property
    def can_record_call(self) -> bool:
        return self.is_on and self.is_outside_simulation and posix.getpid() == self._pid

    @property
    def current(self) -> Request | None:
        return next(iter(self._in_progress()), None)

    def _in_progress(self) -> list[Request]:
        if not self.is_on or self.is_copying:
            return []
        return [*filter(None, [next(iter(self._open), _STREAMING.get())]), *self._calls]

    def deliveries(self) -> list[Delivery]:
        """Return the calls of functions that are in progress, in any thread."""
        return [call.delivery for call in list(self._calls) if call.delivery is not None]

    def is_inside_call(self, name: str) -> bool:
        return any(call.endpoint == name for call in _OUTER_CALLS.get())

    @contextmanager
    def recording_call(self, call: Request) -> Iterator[None]:
        """Attribute the statements of the `with` block to the call of a function, beside any request around it."""
        outer = _OUTER_CALLS.get()
        with self._lock, self.guarded(call):
            for other in set(self._calls).difference(outer):
                other.problem = call.problem = _CALLS_OVERLAP
            self._calls.append(call)
            self._on_begin(call)
        _OUTER_CALLS.set((*outer, call))
        try:
            yield
        finally:
            _OUTER_CALLS.set(outer)
            with self._lock, self.guarded(call):
                self._calls.remove(call)
                self._on_end(call)

    @contextmanager
    def recording(self, request: Request) -> Iterator[None]:
        """Make `request` the current one during the `with` block."""
        with self._lock:
            for earlier in self._open:
                earlier.problem = _OVERLAP
            # A stream that a server in a thread keeps open must not prevent the check of a test client's requests.
            if any(earlier.is_client_known == request.is_client_known for earlier in self._open):
                request.problem = _OVERLAP
                self._open.append(request)
            else:
                self._open.insert(0, request)
                with self.guarded(request):
                    self._on_begin(request)
        _IS_INSIDE_REQUEST.set(True)
        try:
            yield
        finally:
            _IS_INSIDE_REQUEST.set(False)
            with self._lock, self.guarded(request):
                self._open.remove(request)
                self._lock.notify_all()
                self._on_end(request)

    def wait_for_servers(self) -> None:
        """Wait until the servers in the test's threads have ended the requests that can be replayed."""
        with self._lock:
            if any(request.writes and not request.problem and not request.is_client_known for request in self._open):
                self._lock.wait(MAX_END_WAIT_S)

    @contextmanager
    def streaming(self, request: Request) -> Iterator[None]:
        """Report the writes of the `with` block, which reads or closes the body of an ended request, as unchecked."""
        late = replace(request, writes=[], postgres_names=set(), endings=set(), problem=_LATE_WRITE)
        token = _STREAMING.set(late)  # not among the open requests, because a stream may wait for one of those
        try:
            yield
        finally:
            _STREAMING.reset(token)
            if late.writes:
                with self._lock, self.guarded(late):
                    self._on_end(late)

    def on_statement(self, sql: str, database: Hashable) -> Request | None:
        """Note a statement that is about to run. Returns the current request if it needs a copy of the database now."""
        requests = [] if self._ignores_writes else self._in_progress()
        awaiting = list(filter(None, [self._note_statement(request, sql, database) for request in requests]))
        self._awaiting = awaiting or self._awaiting
        return next(iter(awaiting), None)

    def _note_statement(self, request: Request, sql: str, database: Hashable) -> Request | None:
        request.statements.add(sql)
        _note_transaction_control(request, sql)
        refreshes.note_statement(request, sql)
        if (write := write_in(sql)) is None:
            return _awaiting_copy(request, database) if _USES_TABLE.search(sql) else None
        is_first = not request.writes
        request.writes.append(write)
        request.is_undone = False
        if is_first:
            request.database = database
            is_preamble = write.verb == "INSERT" and bool(self.preambles) and current_origin().source in self.preambles
            if is_preamble and request.delivery is None:
                self._wants_later_copy = request
        elif database != request.database:
            request.problem = request.problem or "it writes to two databases"
        wants_copy = is_first or (self._wants_later_copy is request and len(request.writes) == 2)
        return request if wants_copy and not request.problem else None

    def on_cache_use(self) -> None:
        for request in self._in_progress():
            request.has_used_cache = True

    def on_postgres_statement(self, sql: str, name: str) -> None:
        """Note the database whose tables a statement uses. In a replay, all connections would lead to the same one."""
        for request in self._in_progress() if _USES_TABLE.search(sql) else ():
            request.postgres_names.add(name)
            if len(request.postgres_names) > 1:
                request.problem = request.problem or "it uses two PostgreSQL databases"

    @contextmanager
    def ignoring_writes(self) -> Iterator[None]:
        """Attribute the writes of the `with` block to the test, although a request runs them."""
        self._ignores_writes = True
        try:
            yield
        finally:
            self._ignores_writes = False

    @contextmanager
    def copying(self, request: Request) -> Iterator[None]:
        """Hide the statements of the `with` block, which copies the database for `request`."""
        self.is_copying = True
        try:
            with self.guarded(request):
                yield
            for other in self._awaiting[1:]:
                other.copies += request.copies[-1:]
                other.problem = other.problem or request.problem
        finally:
            self.is_copying, self._awaiting = False, []

    @contextmanager
    def guarded(self, request: Request) -> Iterator[None]:
        """Turn an error of the `with` block into the reason why `request` is not checked."""
        try:
            yield
        except NotChecked as error:
            request.problem = str(error)
        except Exception as error:  # the test must keep its result, whatever has gone wrong
            request.problem = f"recording it failed: {type(error).__name__}: {str(error).partition(chr(10))[0]:.200}"


def _note_transaction_control(request: Request, sql: str) -> None:
    if request.writes and (ending := _ENDING.match(sql)):
        request.endings.add(ending[1].upper())
    if (savepoint := _SAVEPOINT.match(sql)) is None:
        return
    if savepoint["rollback"]:
        request.is_undone |= savepoint["name"] in request.clean_savepoints
    elif request.is_undone or not request.writes:
        request.clean_savepoints.add(savepoint["name"])
    else:
        request.clean_savepoints.discard(savepoint["name"])


def _awaiting_copy(request: Request, database: Hashable) -> Request | None:
    start = request.start
    if start is None or start.copies or start.problem or request.writes:
        return None
    return start if start.database == database else None
