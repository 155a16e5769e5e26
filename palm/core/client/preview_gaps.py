"""Asks an instance to repeat the previews of a stream that were lost, for example while the client was frozen.

A reader gets its results in order, so without the missing ones, all later previews would be useless.
"""

from __future__ import annotations

from dataclasses import dataclass

from palm.core.control import Early, LiveReport
from palm.core.effect import Effect, SendControl
from palm.core.message import Peer

REPEAT_AFTER_NS = 500_000_000
"""The time between two reports of one gap. Every frame that is already in transit reveals the gap again."""


@dataclass(slots=True)
class _Run:
    received: int = 0
    """The client has every result of the run below this index."""
    may_report_at: int = 0


class PreviewGaps:
    """Notices gaps in the previews that each instance sends for a client's streams."""

    def __init__(self) -> None:
        self._runs: dict[int, dict[Peer, _Run]] = {}
        """By job number and instance."""

    def on_preview(self, peer: Peer, early: Early, now: int) -> list[Effect]:
        run = self._runs.setdefault(early.number, {}).setdefault(peer, _Run())
        if early.first <= run.received:
            run.received, run.may_report_at = early.first + len(early.results), 0  # a retry begins at 0 again
            return []
        if now < run.may_report_at:
            return []
        run.may_report_at = now + REPEAT_AFTER_NS
        return [SendControl(peer, LiveReport(early.incarnation, early.number, run.received, early.first, 0, 0, 0))]

    def close(self, number: int) -> None:
        self._runs.pop(number, None)
