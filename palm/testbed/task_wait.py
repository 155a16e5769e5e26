"""Lets a real run wait for its background tasks, by the rules of `palm.scenario.run.task_wait`."""

from __future__ import annotations

import asyncio
import time
from contextlib import closing
from functools import partial

from palm.journal.urls import open_journal
from palm.ports.journal import Journal, Row, journal_timeout
from palm.scenario.run.simulation import GRACE_PERIOD_NS
from palm.scenario.run.task_wait import POLL_INTERVAL_NS, TaskWait
from palm.sim.kernel import NANOSECONDS
from palm.testbed.testbed import RealTestbed

MAX_WAIT_NS = 60 * NANOSECONDS
"""A limit that costs nothing in the simulator would keep a user waiting here."""

READ_TIMEOUT_S = 5.0
NAMESPACE = "palm"


async def wait_for_tasks(testbed: RealTestbed, journal_url: str, limit_ns: int) -> bool:
    """Return whether the run had to wait. Failed and unfinished tasks are added to the testbed's notes."""
    clock = testbed.clock
    limit_ns = min(limit_ns, clock.now + MAX_WAIT_NS)
    limit_s = time.time() + (limit_ns - clock.now) / NANOSECONDS

    async def sleep(duration_ns: int) -> None:
        await asyncio.sleep(min(duration_ns, limit_ns - clock.now) / NANOSECONDS)
        testbed.raise_if_failed()

    with closing(open_journal(journal_url, migrates=False)) as journal:
        wait = TaskWait(partial(_query, journal), testbed.instances, NAMESPACE, limit_s)
        has_waited = False
        # The queries need a thread, because they may pass through a proxy on this event loop.
        while clock.now < limit_ns and await asyncio.to_thread(wait.continues, time.time()):
            has_waited = True
            await sleep(POLL_INTERVAL_NS)
        if has_waited:
            await sleep(GRACE_PERIOD_NS)
        testbed.notes += await asyncio.to_thread(wait.notes, time.time())
    return has_waited


def _query(journal: Journal, sql: str) -> list[Row]:
    with journal_timeout(READ_TIMEOUT_S):
        [rows] = journal.read([(sql, [])])
    return rows
