"""Records the writes and requests of a scenario's servers and programs, and how an `intercept` step can select each."""

from __future__ import annotations

import re
from collections import defaultdict
from collections.abc import Callable, Collection, Iterator
from contextlib import contextmanager
from dataclasses import dataclass
from functools import partial
from pathlib import Path
from typing import Any, NamedTuple

from palm.core.route import RouteText, parse_route
from palm.core.store_data.protocol import FUNCTION as STORE_FUNCTION
from palm.core.store_data.protocol import WRITES
from palm.messaging.steps import Wake
from palm.runtime.user_code.process_context import ProcessContext
from palm.scenario.run.services import has_text, instance_of
from palm.server.nested import Nested
from palm.sim.cluster import Cluster
from palm.sim.places import Place, following_places, is_lasting_write, may_write, place_of
from palm.sim.timeline.targets import is_transaction_control
from palm.sim.user_code.concurrency.callers import current_thread_or_task
from palm.sim.user_code.effects import REQUEST_KINDS, SQL_KINDS, Effect, Phase
from palm.sim.user_code.unsupported.real_io import RealIO
from palm.wire.store import read_request

_STORE_WRITES = "writes to the store"
_CALLS = "calls to other PALM functions"
_NATIVE_WRITES = "writes that a library makes from C"

_WORD = re.compile(r"\w+")
_METHOD_AND_HOST = re.compile(r"\w+( https?://[^/\s]+)?")
_NO_CHANGE = re.compile(r"(raised|error|connection refused|no reply|0 rows|[45]\d\d)\b.*|([A-Z]+ )?(0 )?0|nil|\[\]")
"""The outcomes of operations that probably changed or found nothing. They only decide which of them gets the fault."""
_EMPTY_STREAMS = re.compile(r"\{\}|\[(\[\S+, \[\]\](, )?)+\]|\{(\S+: \[\](, )?)+\}|\[\S+, \[\](, \[\])?\]")
"""The same for `XREADGROUP` and `XAUTOCLAIM`, whose replies name the streams or a cursor even if there is no entry."""


class Location(NamedTuple):
    """The place of a write, and the values by which an `intercept` step can select it."""

    server: str
    """The name of a server, or the id of a program."""
    function: str
    """The function of the message, or "" in hooks and background threads."""
    place: Place
    operation: str
    """The beginning of the effect's description, such as `COMMIT` or `POST https://bank`."""


@dataclass(eq=False, slots=True)
class Write:
    """A write, or a request to a service."""

    location: Location
    message: object
    """Identifies the attempt at a message. Background work of one process counts as one message."""
    thread: object
    subject: object = None
    """Identifies the message in all its attempts, or is None in programs and background work."""
    is_request: bool = False
    is_in_program: bool = False
    is_in_start: bool = False
    began_ns: int = 0
    start: int = 0
    """Like `position`, for an `intercept` that counts the effects as they begin."""
    has_finished: bool = False
    has_changes: bool = False
    at_ns: int = 0
    position: int = 0
    """How many effects of its server an `intercept` had seen, including this one, or 0 if it cannot see this one."""


