"""Scenario actions that inject faults into the registry (etcd), or that switch the cluster's secure mode on or off."""

from __future__ import annotations

from dataclasses import dataclass
from typing import Annotated, ClassVar

from palm.scenario.actions.report_text import ReportText
from palm.scenario.administration import disable_secure_mode, enable_secure_mode
from palm.scenario.parsers import DURATION, FieldKey, integer, one_of
from palm.scenario.primitives import (
    ActionResult,
    ConnectionFaults,
    RegistryFaults,
)
from palm.scenario.targets import (
    RegistryMembers,
)
from palm.sim.registry.server import Applied

ELECTION_NS = 1_500_000_000
"""How long the etcd leader stays down when a scenario forces a leader change. If etcd has only one member, it has no
leader for this whole period.
"""


@dataclass(frozen=True, slots=True, kw_only=True)
class RegistryDown:
    """Stops all members of the registry (etcd). The registry keeps its data and leases, because etcd stores them on
    disk.
    """

    report_text: ClassVar[ReportText] = ReportText(
        "the registry was down", "request got no reply", "requests got no reply"
    )
    for_ns: Annotated[int, FieldKey("for", DURATION)]

    def perform(self, registry: RegistryFaults, step: str) -> ActionResult:
        return registry.stop()


@dataclass(frozen=True, slots=True, kw_only=True)
class BackUp:
    """Backs up the registry's data, so that a later `registry.forget` action can roll the registry back to this
    state.
    """

    report_text: ClassVar[ReportText] = ReportText("the registry's data was saved")

    def perform(self, registry: RegistryFaults, step: str) -> ActionResult:
        return registry.back_up()


@dataclass(frozen=True, slots=True, kw_only=True)
class LoseData:
    """Stops all members of the registry (etcd) and discards their data. The registry restarts with the data saved by
    the last `registry.backup` action. If no backup was made, the registry restarts empty.
    """

    report_text: ClassVar[ReportText] = ReportText("the registry was down, and lost data")
    for_ns: Annotated[int, FieldKey("for", DURATION)]

    def perform(self, registry: RegistryFaults, step: str) -> ActionResult:
        return registry.lose_data()


@dataclass(frozen=True, slots=True, kw_only=True)
class LoseQuorum:
    """Makes the registry (etcd) lose its quorum, so that etcd commits no writes and no lease expires.

    If the registry has a single member, that member reports that it has no leader. If the registry has several members,
    a majority of them are frozen.
    """

    report_text: ClassVar[ReportText] = ReportText(
        "the registry had no quorum", "request got no reply", "requests got no reply"
    )
    for_ns: Annotated[int, FieldKey("for", DURATION)]

    def perform(self, registry: RegistryFaults, step: str) -> ActionResult:
        return registry.lose_quorum()


@dataclass(frozen=True, slots=True, kw_only=True)
class ChangeLeader:
    """Crashes the leader of the registry (etcd) and restarts it after 1.5 s. The registry has no leader during the
    resulting election, and afterwards every lease is reset to its full TTL.
    """

    report_text: ClassVar[ReportText] = ReportText(
        "the registry's leader was down", "request got no reply", "requests got no reply"
    )
    for_ns: ClassVar[int] = ELECTION_NS

    def perform(self, registry: RegistryFaults, step: str) -> ActionResult:
        return registry.lose_quorum() if registry.members == 1 else registry.crash(step, RegistryMembers(leader=True))


@dataclass(frozen=True, slots=True, kw_only=True)
class Compact:
    """Compacts the revision history of the registry (etcd). Any etcd watch that has not caught up with the latest
    revision gets a compaction error.
    """

    report_text: ClassVar[ReportText] = ReportText("the registry compacted its history", "change", "changes")

    def perform(self, registry: RegistryFaults, step: str) -> ActionResult:
        return registry.compact()


@dataclass(frozen=True, slots=True, kw_only=True)
class LagWatch:
    """Delays all etcd watch events by the duration given by the key `by`. Events that are still pending when the fault
    ends are delivered immediately.
    """

    report_text: ClassVar[ReportText] = ReportText("watch events were delayed")
    by_ns: Annotated[int, FieldKey("by", DURATION)]
    for_ns: Annotated[int, FieldKey("for", DURATION)]

    def inject(self, connections: ConnectionFaults) -> ActionResult:
        return connections.lag_watches(self.by_ns)


@dataclass(frozen=True, slots=True, kw_only=True)
class DropWatch:
    """Resets every connection to the registry (etcd) that carries an etcd watch."""

    report_text: ClassVar[ReportText] = ReportText("the watch connections broke", "connection", "connections")

    def inject(self, connections: ConnectionFaults) -> ActionResult:
        return connections.drop_watches()


@dataclass(frozen=True, slots=True, kw_only=True)
class DropWriteReplies:
    """Drops the registry's replies to the next writes, so that the writers cannot know whether their writes succeeded.

    The key `writes` is the number of replies to drop. The key `applied` selects which of the unanswered writes take
    effect: all, none, or a random subset.
    """

    report_text: ClassVar[ReportText] = ReportText("replies to registry writes were lost", "reply", "replies")
    writes: Annotated[int, FieldKey("writes", integer(1, 10_000))] = 1
    applied: Annotated[Applied, FieldKey("applied", one_of("which writes are applied", ["all", "none", "some"]))] = (
        "all"
    )

    def perform(self, registry: RegistryFaults, step: str) -> ActionResult:
        return registry.drop_write_replies(step, self.writes, self.applied)


@dataclass(frozen=True, slots=True, kw_only=True)
class RejectPasswords:
    """Temporarily changes the password of the registry (etcd), so that etcd rejects all authentication tokens and
    issues no new ones.
    """

    report_text: ClassVar[ReportText] = ReportText(
        "the registry rejected all passwords", "request was refused", "requests were refused"
    )
    for_ns: Annotated[int, FieldKey("for", DURATION)]

    def perform(self, registry: RegistryFaults, step: str) -> ActionResult:
        return registry.refuse_users()


@dataclass(frozen=True, slots=True, kw_only=True)
class EnableSecureMode:
    """Turns the cluster's secure mode on, as `palm secure on` does. In secure mode, only authorized members of the
    cluster can connect to its servers.
    """

    report_text: ClassVar[ReportText] = ReportText(
        "secure mode was turned on", "instance switched", "instances switched"
    )

    def perform(self, registry: RegistryFaults, step: str) -> ActionResult:
        return registry.administer(step, enable_secure_mode)


@dataclass(frozen=True, slots=True, kw_only=True)
class DisableSecureMode:
    """Turns secure mode off, as `palm secure off` does."""

    report_text: ClassVar[ReportText] = ReportText(
        "secure mode was turned off", "instance switched", "instances switched"
    )

    def perform(self, registry: RegistryFaults, step: str) -> ActionResult:
        return registry.administer(step, disable_secure_mode)
