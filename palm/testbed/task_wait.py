"""Lets a real run wait for its background tasks, by the rules of `palm.scenario.run.task_wait`."""

from __future__ import annotations

import asyncio
import time
from contextlib import closing
from functools import partial

from palm.journal.urls import open_journal
from palm.ports.journal import Journal, Row, journal_timeout
from palm.scenario.run.failed_tasks import read_failed_tasks
from palm.scenario.run.simulation import GRACE_PERIOD_NS
from palm.scenario.run.task_wait import SETTLE_NS, TaskWait
from palm.scenario.world import ClockBlock
from palm.sim.kernel import NANOSECONDS
from palm.testbed.testbed import RealTestbed

MAX_WAIT_NS = 60 * NANOSECONDS
"""The longest wait for tasks that are under way. A limit that costs nothing in the simulator would take long here."""

READ_TIMEOUT_S = 5.0
NAMESPACE = "palm"


async def wait_for_tasks(testbed: RealTestbed, journal_url: str, clock: ClockBlock) -> bool:
    """Return whether the run had to wait. The testbed gets the failed tasks, and a note on the unfinished ones."""
    limit_s = time.time() + (clock.limit_ns - testbed.clock.now) / NANOSECONDS
    with closing(open_journal(journal_url, migrates=False)) as journal:
        query = partial(_query, journal)
        wait = TaskWait(query, testbed.instances, NAMESPACE, limit_s)
        wait.end_s = min(limit_s, time.time() + MAX_WAIT_NS / NANOSECONDS)
        has_waited = await _wait_for_part(testbed, wait)
        wait.include_delayed(testbed.collector.lineage, max(clock.settle_ns, SETTLE_NS) / NANOSECONDS)
        has_waited |= await _wait_for_part(testbed, wait)
        testbed.notes += await asyncio.to_thread(wait.notes, time.time())
        testbed.failed_tasks = await asyncio.to_thread(read_failed_tasks, query)
        testbed.delayed_functions = sorted(wait.delayed)
    return has_waited


async def _wait_for_part(testbed: RealTestbed, wait: TaskWait) -> bool:
    async def sleep(duration_s: float) -> None:
        await asyncio.sleep(min(duration_s, wait.end_s - time.time()))
        testbed.raise_if_failed()

    has_waited = False
    # The queries need a thread, because they may pass through a proxy on this event loop.
    while await asyncio.to_thread(wait.continues, time.time()):
        has_waited = True
        await sleep(wait.pause_s)
    if has_waited:
        await sleep(GRACE_PERIOD_NS / NANOSECONDS)
    return has_waited


def _query(journal: Journal, sql: str) -> list[Row]:
    with journal_timeout(READ_TIMEOUT_S):
        [rows] = journal.read([(sql, [])])
    return rows
