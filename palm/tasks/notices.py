"""The notifications that tell a server's dispatchers where to look for new work.

A notice is a kind followed by its arguments, separated by spaces. A dispatcher that gets any other text, such as an
empty one, looks at all its queues. Notices only save time: dispatchers also poll.
"""

from __future__ import annotations

from zlib import crc32

READY = "ready"
"""`ready FIRST LANE`: tasks of the lane with this `lane_tag` are ready, none with a row number below `FIRST`."""

DUE = "due"
"""`due TIME`: a delayed task becomes due at this Unix time."""

CHECK = "check"
"""`check FIRST`: there are blocked tasks that no dispatcher has checked, none with a row number below `FIRST`."""

CANCELLED = "cancelled"
"""A running task was cancelled."""

HANDLED = "handled"
"""`handled ID...`: a receipt, which says that no work is left of the notices with these ids. See `Inbox`."""

BUSY, IDLE = "busy", "idle"
"""`handled busy DISPATCHER`: this dispatcher is running tasks, or with `idle` no longer is."""

RETURNED = "returned"
"""A dispatcher has given back tasks that it could not start, so the others must stop deferring their notices."""

FIRE = "fire"
"""`fire TIME SCHEDULES`: the dispatcher's timer for this Unix time is due. It is never sent, but can get a receipt from
a dispatcher that declares the same schedules, of which `SCHEDULES` is a checksum.
"""

FINISHED_CHANNEL = "finished tasks"
"""The notification channel for finished tasks. The text of each notification is two row numbers, `FIRST LAST`, and the
rows of the finished tasks lie within that range.
"""


def work_channel(namespace: str, server: str) -> str:
    """Return the name of the notification channel that wakes a server's dispatchers."""
    return f"tasks of {namespace} {server}"


def receipt_channel(namespace: str, server: str) -> str:
    """Return the channel for receipts."""
    return f"receipts of {namespace} {server}"


def lane_tag(key: str, stage: int = 0, is_split: int = 0) -> str:
    """Return a short name for a `Lane`, whose key may be too long for a notification."""
    return f"{crc32(key.encode()):x}" + (f"/{stage}/{is_split}" if stage else "")


def stage_of(notice: str) -> int:
    """Return the stage in the `lane_tag` of a notice, or 0 if it has none."""
    match notice.split("/"):
        case [_, stage, _] if stage.isdecimal():
            return int(stage)
    return 0
