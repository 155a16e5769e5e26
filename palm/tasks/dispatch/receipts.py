"""Sends the receipts with which other dispatchers drop the notices that their `Inbox` has deferred.

The checks neither take nor skip locks. A task that someone has only begun to claim therefore still counts as waiting.
"""

from __future__ import annotations

from math import inf
from typing import Mapping
from zlib import crc32

from palm.tasks import blocking, notices
from palm.tasks.dispatch.ready_lanes import ReadyLanes
from palm.tasks.dispatch.timers import next_due
from palm.tasks.queries import Queries, together
from palm.tasks.transaction import TaskTransaction


def fire_notice(due_at: float, declared: str) -> str:
    """Return the notice for a timer that is due. `declared` is the text of the dispatcher's `Declarations`."""
    return f"{notices.FIRE} {due_at!r} {crc32(declared.encode()):x}"


def announce_returned(tx: TaskTransaction, server: str) -> None:
    """Make all dispatchers act at once on the notices of a transaction that has undone claims.

    Otherwise the dispatcher that could not start the tasks would be the first to claim them again, every time.
    """
    tx.send_notifications()  # these must arrive first
    tx.raw.notify(notices.receipt_channel(tx.namespace, server), notices.RETURNED)


def send_receipt(tx: TaskTransaction, server: str, texts: Mapping[str, str], lanes: ReadyLanes, declared: str) -> None:
    """Send a receipt for these notices, whose keys are their ids, unless some of their work is left."""
    first_ready: dict[str, int] = {}
    first_unchecked: list[int] = []
    fired_at: list[float] = []
    try:
        for text in texts.values():
            match text.split():
                case [notices.READY, first, tag]:
                    first_ready[tag] = min(int(first), first_ready.get(tag, int(first)))
                case [notices.CHECK, first]:
                    first_unchecked.append(int(first))
                case [notices.FIRE, at, _]:
                    fired_at.append(float(at))
                case _:
                    return
    except ValueError:  # a malformed number
        return
    searches: list[Queries[object]] = [lanes.has_ready(tx, number, tag) for tag, number in first_ready.items()]
    if first_unchecked:
        searches.append(blocking.unchecked(tx, min(first_unchecked), newest=True))
    timers = [next_due(tx, server, min(fired_at), declared)] if fired_at else []
    found, due_times = tx.run(together(together(*searches), together(*timers)))
    due_at = min(due_times, default=inf)
    if any(found) or due_at <= max(fired_at, default=-inf):
        return
    channel = notices.receipt_channel(tx.namespace, server)
    tx.raw.notify(channel, " ".join([notices.HANDLED, *texts]))
    if due_at < inf:  # the others would have read this time when they fired
        tx.raw.notify(channel, f"{notices.DUE} {due_at!r}")
