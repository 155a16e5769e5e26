"""Reports to clients which messages an instance had when it died, and the rule that three deaths make a dead letter.

The client counts the deaths of its messages, also those that it hears of from leaders, and names them when it sends a
message again.
"""

from __future__ import annotations

from typing import Sequence

from palm.core.effect import Effect, SendControl
from palm.core.message import JobId, LostMessages, Peer

MAX_DEATHS = 3
"""A message that this many instances died with is dead-lettered: it may have killed them."""

AT_ONCE = 4_096
"""The most messages in one report."""


def is_poison(deaths: Sequence[object]) -> bool:
    """Whether too many instances died with the message for it to run again."""
    return len(deaths) >= MAX_DEATHS


def report_lost(
    job: JobId, sequences: Sequence[int], server: str, instance: Peer, *, suspect: bool, kept: bool = False
) -> list[Effect]:
    """The reports to the client. The flags are those of `LostMessages`."""
    return [
        SendControl(
            job.client,
            LostMessages(
                job.incarnation,
                job.number,
                server,
                instance,
                tuple(map(int, sequences[start : start + AT_ONCE])),
                suspect,
                kept,
            ),
        )
        for start in range(0, len(sequences), AT_ONCE)
    ]
