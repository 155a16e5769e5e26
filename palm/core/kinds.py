"""Describes how the kinds of server, such as `SinkServer` and `ReduceServer`, differ in behaviour.

Each kind is described by a `Kind` object with capability flags, and other modules test those flags instead of comparing
class names. An instance's registry record contains the name of its kind, which is a key of `KINDS`.
"""

from __future__ import annotations

import inspect
from collections.abc import Callable, Mapping
from dataclasses import KW_ONLY, dataclass
from math import inf
from typing import Any, Literal, NamedTuple

from palm.core.delivery.joins import JOINS, Join
from palm.core.limits import MAX_PAYLOAD_BYTES, PAYLOAD_CEILING_BYTES
from palm.core.text.names import check_name
from palm.core.windows import US_PER_S, Window
from palm.errors import BadRequest

Partial = Literal["fail", "skip", "show"]
PARTIALS: tuple[Partial, ...] = ("fail", "skip", "show")


@dataclass(frozen=True, slots=True, kw_only=True)
class ScatterPolicy:
    """How a scatter-gather server handles a message when one of the message's parts fails.

    If `partial` is "fail", the whole message fails with the error of the failed part. If `partial` is "skip", the
    user's `gather` method receives only the results of the other parts. If `partial` is "show", `gather` receives a
    `PartFailed` object in place of the missing result.
    """

    partial: Partial = "fail"
    part_deadline: int | None = None
    """The time limit (ns) for the parts of a scattered message, counted from when the user's `scatter` method returns.
    A part that exceeds the limit fails.
    """


class Timers(NamedTuple):
    """The hooks and settings of a `TimedServer`. `late_us` is larger than any time if `late` is infinite."""

    due: Callable[[Any], object]
    on_due: Callable[[Any], object]
    late_us: int
    idle_s: float | None
    ahead_s: float | None
    has_on_due: bool
    """Whether the class overrides `on_due`. Otherwise its timers only delete states."""


class Traits(NamedTuple):
    """The validated attributes of a server class."""

    kind: Kind
    join: Join = "arrival"
    consume: bool = False
    outputs: tuple[tuple[str, tuple[str, ...]], ...] = ()
    scatter: ScatterPolicy | None = None
    """The policy for failed parts in a scatter-gather server, or None for other kinds of server."""
    every: int = 0
    """How many input messages a reduce server combines into each result, or 0 for a single result at the end of the
    job.
    """
    key: Callable[[Any], object] | None = None
    """The user's function that returns a payload's key, or None if all payloads share one key."""
    max_payload_bytes: int = MAX_PAYLOAD_BYTES
    """The size limit for each result."""
    window: Window | None = None
    time: Callable[[Any], object] | None = None
    """The user's function that returns an event's time. Only a `WindowedServer` or `TimedServer` has one."""
    timers: Timers | None = None


# -- the attributes of server classes ----------------------------------------------------------------------------------


def _plain(kind: Kind, server: object) -> Traits:
    return Traits(kind, outputs=_outputs(server))


def _scatter_gather(kind: Kind, server: object) -> Traits:
    name = type(server).__name__
    wanted, seconds = getattr(server, "partial", "fail"), getattr(server, "part_deadline", None)
    if seconds is not None and (isinstance(seconds, bool) or not isinstance(seconds, int | float) or not seconds > 0):
        raise BadRequest(f"class {name} has part_deadline = {seconds!r}; expected a number of seconds above 0, or None")
    for partial in PARTIALS:
        if partial == wanted:
            policy = ScatterPolicy(partial=partial, part_deadline=None if seconds is None else round(seconds * 1e9))
            return Traits(kind, outputs=_outputs(server), scatter=policy)
    raise BadRequest(f"class {name} has partial = {wanted!r}; expected one of {', '.join(map(repr, PARTIALS))}")


def _reduction(kind: Kind, server: object) -> Traits:
    name, every = type(server).__name__, getattr(server, "every", None)
    if every is not None and (not isinstance(every, int) or isinstance(every, bool) or every < 1):
        raise BadRequest(
            f"class {name} has every = {every!r}; expected a number of messages of at least 1, "
            "or None for one result at the end of the job"
        )
    return Traits(kind, every=every or 0, key=_optional_hook(server, "key"))


