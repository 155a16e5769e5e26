"""The actions that a scenario step can perform: their syntax and their implementation.

The same classes run in the simulator and on real processes, using the operations in `palm.scenario.primitives`. To add
an action, write a class and list it in `ACTIONS`.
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
"""Actions that install a `rule` on network links."""
OnProcesses = Crash | Drain | Restart | Freeze | Busy | Drift | JumpClock | ReadOnly | Upgrade | Expire | DiskFull
"""Actions on the processes selected by `who`."""
InProcess = Busy | Drift | JumpClock | ReadOnly
"""Process actions whose `begin` method runs inside the target process."""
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
"""Actions whose `begin` method runs at both ends of a connection."""
EitherWay = Crash | Restart | Freeze | DiskFull
"""Process actions that can also target the registry."""
OnService = ServiceDown | ServiceSlow | LoseReplies
"""Actions that `start` a fault of a simulated service."""
OnClient = CrashClient | FreezeClient
OnJournal = JournalDown | JournalFull
OnEffects = OnService | Intercept | OnClient | OnJournal
"""Actions that only the simulator can perform, because they intercept the I/O of user code or concern programs."""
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
