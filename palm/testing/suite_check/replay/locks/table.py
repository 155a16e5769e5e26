"""`LockTable`: the disabled locks that the requests of one run have taken."""

from __future__ import annotations

import math
from collections.abc import Callable, Collection, Hashable, Iterator, Sequence
from dataclasses import dataclass

from palm.sim.timeline.model import Execution, Step, Timeline
from palm.sim.user_code import effects
from palm.testing.suite_check.replay.statements import data_reads, data_writes, is_insert, tables_of

LOCK = "lock"
"""The kind of the step in which a request asks for a disabled lock."""
ROW, CACHE, MOCK = "SQLite ignores it", "the tests' cache is not shared between processes", "the test has mocked it"
"""The reasons for which a lock has no effect."""

_WAITS_NS = [1_000_000 << doublings for doublings in range(16)]
"""The pauses between attempts to take a lock. After this minute, the requests count as deadlocked."""


@dataclass(eq=False, slots=True)
class Lock:
    """One attempt of a request to take a lock.

    Attributes:
        name: The lock in the words of its library, such as `select_for_update()`.
        keys: The things that it locks. There are none if `FOR UPDATE` has matched no row.
        released_index: The length of the timeline when the request released it.
        is_denied: Whether the request was told that the other one has the lock.
        is_void: Whether the attempt proves nothing, because it never ended, or because the key is only a counter.
    """

    name: str
    reason: str
    keys: frozenset[Hashable]
    call: Execution
    step: Step
    released_index: float = math.inf
    is_denied: bool = False
    is_void: bool = False

    @property
    def is_held(self) -> bool:
        return self.released_index == math.inf and not self.is_denied

    def covers(self, step: Step) -> bool:
        return (
            step.execution is self.call and not self.is_denied and self.step.index <= step.index < self.released_index
        )

    def excludes(self, other: Lock) -> bool:
        return self.call is not other.call and not self.keys.isdisjoint(other.keys)

    def ends_before_commit(self) -> bool:
        """Whether the next holder could read before this one's writes are visible."""
        statements = [step for step in self.call.effects if step.statements]
        last_write = max((step.index for step in data_writes(self.call) if self.covers(step)), default=math.inf)
        commit = next((step for step in statements if step.index >= last_write and not step.is_uncommitted), None)
        return self.reason != ROW and commit is not None and not self.covers(commit)

    def misses_new_rows(self) -> bool:
        """Whether the locking read alone decides on an insert. After its wait, it would not see the other's new row."""
        reads = list(filter(self.covers, data_reads(self.call)))
        if self.reason != ROW or not reads:
            return False
        for table in tables_of(reads[0]):
            writes = [step for step in data_writes(self.call) if self.covers(step) and table in tables_of(step)]
            if writes and all(map(is_insert, writes)):
                return not any(table in tables_of(read) and read.index < writes[0].index for read in reads[1:])
        return False


def common_lock(locks: Sequence[Lock]) -> Lock | None:
    """Return a lock that both requests took, and could protect their writes."""
    sound = [lock for lock in locks if not lock.ends_before_commit() and not lock.misses_new_rows()]
    common = (lock for lock in sound if any(map(lock.excludes, sound)))
    return min(common, key=lambda lock: not any(map(lock.covers, data_writes(lock.call))), default=None)


class LockTable:
    """Records the locks of the running request. `before_wait` is called before it may have to wait for one."""

    def __init__(self, timeline: Timeline, before_wait: Callable[[], None]) -> None:
        self.current_call = timeline.current_execution
        self._timeline, self._before_wait = timeline, before_wait
        self._locks: list[Lock] = []
        self._is_enforced = False

    def begin_run(self, locks: list[Lock], *, is_enforced: bool) -> None:
        """Append to `locks` from now on."""
        self._locks, self._is_enforced = locks, is_enforced

    def take(self, name: str, reason: str, keys: Collection[Hashable], *, waits: bool = True) -> bool:
        """Return False if locks are enforced, the other request has this one, and the caller does not wait."""
        call, process = self.current_call(), effects.current_process()
        if call is None or process is None:
            return True
        if self._is_enforced and waits:
            self._before_wait()
        with effects.effect(LOCK, name, writes=False):
            step = next((step for step in reversed(call.steps) if step.kind == LOCK), None)
            if step is None:  # nothing is recorded during an import
                return True
            lock = Lock(name, reason, frozenset(keys), call, step)
            for wait_ns in _WAITS_NS if waits else ():
                if self._is_blocked(lock):
                    process.block(wait_ns)
            if self._is_blocked(lock):
                lock.is_void, lock.is_denied = waits, not waits
            self._locks.append(lock)
        return not lock.is_denied

    def release(self, key: Hashable) -> None:
        # Only the innermost, because a lock may be reentrant.
        for lock in [lock for lock in self._held() if key in lock.keys][-1:]:
            lock.released_index = len(self._timeline.steps)

    def release_rows(self, savepoint: str = "") -> None:
        """Release the row locks of a transaction, or those that it has taken since a savepoint."""
        for lock in self._held():
            later = (step.description.replace('"', "") for step in lock.call.steps if step.index > lock.step.index)
            if lock.reason == ROW and f"SAVEPOINT {savepoint}" not in later:
                lock.released_index = len(self._timeline.steps)

    def note_counter(self, key: Hashable) -> None:
        """Note that a key is incremented. A rate limiter also begins with `cache.add`."""
        for lock in self._locks:
            lock.is_void |= key in lock.keys

    def _held(self) -> Iterator[Lock]:
        call = self.current_call()
        return (lock for lock in self._locks if lock.call is call and lock.is_held)

    def _is_blocked(self, lock: Lock) -> bool:
        return self._is_enforced and any(other.is_held and other.excludes(lock) for other in self._locks)
