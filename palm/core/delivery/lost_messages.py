"""Builds the reports that tell clients which of their messages a server instance held when it died.

For each message, the client keeps a list of the instances that died while holding the message. The list includes
workers of a parallel server, whose deaths are reported to the client by their leader. Whenever the client resends a
message, it attaches the list of instances that died while holding the message.
"""

from __future__ import annotations

from typing import Sequence

from palm.core.effect import Effect, SendControl
from palm.core.message import JobId, LostMessages, Peer

MAX_REPORTED = 4_096
"""The maximum number of messages in one report."""


def report_lost(
    job: JobId, sequences: Sequence[int], server: str, instance: Peer, *, suspect: bool, kept: bool = False
) -> list[Effect]:
    """Return the effects that send `LostMessages` reports to the job's client. `LostMessages` documents the `suspect`
    and `kept` flags.
    """
    return [
        SendControl(
            job.client,
            LostMessages(
                job.incarnation,
                job.number,
                server,
                instance,
                tuple(map(int, sequences[start : start + MAX_REPORTED])),
                suspect,
                kept,
            ),
        )
        for start in range(0, len(sequences), MAX_REPORTED)
    ]
