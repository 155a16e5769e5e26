"""`ReadyQueues`, a dispatcher's record of where its server's ready tasks are, and the order in which it claims them."""

from __future__ import annotations

from typing import Collection, Mapping

from palm.tasks.claims import Claim, Claims
from palm.tasks.notices import queue_tag
from palm.tasks.queue_sender import Capacity
from palm.tasks.records import Queue, parse_queue
from palm.tasks.transaction import TaskTransaction

MAX_SKIPS = 9
"""The maximum number of times that the dispatcher skips a queue in favor of higher-priority queues. After that many
skips, the dispatcher takes tasks from the skipped queue. Servers use the same rule to prevent starvation.
"""


class ReadyQueues:
    """Remembers for each queue the lowest row number that a ready task can have.

    While any transaction holds a snapshot, PostgreSQL keeps the index entries of all the tasks that were claimed since.
    Searching from a remembered row number skips those entries.

    Args:
        single_threaded: The server's functions that share one thread. A high-priority task for one of them delays the
            tasks for the others.
    """

    def __init__(self, claims: Claims, single_threaded: Collection[str]) -> None:
        self.pending: dict[str, None] = {}
        """The keys of the queues that may have ready tasks."""
        self._claims = claims
        self._single_threaded = single_threaded
        self._first: dict[str, int] = {}
        self._keys_by_tag: dict[str, str] = {}
        self._skip_counts: dict[str, int] = {}

    def scan(self, tx: TaskTransaction) -> None:
        """Find all queues that have ready tasks."""
        found = self._claims.ready_queues(tx)
        self.pending = dict.fromkeys(found)
        self._first.update(found)
        self._keys_by_tag.update((queue_tag(key), key) for key in found)

    def poll(self) -> None:
        """Look again at each known queue, from its remembered row number on."""
        self.pending = dict.fromkeys(self._first)

    def on_ready(self, first: int, tag: str) -> bool:
        """Take note of new ready tasks. Returns False if their queue is unknown."""
        if (key := self._keys_by_tag.get(tag)) is not None:
            self._first[key] = min(first, self._first[key]) if key in self.pending else first
            self.pending[key] = None
        return key is not None

    def claim(
        self, tx: TaskTransaction, capacities: Mapping[str, Capacity | None]
    ) -> tuple[dict[str, list[Claim]], list[Queue]]:
        """Claim tasks in order of priority. Returns the tasks by queue, and the queues that may have more."""
        claimed: dict[str, list[Claim]] = {}
        backlogged: list[Queue] = []
        full: dict[object, Queue] = {}
        """For each group of queues, the highest-priority queue that has no capacity for more tasks. Queues belong to
        the same group if their tasks compete for the same server threads.
        """
        skip_counts, self._skip_counts = self._skip_counts, {}
        for queue in sorted(map(parse_queue, self.pending), key=lambda queue: (-queue.priority, queue.key)):
            key, capacity, group = queue.key, capacities.get(queue.key), self._thread_group(queue)
            higher = full.get(group, queue)
            if higher.priority > queue.priority and skip_counts.get(key, 0) < MAX_SKIPS:
                self._skip_counts[key] = skip_counts.get(key, 0) + (higher.key in claimed)
                continue
            tasks, has_more = self._claims.claim(tx, key, self._first[key], *(capacity or (0, 0)))
            if tasks:
                claimed[key], self._first[key] = tasks, tasks[-1].number + 1
            elif key in skip_counts:
                self._skip_counts[key] = skip_counts[key]
            if not has_more:
                del self.pending[key]
                continue
            backlogged.append(queue)
            if capacity is not None:
                full.setdefault(group, queue)
        return claimed, backlogged

    def _thread_group(self, queue: Queue) -> object:
        """Return a key that is equal for queues whose tasks compete for the same threads."""
        return "plain" if len(queue.route) == 1 and queue.route[0].function in self._single_threaded else queue.route