class WriteLog:
    """Watches a run without changing it. Implements `palm.scenario.run.simulation.Watcher`.

    Attributes:
        writes: The servers' lasting writes in the order in which they finished, followed by those that never did.
        program_writes: The same for the programs.
        operations: All writes and requests, lasting or not, in the order in which they began.
        unreachable: The kinds of write that the run had, and that are not effects.
    """

    def __init__(self, programs: Collection[str] = ()) -> None:
        self._programs = programs

    @contextmanager
    def watch(self, cluster: Cluster, folder: Path | None) -> Iterator[None]:
        self.writes: list[Write] = []
        self.program_writes: list[Write] = []
        self.operations: list[Write] = []
        self.unreachable: set[str] = set()
        self._cluster = cluster
        self._descriptions: defaultdict[str, list[str]] = defaultdict(list)
        self._begun: defaultdict[str, list[tuple[str, str]]] = defaultdict(list)
        self._unfinished: dict[Effect, Write] = {}
        self._open_changes: set[object] = set()
        self._has_script_begun = False
        cluster.world.observers.append(self._observe)
        cluster.on_context = lambda context: context.get_or_create(Nested, self._watched_client)
        real_io = RealIO()
        real_io.versions.folder = folder
        with following_places(), real_io:
            yield
        if real_io.found or real_io.versions.find_changed():
            self.unreachable.add(_NATIVE_WRITES)
        for effect, write in self._unfinished.items():
            if may_write(effect) and not effect.is_in_transaction:
                self._add_lasting(write)

    def on_script_begun(self) -> None:
        self._has_script_begun = True

    def nth(self, write: Write) -> int:
        """Return the `nth` of an `intercept` at 0 s that selects the write by its operation, or 0 if none can."""
        seen = self._descriptions[write.location.server][: write.position]
        return sum(has_text(description, write.location.operation) for description in seen)

    def nth_begun(self, write: Write, *, only_requests: bool) -> int:
        """Like `nth`, for a step with `phase: before`. One that refuses counts only requests."""
        seen = self._begun[write.location.server][: write.start]
        descriptions = [description for kind, description in seen if kind in REQUEST_KINDS or not only_requests]
        return sum(has_text(description, write.location.operation) for description in descriptions)

    def _observe(self, effect: Effect, phase: Phase) -> None:
        owner = owner_of(effect, self._cluster)
        if owner not in self._cluster.instances and owner not in self._programs:
            return
        if phase == "before":
            self._begin(effect, owner)
        else:
            self._finish(effect, owner)

    def _begin(self, effect: Effect, server: str) -> None:
        # Without this observer, nothing that begins before the script would be an effect, even if it ends later.
        effect.is_hidden = not self._has_script_begun
        if not effect.is_hidden:
            self._begun[server].append((effect.kind, effect.description))
        is_request = effect.kind in REQUEST_KINDS
        if not effect.writes and not is_request:
            return
        location, message = location_of(effect, server), effect.message
        is_in_program = instance_of(effect, self._cluster) is None
        # A library's decorator, such as `@atomic`, commits when none of the user's lines is running.
        is_in_library = not effect.is_journal and (message or effect.stack)
        # A named job commits, and PALM's own sinks write, in threads that have none of the program's lines.
        if not location.operation or not (location.place.callers or is_in_library or is_in_program):
            return
        attempt = message and (message.header.job, message.sequence, message.attempt)
        write = self._unfinished[effect] = Write(
            location,
            (effect.process, attempt),
            current_thread_or_task(),
            subject=message and (message.header.job, message.sequence, message.id),
            is_request=is_request,
            is_in_program=is_in_program,
            is_in_start=is_starting(effect, self._cluster),
            began_ns=effect.process.kernel.now,
            start=0 if effect.is_hidden else len(self._begun[server]),
        )
        if not _is_incidental(effect):
            self.operations.append(write)

    def _finish(self, effect: Effect, server: str) -> None:
        position = 0
        if not effect.is_hidden:
            self._descriptions[server].append(effect.description)
            position = len(self._descriptions[server])
        write = self._unfinished.pop(effect, None)
        if write is None:
            return
        write.has_finished, write.position, write.at_ns = True, position, effect.process.kernel.now
        write.has_changes = _has_changes(effect)
        if not may_write(effect):
            return
        if not is_lasting_write(effect):
            if write.has_changes and write.location.operation.upper() != "BEGIN":
                self._open_changes.add(write.message)
            return
        if effect.kind in SQL_KINDS and effect.is_in_transaction:
            write.has_changes &= write.message in self._open_changes
            self._open_changes.discard(write.message)
        self._add_lasting(write)

    def _add_lasting(self, write: Write) -> None:
        writes = self.program_writes if write.is_in_program else self.writes
        writes.append(write)

    def _watched_client(self, context: ProcessContext) -> Nested:
        nested = Nested(context)
        core = nested.core
        core.call, core.caller.is_intercepted = partial(self._note_call, core.call), True
        core.start_job = partial(self._note_job, core.start_job)  # type: ignore[method-assign]  # only in this client
        return nested

    def _note_call(
        self, call: Callable[..., Any], wake: Wake, route: RouteText, payload: Any, *args: Any, **options: Any
    ) -> Any:
        if parse_route(route)[0].function != STORE_FUNCTION:
            self.unreachable.add(_CALLS)
        elif read_request(payload).op in WRITES:
            self.unreachable.add(_STORE_WRITES)
        return call(wake, route, payload, *args, **options)

    def _note_job(self, start_job: Callable[..., Any], *args: Any, **options: Any) -> Any:
        self.unreachable.add(_CALLS)
        return start_job(*args, **options)


def _has_changes(effect: Effect) -> bool:
    if effect.kind == "redis" and _EMPTY_STREAMS.fullmatch(effect.outcome):
        return False
    return not _NO_CHANGE.fullmatch(effect.outcome)


def _is_incidental(effect: Effect) -> bool:
    """Whether a fault at a neighbouring statement has the same effect as one at this, such as at a `BEGIN`."""
    if effect.is_journal and not effect.writes:
        return True
    return effect.kind in SQL_KINDS and is_transaction_control(effect, excluding=("COMMIT",))


def owner_of(effect: Effect, cluster: Cluster) -> str:
    """Return the name by which an `intercept` selects the server or the program that performs an effect."""
    instance = instance_of(effect, cluster)
    return effect.process.name.partition("/")[0] if instance is None else instance.server


def is_starting(effect: Effect, cluster: Cluster) -> bool:
    """Whether a server's instance performs an effect before it serves, as in its constructor or `on_start`."""
    instance = instance_of(effect, cluster)
    if instance is None or effect.message is not None:
        return False
    return not cluster.is_serving(instance) and not instance.is_draining


def location_of(effect: Effect, server: str) -> Location:
    function = "" if effect.message is None else effect.message.header.target.function
    operation = (_METHOD_AND_HOST if effect.kind == "http" else _WORD).search(effect.description)
    return Location(server, function, place_of(effect), operation[0] if operation else "")
