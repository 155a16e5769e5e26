"""Registry faults, and administrative actions on the registry."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Annotated, ClassVar

from palm.scenario.actions.told import Told
from palm.scenario.administration import make_open, make_secure
from palm.scenario.forms import DURATION, FieldKey, one_of, whole
from palm.scenario.names import (
    TheRegistry,
)
from palm.scenario.primitives import (
    ConnectionFaults,
    Done,
    RegistryFaults,
)
from palm.sim.registry.server import Applied

ELECTION_NS = 1_500_000_000
"""How long the leader is down during a forced leader change. A single-member registry has no leader for this long."""


@dataclass(frozen=True, slots=True, kw_only=True)
class RegistryDown:
    """Stops the whole registry. Its data and leases are kept, as etcd keeps them on disk."""

    lasts: ClassVar[bool] = True
    told: ClassVar[Told] = Told("the registry was down", "request got no reply", "requests got no reply")
    for_ns: Annotated[int, FieldKey("for", DURATION)]

    def make(self, registry: RegistryFaults, step: str) -> Done:
        return registry.stop()


@dataclass(frozen=True, slots=True, kw_only=True)
class BackUp:
    """Save the registry's data for a later `registry.forget`."""

    lasts: ClassVar[bool] = False
    told: ClassVar[Told] = Told("the registry's data was saved")

    def make(self, registry: RegistryFaults, step: str) -> Done:
        return registry.save()


@dataclass(frozen=True, slots=True, kw_only=True)
class Forget:
    """Stops the whole registry and discards its data. It restarts from the last `registry.backup`, or empty."""

    lasts: ClassVar[bool] = True
    told: ClassVar[Told] = Told("the registry was down, and lost data")
    for_ns: Annotated[int, FieldKey("for", DURATION)]

    def make(self, registry: RegistryFaults, step: str) -> Done:
        return registry.lose()


@dataclass(frozen=True, slots=True, kw_only=True)
class LoseQuorum:
    """Makes the registry lose its quorum, so that it commits nothing and no lease expires. A single member reports that
    it has no leader. With several members, a majority of them are frozen.
    """

    lasts: ClassVar[bool] = True
    told: ClassVar[Told] = Told("the registry had no quorum", "request got no reply", "requests got no reply")
    for_ns: Annotated[int, FieldKey("for", DURATION)]

    def make(self, registry: RegistryFaults, step: str) -> Done:
        return registry.lose_quorum()


@dataclass(frozen=True, slots=True, kw_only=True)
class ChangeLeader:
    """Crashes the registry's leader and restarts it after 1.5 s. There is no leader during the election, and all leases
    restart with their full TTL.
    """

    lasts: ClassVar[bool] = True
    told: ClassVar[Told] = Told("the registry's leader was gone", "request got no reply", "requests got no reply")
    for_ns: ClassVar[int] = ELECTION_NS

    def make(self, registry: RegistryFaults, step: str) -> Done:
        return registry.lose_quorum() if registry.members == 1 else registry.crash(step, TheRegistry(leader=True))


@dataclass(frozen=True, slots=True, kw_only=True)
class Compact:
    """Compacts the registry's history. A watch that is behind gets a compaction error."""

    lasts: ClassVar[bool] = False
    told: ClassVar[Told] = Told("the registry compacted its history", "change", "changes")

    def make(self, registry: RegistryFaults, step: str) -> Done:
        return registry.compact()


@dataclass(frozen=True, slots=True, kw_only=True)
class LagWatch:
    """Delays all watch events by `by`. Pending events are delivered immediately when the fault ends."""

    lasts: ClassVar[bool] = True
    told: ClassVar[Told] = Told("watch events were delayed")
    by_ns: Annotated[int, FieldKey("by", DURATION)]
    for_ns: Annotated[int, FieldKey("for", DURATION)]

    def begin(self, connections: ConnectionFaults) -> Done:
        return connections.lag_watches(self.by_ns)


@dataclass(frozen=True, slots=True, kw_only=True)
class DropWatch:
    """Resets every registry connection that carries a watch."""

    lasts: ClassVar[bool] = False
    told: ClassVar[Told] = Told("the watch connections broke", "connection", "connections")

    def begin(self, connections: ConnectionFaults) -> Done:
        return connections.drop_watches()


@dataclass(frozen=True, slots=True, kw_only=True)
class Unsure:
    """Drops the replies to the next `writes` writes. `applied` says which of these writes take effect: all, none, or a
    random subset.
    """

    lasts: ClassVar[bool] = False
    told: ClassVar[Told] = Told("answers to writes were lost", "answer", "answers")
    writes: Annotated[int, FieldKey("writes", whole(1, 10_000))] = 1
    applied: Annotated[Applied, FieldKey("applied", one_of("which writes are applied", ["all", "none", "some"]))] = (
        "all"
    )

    def make(self, registry: RegistryFaults, step: str) -> Done:
        return registry.lose_answers(step, self.writes, self.applied)


@dataclass(frozen=True, slots=True, kw_only=True)
class Refuse:
    """Temporarily changes the registry's password, so that it rejects all tokens and issues no new ones."""

    lasts: ClassVar[bool] = True
    told: ClassVar[Told] = Told("the registry refused all passwords", "request was refused", "requests were refused")
    for_ns: Annotated[int, FieldKey("for", DURATION)]

    def make(self, registry: RegistryFaults, step: str) -> Done:
        return registry.refuse_users()


@dataclass(frozen=True, slots=True, kw_only=True)
class Secure:
    """Turns secure mode on, as `palm secure on` does. Only members can connect after that."""

    lasts: ClassVar[bool] = False
    told: ClassVar[Told] = Told("the cluster was made secure", "instance switched", "instances switched")

    def make(self, registry: RegistryFaults, step: str) -> Done:
        return registry.administer(step, make_secure)


@dataclass(frozen=True, slots=True, kw_only=True)
class Open:
    """Turns secure mode off, as `palm secure off` does."""

    lasts: ClassVar[bool] = False
    told: ClassVar[Told] = Told("the cluster was opened", "instance switched", "instances switched")

    def make(self, registry: RegistryFaults, step: str) -> Done:
        return registry.administer(step, make_open)
