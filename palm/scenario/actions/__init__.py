"""Defines the syntax and implementation of each action, such as a crash, that a scenario's fault script can perform.

The same action classes work in the simulator and on real processes, because they use only the operations in
`palm.scenario.primitives`. To add an action, write a class and list it in `ACTIONS`.
"""

from __future__ import annotations

from typing import Mapping

from palm.scenario.actions.clients import (
    CrashClient,
    FreezeClient,
    JournalDown,
    JournalFull,
    JournalLosesCommits,
    JournalStandbyDown,
)
from palm.scenario.actions.links import Cut, Duplicate, Heal, Hold, LoseFrames, Reset, Shuffle, Slow, Throttle
from palm.scenario.actions.processes import (
    Cancel,
    Crash,
    DiskFull,
    Drain,
    Drift,
    ExpireLease,
    Freeze,
    JumpClock,
    MarkFault,
    ReadOnly,
    Restart,
    Revoke,
    Scale,
    StarveCpu,
    Upgrade,
)
from palm.scenario.actions.registry import (
    BackUp,
    ChangeLeader,
    Compact,
    DisableSecureMode,
    DropWatch,
    DropWriteReplies,
    EnableSecureMode,
    LagWatch,
    LoseData,
    LoseQuorum,
    RegistryDown,
    RejectPasswords,
)
from palm.scenario.actions.services import Intercept, LoseReplies, ServiceDown, ServiceSlow

LinkFault = Cut | Hold | Slow | LoseFrames | Duplicate | Shuffle | Throttle
"""The actions that affect network links. Each has a `link_action` method that returns the network fault to apply."""
ProcessAction = (
    Crash | Drain | Restart | Freeze | StarveCpu | Drift | JumpClock | ReadOnly | Upgrade | ExpireLease | DiskFull
)
"""The actions that affect processes. Each has a `who` key that selects the target processes."""
InProcessFault = StarveCpu | Drift | JumpClock | ReadOnly
"""The actions that must be applied from inside the target process. Each of these actions has an `inject` method, which
is called in the target process.
"""
RegistryAction = (
    RegistryDown
    | BackUp
    | LoseData
    | LoseQuorum
    | ChangeLeader
    | Compact
    | LagWatch
    | DropWatch
    | DropWriteReplies
    | RejectPasswords
    | EnableSecureMode
    | DisableSecureMode
)
ConnectionFault = Reset | LagWatch | DropWatch
"""The actions that affect open connections. The `inject` method of each such action is called in the processes at both
ends of a connection.
"""

NetworkFault = LinkFault | ConnectionFault
ProcessOrRegistryAction = Crash | Restart | Freeze | DiskFull
"""The actions whose target can be either a server process or the registry (etcd)."""
AvailabilityFault = ServiceDown | ServiceSlow
"""The faults of a service that need no knowledge of its requests, and so work on real processes too."""
ServiceFault = AvailabilityFault | LoseReplies
"""The actions that inject a fault into an external service, such as an HTTP API."""
ClientFault = CrashClient | FreezeClient
JournalFault = JournalDown | JournalFull | JournalLosesCommits | JournalStandbyDown
SimulatorOnlyAction = LoseReplies | Intercept | ClientFault | JournalFault
"""The actions that only the simulator can perform, because they affect the I/O of user code, simulated services or
simulated client programs.
"""
Action = (
    LinkFault
    | Heal
    | Reset
    | ProcessAction
    | Scale
    | MarkFault
    | Cancel
    | Revoke
    | RegistryAction
    | AvailabilityFault
    | SimulatorOnlyAction
)

ACTIONS: Mapping[str, type[Action]] = {
    "cut": Cut,
    "heal": Heal,
    "crash": Crash,
    "drain": Drain,
    "restart": Restart,
    "freeze": Freeze,
    "cancel": Cancel,
    "registry.down": RegistryDown,
    "registry.backup": BackUp,
    "registry.forget": LoseData,
    "hold": Hold,
    "slow": Slow,
    "lose": LoseFrames,
    "twice": Duplicate,
    "shuffle": Shuffle,
    "throttle": Throttle,
    "reset": Reset,
    "busy": StarveCpu,
    "drift": Drift,
    "jump-clock": JumpClock,
    "read-only": ReadOnly,
    "disk-full": DiskFull,
    "upgrade": Upgrade,
    "scale": Scale,
    "point": MarkFault,
    "registry.lose-quorum": LoseQuorum,
    "registry.change-leader": ChangeLeader,
    "registry.expire": ExpireLease,
    "registry.compact": Compact,
    "registry.lag-watch": LagWatch,
    "registry.drop-watch": DropWatch,
    "registry.unsure": DropWriteReplies,
    "registry.refuse": RejectPasswords,
    "secure": EnableSecureMode,
    "open": DisableSecureMode,
    "revoke": Revoke,
    "service.down": ServiceDown,
    "service.slow": ServiceSlow,
    "service.lose-replies": LoseReplies,
    "intercept": Intercept,
    "client.crash": CrashClient,
    "client.freeze": FreezeClient,
    "journal.down": JournalDown,
    "journal.full": JournalFull,
    "journal.lose-commits": JournalLosesCommits,
    "journal.standby-down": JournalStandbyDown,
}


def has_duration(action: Action) -> bool:
    """Whether the action's fault lasts: for the time in its key `for`, or, after a crash, until a restart."""
    return hasattr(action, "for_ns") or isinstance(action, Crash)