def _map_reduction(kind: Kind, server: object) -> Traits:
    name, traits = type(server).__name__, _reduction(kind, server)
    if _optional_hook(server, "map") is None:
        raise BadRequest(f"class {name} has no 'map' method: add def map(self, payload), which returns pairs")
    if traits.key is not None:
        raise BadRequest(f"class {name} has a 'key' method, but its keys are those that 'map' returns: rename 'key'")
    return traits


def _keyed(kind: Kind, server: object) -> Traits:
    return Traits(kind, key=_required_hook(server, "key"))


def _windowed(kind: Kind, server: object) -> Traits:
    window = getattr(server, "window", None)
    if not isinstance(window, Window):
        raise BadRequest(
            f"class {type(server).__name__} has window = {window!r:.80}; set it as in window = palm.Window(60)"
        )
    return Traits(kind, key=_optional_hook(server, "key"), window=window, time=_required_hook(server, "time"))


def _timed(kind: Kind, server: Any) -> Traits:
    name, time = type(server).__name__, _optional_hook(server, "time")
    try:  # the settings are those of a window
        Window(1, late=0 if server.late == inf else server.late, idle=server.idle, ahead=server.ahead)
    except BadRequest as error:
        raise BadRequest(str(error).replace("Window", f"class {name}", 1)) from None
    if time is None and (server.late or server.idle):
        raise BadRequest(f"class {name} sets late or idle, which apply to event times: add def time(self, event)")
    late_us = 2**64 - 1 if server.late == inf else round(server.late * US_PER_S)
    due = _optional_hook(server, "due") or server.due
    timers = Timers(due, server.on_due, late_us, server.idle, server.ahead, _is_user_defined(server, "on_due"))
    return Traits(kind, key=_required_hook(server, "key"), time=time, timers=timers)


def _optional_hook(server: object, name: str) -> Callable[[Any], object] | None:
    hook = getattr(server, name, None)
    if inspect.iscoroutinefunction(hook):
        raise BadRequest(f"class {type(server).__name__} has an async {name} method: {name} must be a plain function")
    return hook if callable(hook) and _is_user_defined(server, name) else None


def _required_hook(server: object, name: str) -> Callable[[Any], object]:
    hook = _optional_hook(server, name)
    if hook is None:
        raise BadRequest(f"class {type(server).__name__} has no {name!r} method: add def {name}(self, event)")
    return hook


def _sink(kind: Kind, server: object) -> Traits:
    wanted = getattr(server, "join", "arrival")
    for join in JOINS:
        if join == wanted:
            return Traits(kind, join, bool(getattr(server, "consume", False)))
    raise BadRequest(
        f"class {type(server).__name__} has join = {wanted!r}; expected one of {', '.join(map(repr, JOINS))}"
    )


def _max_payload_bytes(server: object) -> int:
    limit = getattr(server, "max_payload_bytes", MAX_PAYLOAD_BYTES)
    if not isinstance(limit, int) or isinstance(limit, bool) or not 1 <= limit <= PAYLOAD_CEILING_BYTES:
        raise BadRequest(
            f"class {type(server).__name__} has max_payload_bytes = {limit!r:.80}; "
            f"expected a whole number from 1 to {PAYLOAD_CEILING_BYTES}"
        )
    return limit


def _outputs(server: object) -> tuple[tuple[str, tuple[str, ...]], ...]:
    declared = getattr(server, "outputs", {})
    if not isinstance(declared, Mapping) or any(isinstance(names, str) for names in declared.values()):
        raise BadRequest(
            f"class {type(server).__name__} has outputs = {declared!r:.200}; "
            "list the output names of each function, as in {'sort': ['even', 'odd']}"
        )
    return tuple(
        (check_name("function", function), tuple(check_name("output", output) for output in names))
        for function, names in declared.items()
    )


def _is_user_defined(server: object, name: str) -> bool:
    """Whether the attribute was defined by the user rather than by PALM's base class."""
    owner = next((kind for kind in type(server).__mro__ if name in vars(kind)), object)
    return owner is not object and owner.__module__.partition(".")[0] != "palm"


