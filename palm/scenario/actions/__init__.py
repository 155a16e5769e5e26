"""Defines the syntax and implementation of each action, such as a crash, that a scenario's fault script can perform.

The same action classes work in the simulator and on real processes, because they use only the operations in
`palm.scenario.primitives`. To add an action, write a class and list it in `ACTIONS`.
"""

from __future__ import annotations

from typing import Mapping

from palm.scenario.actions.clients import CrashClient, FreezeClient, JournalDown, JournalFull
from palm.scenario.actions.links import Cut, Heal, Hold, Lose, Reset, Shuffle, Slow, Throttle, Twice
from palm.scenario.actions.processes import (
    Busy,
    Cancel,
    Crash,
    DiskFull,
    Drain,
    Drift,
    Expire,
    Freeze,
    JumpClock,
    Point,
    ReadOnly,
    Restart,
    Revoke,
    Scale,
    Upgrade,
)
from palm.scenario.actions.registry import (
    BackUp,
    ChangeLeader,
    Compact,
    DropWatch,
    Forget,
    LagWatch,
    LoseQuorum,
    Open,
    Refuse,
    RegistryDown,
    Secure,
    Unsure,
)
from palm.scenario.actions.services import Intercept, LoseReplies, ServiceDown, ServiceSlow

OnLink = Cut | Hold | Slow | Lose | Twice | Shuffle | Throttle
"""The actions that affect network links. Each has a `rule` method that returns the network fault to apply."""
OnProcesses = Crash | Drain | Restart | Freeze | Busy | Drift | JumpClock | ReadOnly | Upgrade | Expire | DiskFull
"""The actions that affect processes. Each has a `who` key that selects the target processes."""
InProcess = Busy | Drift | JumpClock | ReadOnly
"""The actions that must be applied from inside the target process, by calling their `begin` method there."""
OnRegistry = (
    RegistryDown
    | BackUp
    | Forget
    | LoseQuorum
    | ChangeLeader
    | Compact
    | LagWatch
    | DropWatch
    | Unsure
    | Refuse
    | Secure
    | Open
)
OnConnections = Reset | LagWatch | DropWatch
"""The actions that affect open connections. Their `begin` method is called in the processes at both ends."""
EitherWay = Crash | Restart | Freeze | DiskFull
"""The actions whose target can be either a server process or the registry (etcd)."""
OnService = ServiceDown | ServiceSlow | LoseReplies
"""The actions that inject a fault into a simulated external service, such as an HTTP API."""
OnClient = CrashClient | FreezeClient
OnJournal = JournalDown | JournalFull
OnEffects = OnService | Intercept | OnClient | OnJournal
"""The actions that only the simulator can perform, because they affect the I/O of user code, simulated services or
simulated client programs.
"""
Action = OnLink | Heal | Reset | OnProcesses | Scale | Point | Cancel | Revoke | OnRegistry | OnEffects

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
    "registry.forget": Forget,
    "hold": Hold,
    "slow": Slow,
    "lose": Lose,
    "twice": Twice,
    "shuffle": Shuffle,
    "throttle": Throttle,
    "reset": Reset,
    "busy": Busy,
    "drift": Drift,
    "jump-clock": JumpClock,
    "read-only": ReadOnly,
    "disk-full": DiskFull,
    "upgrade": Upgrade,
    "scale": Scale,
    "point": Point,
    "registry.lose-quorum": LoseQuorum,
    "registry.change-leader": ChangeLeader,
    "registry.expire": Expire,
    "registry.compact": Compact,
    "registry.lag-watch": LagWatch,
    "registry.drop-watch": DropWatch,
    "registry.unsure": Unsure,
    "registry.refuse": Refuse,
    "secure": Secure,
    "open": Open,
    "revoke": Revoke,
    "service.down": ServiceDown,
    "service.slow": ServiceSlow,
    "service.lose-replies": LoseReplies,
    "intercept": Intercept,
    "client.crash": CrashClient,
    "client.freeze": FreezeClient,
    "journal.down": JournalDown,
    "journal.full": JournalFull,
}
