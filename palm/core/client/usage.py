"""Tracks how much of its window (its limit on messages and bytes in flight) a job is using."""

from __future__ import annotations

from dataclasses import dataclass


@dataclass(slots=True)
class WindowUsage:
    """The counters for a job's flow control: payloads requested from its iterable, bytes in memory, and results that
    the caller has not read.
    """

    demanded: int = 0
    """The number of payloads that were requested from the job's input and have not arrived yet. This count of requested
    payloads is meaningless for the internal job that carries single calls.
    """
    source_bytes: int = 0
    """The total size of the payloads that have been read from the job's input."""
    unconsumed: int = 0
    """The number of outcomes that are ready and that the caller has not consumed."""
    unconsumed_ok: int = 0
    """How many of the outcomes that the caller has not yet consumed are successful results."""
    held_bytes: int = 0
    """The memory used by the payloads and parts of unfinished messages, and by unconsumed results."""

    def add_payloads(self, count: int, size_bytes: int) -> None:
        """Record that requested payloads have arrived from the job's input."""
        self.demanded -= count
        self.source_bytes += size_bytes
        self.held_bytes += size_bytes

    def add_outcomes(self, count: int, succeeded: int, size_bytes: int) -> None:
        """Record that outcomes are ready for the caller."""
        self.unconsumed += count
        self.unconsumed_ok += succeeded
        self.held_bytes += size_bytes

    def remove_outcomes(self, count: int, succeeded: int, size_bytes: int) -> None:
        """Record that the caller has consumed outcomes."""
        self.unconsumed -= count
        self.unconsumed_ok -= succeeded
        self.held_bytes -= size_bytes
