"""Records the lasting writes and the sends of a scenario's servers, and how an `intercept` step can select each."""

from __future__ import annotations

import re
from collections import defaultdict
from collections.abc import Callable, Iterator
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
from palm.sim.user_code.concurrency.callers import current_thread_or_task
from palm.sim.user_code.effects import SQL_KINDS, Effect, Phase
from palm.sim.user_code.unsupported.real_io import RealIO
from palm.wire.store import read_request

_STORE_WRITES = "writes to the store"
_CALLS = "calls to other PALM functions"
_NATIVE_WRITES = "writes that a library makes from C"

_WORD = re.compile(r"\w+")
_METHOD_AND_HOST = re.compile(r"\w+( https?://[^/\s]+)?")
_NO_CHANGE = re.compile(r"(raised|error|connection refused|no reply|0 rows|[45]\d\d)\b.*|([A-Z]+ )?(0 )?0|nil|\[\]")
"""The outcomes of writes that probably changed nothing. They only decide which of a line's writes gets the kill."""


class Location(NamedTuple):
    """The place of a write, and the values by which an `intercept` step can select it."""

    server: str
    function: str
    """The function of the message, or "" in hooks and background threads."""
    place: Place
    operation: str
    """The beginning of the effect's description, such as `COMMIT` or `POST https://bank`."""


@dataclass(eq=False, slots=True)
class Write:
    location: Location
    message: object
    """Identifies the attempt at a message. Background work of one process counts as one message."""
    thread: object
    has_finished: bool = False
    has_changes: bool = False
    at_ns: int = 0
    position: int = 0
    """How many effects of its server an `intercept` had seen, including this one, or 0 if it cannot see this one."""


class WriteLog:
    """Watches a run without changing it. Implements `palm.scenario.run.simulation.Watcher`.

    Attributes:
        writes: The writes in the order in which they finished, followed by those that never did.
        unreachable: The kinds of write that the run had, and that are not effects.
    """

    @contextmanager
    def watch(self, cluster: Cluster, folder: Path | None) -> Iterator[None]:
        self.writes: list[Write] = []
        self.unreachable: set[str] = set()
        self._cluster = cluster
        self._descriptions: defaultdict[str, list[str]] = defaultdict(list)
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
                self.writes.append(write)

    def on_script_begun(self) -> None:
        self._has_script_begun = True

    def nth(self, write: Write) -> int:
        """Return the `nth` of an `intercept` at 0 s that selects the write by its operation, or 0 if none can."""
        seen = self._descriptions[write.location.server][: write.position]
        return sum(has_text(description, write.location.operation) for description in seen)

    def _observe(self, effect: Effect, phase: Phase) -> None:
        instance = instance_of(effect, self._cluster)
        if instance is None:
            return
        if phase == "before":
            self._begin(effect, instance.server)
        else:
            self._finish(effect, instance.server)

    def _begin(self, effect: Effect, server: str) -> None:
        # Without this observer, nothing that begins before the script would be an effect, even if it ends later.
        effect.is_hidden = not self._has_script_begun
        if not effect.writes and effect.kind != "postgres":  # its statements are known only later
            return
        location, message = location_of(effect, server), effect.message
        # A library's decorator, such as `@atomic`, commits when none of the user's lines is running.
        is_in_library = not effect.is_journal and (message or effect.stack)
        if location.operation and (location.place.callers or is_in_library):
            attempt = message and (message.header.job, message.sequence, message.attempt)
            self._unfinished[effect] = Write(location, (effect.process, attempt), current_thread_or_task())

    def _finish(self, effect: Effect, server: str) -> None:
        position = 0
        if not effect.is_hidden:
            self._descriptions[server].append(effect.description)
            position = len(self._descriptions[server])
        write = self._unfinished.pop(effect, None)
        if write is None or not may_write(effect):
            return
        write.has_finished, write.position, write.at_ns = True, position, effect.process.kernel.now
        write.has_changes = not _NO_CHANGE.fullmatch(effect.outcome)
        if not is_lasting_write(effect):
            if write.has_changes and write.location.operation.upper() != "BEGIN":
                self._open_changes.add(write.message)
            return
        if effect.kind in SQL_KINDS and effect.is_in_transaction:
            write.has_changes &= write.message in self._open_changes
            self._open_changes.discard(write.message)
        self.writes.append(write)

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


def location_of(effect: Effect, server: str) -> Location:
    function = "" if effect.message is None else effect.message.header.target.function
    operation = (_METHOD_AND_HOST if effect.kind == "http" else _WORD).search(effect.description)
    return Location(server, function, place_of(effect), operation[0] if operation else "")
