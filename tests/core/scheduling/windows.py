"""Builds send windows and drives them with a hand clock."""

from __future__ import annotations

from palm.core.message import Peer
from palm.core.scheduling.send_window import Destination, SendWindow
from tests.core.nodes import BEGIN, HEADER

MS = 1_000_000


def window_to(name: str = "a", slots: int = 1, *, is_paced: bool = True) -> SendWindow:
    return Destination(Peer(name)).open(HEADER.flow, "f", slots, is_paced=is_paced)


def finish(window: SendWindow, now: int, succeeded: int = 1, failed: int = 0) -> None:
    window.add(-succeeded - failed)
    window.record_finished(succeeded, failed, now)


def keep_full(window: SendWindow, each: int, duration: int, start: int = BEGIN) -> int:
    """Keep the window full while its instance finishes one message every `each` ns. Returns the time at the end."""
    for now in range(start, start + duration, each):
        if room := window.free_slots(now):
            window.record_sent(room, now)
        finish(window, now + each)
    return start + duration
