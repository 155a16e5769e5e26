"""Parses the names of links (`zone:a <-> registry`) and of processes (`one(worker)`) in scenarios.

`palm.scenario.references` checks that the names exist, after the whole file has been read.
"""

from __future__ import annotations

import re
from dataclasses import dataclass
from typing import Mapping

from palm.core.text.names import is_name
from palm.sim.network import Ends

LOCAL = Ends("local", "local", True)
"""`local`: the links between processes on the same host. Faults never affect them."""

REGISTRY = "registry"
"""The host of the registry. It can be an end of a link, and is in no zone."""


@dataclass(frozen=True, slots=True)
class Servers:
    """`worker`: all instances of the server."""

    server: str


@dataclass(frozen=True, slots=True)
class InstanceOf:
    """`worker[1]`: one instance, counted from 0."""

    server: str
    index: int


@dataclass(frozen=True, slots=True)
class OnHost:
    """`two`: every instance on that host."""

    host: str


@dataclass(frozen=True, slots=True)
class InZone:
    """`zone:a`: every instance on the zone's hosts."""

    zone: str


@dataclass(frozen=True, slots=True)
class OneOf:
    """`one(worker)`: a random live instance of the server. The choice depends on the seed and the step's id."""

    server: str


@dataclass(frozen=True, slots=True)
class HalfOf:
    """`half(worker)`: half of the server's live instances. `half(hosts)`: half of all hosts. The number is rounded
    down, but is at least one.
    """

    of: str


@dataclass(frozen=True, slots=True)
class LeaderOf:
    """`leader(worker)`: the instance of the server that was elected last."""

    server: str


@dataclass(frozen=True, slots=True)
class Subject:
    """`that`: the instance at which the step's triggering event occurred."""


@dataclass(frozen=True, slots=True)
class SameAs:
    """`step:die`: the processes that the step `die` acted on."""

    step: str


@dataclass(frozen=True, slots=True)
class TheRegistry:
    """`registry`: all of its members. `registry.leader`: the leader. `registry[1]`: one member, counted from 0."""

    leader: bool = False
    member: int | None = None

    @property
    def is_one(self) -> bool:
        """Whether the target is a single registry member."""
        return self.leader or self.member is not None


@dataclass(frozen=True, slots=True)
class Named:
    """A plain name, which `references` resolves to a server or a host."""

    name: str


Target = Servers | InstanceOf | OnHost | InZone | OneOf | HalfOf | LeaderOf | Subject | SameAs | TheRegistry | Named

_NAME = r"[A-Za-z0-9_-]{1,128}"
_LINK = re.compile(r"\s*(\S+)\s+(<->|->)\s+(\S+)\s*")
_CALL = re.compile(rf"([a-z]+)\(({_NAME})\)")
_INDEX = re.compile(rf"({_NAME})\[(0|[1-9]\d{{0,5}})\]")

LINK_PATTERN = r"^\s*\S+\s+(<->|->)\s+\S+\s*$"
TARGET_PATTERN = (
    rf"^(that|registry\.leader|(zone|step):{_NAME}|(one|half|leader)\({_NAME}\)|{_NAME}(\[(0|[1-9]\d{{0,5}})\])?)$"
)
"""A pattern for targets, for the schema."""

_CALLS: Mapping[str, type[OneOf | HalfOf | LeaderOf]] = {"one": OneOf, "half": HalfOf, "leader": LeaderOf}


def parse_between(text: str) -> Ends:
    """Parse a link such as `a -> b`, or the word `local`."""
    return LOCAL if text == "local" else parse_link(text)


def parse_link(text: str) -> Ends:
    """Parses `a -> b`, `a <-> b`, `zone:x <-> zone:y`, `* <-> registry`. Raises ValueError with a hint."""
    match = _LINK.fullmatch(text)
    if match is None:
        raise ValueError("write two ends with ' -> ' or ' <-> ' between them, as one -> two")
    left, arrow, right = match[1], match[2], match[3]
    if left == right and left != "*" and not left.startswith("zone:"):
        raise ValueError(f"both ends are {left!r}, but traffic within a host does not use a link")
    _check_end(left)
    _check_end(right)
    return Ends(left, right, arrow == "<->")


def parse_target(text: str) -> Target:
    """Parse the target of an action. Raises ValueError with a hint."""
    if text == "that":
        return Subject()
    if text in (REGISTRY, f"{REGISTRY}.leader"):
        return TheRegistry(leader=text != REGISTRY)
    prefix, colon, rest = text.partition(":")
    if colon:
        if prefix not in ("zone", "step") or not is_name(rest):
            raise ValueError("the forms with a colon are zone:NAME and step:ID")
        return InZone(rest) if prefix == "zone" else SameAs(rest)
    if call := _CALL.fullmatch(text):
        if call[1] not in _CALLS:
            raise ValueError("the forms with parentheses are one(SERVER), leader(SERVER), half(SERVER) and half(hosts)")
        return _CALLS[call[1]](call[2])
    if index := _INDEX.fullmatch(text):
        if index[1] == REGISTRY:
            return TheRegistry(member=int(index[2]))
        return InstanceOf(index[1], int(index[2]))
    if not is_name(text):
        raise ValueError(
            "write a server, SERVER[INDEX], one(SERVER), half(SERVER), a host, zone:NAME, registry, registry.leader, "
            "registry[INDEX], that, or step:ID"
        )
    return Named(text)


def members_meant(end: str) -> TheRegistry | None:
    """Return the registry members named by this end of a link, or None for hosts, zones and `*`."""
    if end in (REGISTRY, f"{REGISTRY}.leader"):
        return TheRegistry(leader=end != REGISTRY)
    index = _INDEX.fullmatch(end)
    return TheRegistry(member=int(index[2])) if index and index[1] == REGISTRY else None


def covers(link: Ends, other: Ends, zones: Mapping[str, str] | None) -> bool:
    """Return whether `link` includes all links of `other`. `zones` maps hosts to zones. If `zones` is None, any host
    may be in any zone.
    """

    def within(end: str, of: str) -> bool:
        if of.startswith("zone:") and not end.startswith(("zone:", "*")):
            return members_meant(end) is None and (zones is None or zones.get(end) == of.removeprefix("zone:"))
        return of in (end, "*") or (of == REGISTRY and members_meant(end) is not None)

    return all(
        any(within(src, here) and within(dst, there) for here, there in _directions(link))
        for src, dst in _directions(other)
    )


def _directions(link: Ends) -> list[tuple[str, str]]:
    return [(link.src, link.dst), *([(link.dst, link.src)] if link.both else [])]


def _check_end(text: str) -> None:
    if text != "*" and members_meant(text) is None and not is_name(text.removeprefix("zone:")):
        raise ValueError(
            f"{text!r:.80} is not an end of a link: write a host, zone:NAME, registry, registry.leader, "
            "registry[INDEX] or *"
        )