# -- the kinds ---------------------------------------------------------------------------------------------------------


@dataclass(frozen=True, slots=True)
class Kind:
    """The capabilities of one kind of server."""

    name: str
    """The name of the base class in `palm.server`."""
    _: KW_ONLY
    parallel: bool = False
    """Whether the server's elected leader receives all messages and distributes them to workers. If false, the election
    only chooses the primary replica of the server's key-value store.
    """
    splits: bool = False
    """Whether a route may branch after this server."""
    names_branches: bool = False
    """Whether the server's functions may choose which branch of the route a result is sent to."""
    is_sink: bool = False
    """Whether all messages of a job go to the same instance, so that the branches of a route can be joined at this
    server.
    """
    reduces: bool = False
    """Whether the server's functions are reduce functions, which combine two payloads into one. A server with reduce
    functions may be used to join the branches of a route.
    """
    maps: bool = False
    """Whether the reduce functions combine the values of the pairs that the `map` hook produces."""
    stateful: bool = False
    """Whether the server's functions receive a saved state along with each event. The state is stored in the journal,
    the database that records the progress of named jobs.
    """
    runs_directly: bool = False
    """Whether the server can run a direct job, whose workers read and write the files."""
    hooks: tuple[str, ...] = ()
    """The names of the methods that only PALM itself calls, such as `key`. Clients cannot call these hook methods as
    remote functions. Other kinds of server may use the same names for ordinary functions.
    """
    read: Callable[[Kind, object], Traits] = _plain
    """Validates a server's attributes at start-up, and raises `BadRequest` if one is invalid."""

    @property
    def published_name(self) -> str:
        """The name in the registry. To callers, a map-reduce is a plain reduction, and a timed server a keyed one."""
        return {"MapReduceServer": "ReduceServer", "TimedServer": "KeyedServer"}.get(self.name, self.name)


KINDS = {
    kind.name: kind
    for kind in (
        Kind("RegisteredServer", runs_directly=True),
        Kind("ButterflyServer", parallel=True, splits=True, runs_directly=True),
        Kind("ScatterGatherServer", parallel=True, splits=True, hooks=("scatter", "gather"), read=_scatter_gather),
        Kind("ReduceServer", parallel=True, reduces=True, hooks=("key",), read=_reduction),
        Kind(
            "MapReduceServer",
            parallel=True,
            reduces=True,
            maps=True,
            runs_directly=True,
            hooks=("map",),
            read=_map_reduction,
        ),
        Kind("SourceServer", splits=True, names_branches=True, runs_directly=True),
        Kind("SinkServer", is_sink=True, read=_sink),
        Kind("KeyedServer", stateful=True, hooks=("key",), read=_keyed),
        Kind("WindowedServer", stateful=True, hooks=("key", "time"), read=_windowed),
        Kind("TimedServer", stateful=True, hooks=("key", "time", "due", "on_due"), read=_timed),
    )
}

SELF_ROUTING_KINDS = frozenset(name for name, kind in KINDS.items() if kind.parallel or kind.is_sink or kind.stateful)
"""The kinds of server that choose the instance for a message themselves, and so offer no slots."""


def kind_named(name: str) -> Kind:
    """Return the kind of server with this name. An unknown name, such as one from a later release, gives a kind with no
    special capabilities.
    """
    return KINDS.get(name) or Kind(name)


def kind_of(server: object) -> Kind:
    """Return the kind of a server object or class. A method or other value named `kind` does not hide its base's."""
    owners = (server, *(server if isinstance(server, type) else type(server)).__mro__)
    names = (getattr(owner, "kind", None) for owner in owners)
    return kind_named(next((name for name in names if isinstance(name, str)), type(server).__name__))


def traits_of(server: object) -> Traits:
    """Validate the class attributes of a server object and return them. Raises `BadRequest` if one is invalid."""
    kind = kind_of(server)
    return kind.read(kind, server)._replace(max_payload_bytes=_max_payload_bytes(server))


def process_count(workers: int, *, parallel: bool) -> int:
    """Return how many processes the `--workers` option starts. A server that distributes work to several workers needs
    one extra process as their leader.
    """
    return workers + 1 if parallel and workers > 1 else workers
