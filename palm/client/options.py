"""Types for the keyword arguments of `job`, `map` and `call`, shared by `Client` and `AsyncClient`."""

from __future__ import annotations

from typing import Literal, Mapping, TypedDict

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
    """The options of `call` and `stream` that do not affect their result type."""

    timeout: float | None
    deadline: float | None
    trace: bytes
    priority: int
    headers: Mapping[str, str] | None
