"""Types and validation for the keyword arguments of `job`, `map` and `call`, shared by `Client` and `AsyncClient`."""

from __future__ import annotations

from typing import Any, Literal, Mapping, TypedDict

from msgspec import Struct

from palm.core.limits import MAX_PRIORITY
from palm.errors import BadRequest
from palm.messaging.origin import Origin

MAX_LISTED = 1_000_000
"""The largest `limit` that `tasks` accepts."""

MAX_AFFINITY_LENGTH = 1_024
"""The most characters in an affinity key, which must also fit into an HTTP header."""

Errors = Literal["raise", "yield", "skip"]
"""How a job reports failed messages: see `Client.job`."""


class JobOptions(TypedDict, total=False):
    """The options of `job` that do not affect its result type."""

    ordered: bool
    deadline: float | None
    at_most_once: bool
    window: int | None
    trace: bytes
    priority: int
    headers: Mapping[str, str] | None
    session: str


class MapOptions(TypedDict, total=False):
    """The options of `map` that do not affect its result type."""

    ordered: bool
    timeout: float | None
    progress: bool
    priority: int
    headers: Mapping[str, str] | None


class CallOptions(TypedDict, total=False):
    """The keyword arguments of the `call` and `stream` methods that do not affect the return type of these methods."""

    timeout: float | None
    deadline: float | None
    trace: bytes
    priority: int
    headers: Mapping[str, str] | None
    affinity: str | None


class CallSpec(Struct, frozen=True):
    """The validated options of one call, which travel as one value to the job that carries it. See `Client.call`."""

    timeout: float | None = None
    deadline: float | None = None
    trace: bytes = b""
    priority: int = 0
    headers: Mapping[str, str] | None = None
    returns: Any = None
    origin: Origin | None = None
    affinity: str | None = None

    def __post_init__(self) -> None:
        # This code delays every call, so it skips the options that have their default values.
        if self.timeout is not None:
            check_seconds("timeout", self.timeout)
        if self.deadline is not None:
            check_seconds("deadline", self.deadline)
        if type(self.trace) is not bytes or self.trace:
            check_trace(self.trace)
        if self.priority or type(self.priority) is not int:
            check_priority(self.priority)


def check_seconds(name: str, value: float | None) -> float | None:
    """Return `value` if it is a positive number of seconds or None, and raise `BadRequest` otherwise."""
    try:
        is_valid = value is None or 0 < value < 1e9
    except TypeError:  # a string (from an environment variable, say) or a timedelta
        is_valid = False
    if not is_valid:
        raise BadRequest(f"{name} is {value!r:.80}; it must be a number of seconds above 0 and below 1e9, or None")
    return value


def check_count(name: str, value: int, maximum: int) -> int:
    """Return `value` if it is an integer from 1 to `maximum`, and raise `BadRequest` otherwise."""
    if not isinstance(value, int) or isinstance(value, bool) or not 1 <= value <= maximum:
        raise BadRequest(f"{name} is {value!r:.80}; it must be a whole number from 1 to {maximum}")
    return value


def check_trace(trace: bytes) -> bytes:
    """Return `trace` if it is a 16-byte trace id or empty, and raise `BadRequest` otherwise."""
    if not isinstance(trace, bytes) or len(trace) not in (0, 16):
        raise BadRequest(f"trace is {trace!r:.80}; it must be 16 bytes long, or empty")
    return trace


def encode_affinity(affinity: str) -> bytes:
    """Return an affinity key as bytes. Raises `BadRequest` if it is invalid."""
    if not isinstance(affinity, str) or not 1 <= len(affinity) <= MAX_AFFINITY_LENGTH:
        raise BadRequest(
            f"affinity is {affinity!r:.80}; it must be a string of 1 to {MAX_AFFINITY_LENGTH} characters, or None"
        )
    return affinity.encode(errors="surrogatepass")


def refuse_affinity(affinity: object) -> None:
    """Raise `BadRequest` if a job was given an affinity key."""
    if affinity is not None:
        raise BadRequest("a job cannot have affinity, because it is spread over all instances: use call or stream")


def check_priority(priority: int) -> int:
    """Return `priority` if it is in range, and raise `BadRequest` otherwise."""
    if type(priority) is bool or not isinstance(priority, int) or abs(priority) > MAX_PRIORITY:
        raise BadRequest(f"priority is {priority!r:.80}; it must be an integer from -{MAX_PRIORITY} to {MAX_PRIORITY}")
    return int(priority)
