"""Parses the expressions with which scenarios select network links (`zone:a <-> registry`) and processes
(`one(worker)`).

After the whole file has been read, `palm.scenario.references` checks that the hosts and servers that the scenario names
exist.
"""

from __future__ import annotations

import re
from dataclasses import dataclass
from typing import Mapping

from palm.core.text.names import is_name
from palm.sim.network import Ends
from palm.sim.rules import SERVICE_PREFIX

LOCAL = Ends("local", "local", True)
"""The value of the keyword `local`, which selects the connections between processes on the same host. Network faults
never affect connections within a host.
"""

REGISTRY = "registry"
"""The name of the host that runs the registry (etcd). This host can be one end of a network link, but does not belong
to any zone.
"""


@dataclass(frozen=True, slots=True)
class InstanceOf:
    """A fault target that selects one instance of a server by its zero-based index, written as `worker[1]`."""

    server: str
    index: int


@dataclass(frozen=True, slots=True)
class InZone:
    """A fault target that selects every server instance in one zone (a group of hosts), written as `zone:a`."""

    zone: str


@dataclass(frozen=True, slots=True)
class OneOf:
    """A fault target that selects one running instance of a server at random, written as `one(worker)`.

    The random choice is determined by the run's seed and the id of the script step.
    """

    server: str


@dataclass(frozen=True, slots=True)
class HalfOf:
    """A fault target that selects half of a server's running instances, written as `half(worker)`, or half of all
    hosts, written as `half(hosts)`.

    The number selected is rounded down, but is at least one.
    """

    group: str


@dataclass(frozen=True, slots=True)
class LeaderOf:
    """A fault target that selects a server's most recently elected leader, written as `leader(worker)`."""

    server: str


@dataclass(frozen=True, slots=True)
class TriggeringInstance:
    """A fault target that selects the server instance whose event triggered the fault, written as `that`."""


@dataclass(frozen=True, slots=True)
class SameAs:
    """A fault target that selects the same processes as an earlier step of the script, written as `step:ID`."""

    step: str


@dataclass(frozen=True, slots=True)
class RegistryMembers:
    """A fault target that selects members of the registry (etcd).

    The name `registry` selects all etcd members, `registry.leader` selects the leader, and `registry[1]` selects one
    member by its zero-based index.
    """

    leader: bool = False
    member: int | None = None

    @property
    def is_single_member(self) -> bool:
        """Whether the target is a single registry member."""
        return self.leader or self.member is not None


@dataclass(frozen=True, slots=True)
class ServerOrHost:
    """A fault target written as a plain name, which may refer to either a server or a host."""

    name: str


Target = InstanceOf | InZone | OneOf | HalfOf | LeaderOf | TriggeringInstance | SameAs | RegistryMembers | ServerOrHost

_NAME = r"[A-Za-z0-9_-]{1,128}"
_LINK = re.compile(r"\s*(\S+)\s+(<->|->)\s+(\S+)\s*")
_CALL = re.compile(rf"([a-z]+)\(({_NAME})\)")
_INDEX = re.compile(rf"({_NAME})\[(0|[1-9]\d{{0,5}})\]")

LINK_PATTERN = r"^\s*\S+\s+(<->|->)\s+\S+\s*$"
TARGET_PATTERN = (
    rf"^(that|registry\.leader|(zone|step):{_NAME}|(one|half|leader)\({_NAME}\)|{_NAME}(\[(0|[1-9]\d{{0,5}})\])?)$"
)
"""The regular expression that fault targets must match in the JSON Schema of scenario files."""

_CALLS: Mapping[str, type[OneOf | HalfOf | LeaderOf]] = {"one": OneOf, "half": HalfOf, "leader": LeaderOf}


def parse_between(text: str) -> Ends:
    """Parse a network link such as `a -> b`, or the keyword `local` for connections within a host."""
    return LOCAL if text == "local" else parse_link(text)


def parse_link(text: str) -> Ends:
    """Parse an expression that selects network links, such as `a -> b`, `zone:x <-> zone:y` or `* <-> registry`.

    Raises ValueError with a hint if the expression is invalid.
    """
    match = _LINK.fullmatch(text)
    if match is None:
        raise ValueError("write the link's two ends with ' -> ' or ' <-> ' between them, such as one -> two")
    left, arrow, right = match[1], match[2], match[3]
    if left == right and left != "*" and not left.startswith("zone:"):
        raise ValueError(f"both ends are {left!r}, but traffic within a host does not use a link")
    for end in (left, right):
        if end != "*" and registry_members_of(end) is None and not is_name(end.removeprefix("zone:")):
            raise ValueError(
                f"{end!r:.80} is not an end of a link: write a host, zone:NAME, registry, registry.leader, "
                "registry[INDEX] or *"
            )
    return Ends(left, right, arrow == "<->")


def parse_target(text: str) -> Target:
    """Parse an expression that selects the processes affected by a fault, such as `worker[1]` or `one(worker)`.

    Raises ValueError with a hint if the expression is invalid.
    """
    if text == "that":
        return TriggeringInstance()
    if members := registry_members_of(text):
        return members
    prefix, colon, rest = text.partition(":")
    if colon:
        if prefix not in ("zone", "step") or not is_name(rest):
            raise ValueError("a target that contains a colon must be zone:NAME or step:ID")
        return InZone(rest) if prefix == "zone" else SameAs(rest)
    if call := _CALL.fullmatch(text):
        if call[1] not in _CALLS:
            raise ValueError(
                "a target with parentheses must be one(SERVER), leader(SERVER), half(SERVER) or half(hosts)"
            )
        return _CALLS[call[1]](call[2])
    if index := _INDEX.fullmatch(text):
        return InstanceOf(index[1], int(index[2]))
    if not is_name(text):
        raise ValueError(
            "write a server, SERVER[INDEX], one(SERVER), half(SERVER), a host, zone:NAME, registry, registry.leader, "
            "registry[INDEX], that, or step:ID"
        )
    return ServerOrHost(text)


def registry_members_of(end: str) -> RegistryMembers | None:
    """Return the etcd members named by one endpoint of a network link in a scenario. Return None if the endpoint is a
    host, a zone or `*`.
    """
    if end in (REGISTRY, f"{REGISTRY}.leader"):
        return RegistryMembers(leader=end != REGISTRY)
    index = _INDEX.fullmatch(end)
    return RegistryMembers(member=int(index[2])) if index and index[1] == REGISTRY else None


def covers(link: Ends, other: Ends, zones: Mapping[str, str] | None) -> bool:
    """Return whether every network link that `other` selects is also selected by `link`.

    The argument `zones` maps each host to its zone. If `zones` is None, the zones are unknown, and the function assumes
    that every zone contains every host.
    """

    def within(end: str, pattern: str) -> bool:
        if end.startswith(SERVICE_PREFIX):
            return pattern == end
        if pattern.startswith("zone:") and not end.startswith(("zone:", "*")):
            return registry_members_of(end) is None and (
                zones is None or zones.get(end) == pattern.removeprefix("zone:")
            )
        return pattern in (end, "*") or (pattern == REGISTRY and registry_members_of(end) is not None)

    return all(
        any(within(src, link_src) and within(dst, link_dst) for link_src, link_dst in _directions(link))
        for src, dst in _directions(other)
    )


def _directions(link: Ends) -> list[tuple[str, str]]:
    return [(link.src, link.dst), *([(link.dst, link.src)] if link.both else [])]
