"""The graceful shutdown of a server instance: it finishes its messages, then hands over its leadership, and hands
over or saves its replica of the key-value store. It runs `on_stop` before it waits for the work of other instances.
"""

from __future__ import annotations

from functools import partial
from typing import Awaitable, Callable, Coroutine

from palm.core.event import Deposed, DrainRequested, FunctionsUnavailable
from palm.core.message import Instance
from palm.core.parallel.butterfly import ButterflyNode
from palm.core.server.node import ServerNode
from palm.core.store.node import StoreNode
from palm.ports.host import Host
from palm.runtime.driver import Driver
from palm.runtime.polling import wait_until
from palm.runtime.registry.election import Election
from palm.runtime.registry.instance_record import InstanceRecord
from palm.runtime.saved_store import SavedStore
from palm.runtime.store_handover import StoreHandover
from palm.runtime.store_io import StoreIO

POLL_INTERVAL_NS = 10_000_000
REQUEST_POLL_INTERVAL_NS = 1_000_000

SIBLING_POLL_INTERVAL_NS = 50_000_000
"""How often a leader that keeps the store for other draining instances reads their records."""

HANDOVER_TIMEOUT_NS = 500_000_000
"""How long a parallel server's leader waits for its workers to finish when the leader is shutting down. After this
time, the leader gives up the leadership. A leader waits as long for its successor to be elected.
"""

DEREGISTER_TIMEOUT_NS = 1_000_000_000
"""The total time that an exiting instance waits for registry requests. When this time has run out, the instance exits
without deleting its registry keys, and etcd deletes them when the instance's lease expires.
"""

LINGER_NS = 200_000_000
"""The minimum time for which an instance keeps running after it has finished its work. During this time, the instance
rejects messages from peers that do not know that it is shutting down. Those peers have only just connected, or run a
release that does not support drain notices.
"""

MAX_LINGER_NS = 3_000_000_000
"""How long an instance waits for a peer to acknowledge its shutdown notice, once the instance has finished its work."""


class Shutdown:
    """Shuts down one server instance gracefully."""

    def __init__(
        self,
        host: Host,
        node: ServerNode | ButterflyNode,
        driver: Driver,
        store: StoreNode,
        store_io: StoreIO,
        handover: StoreHandover,
        saved: SavedStore,
        election: Election,
        warn: Callable[[str], None],
        is_running: Callable[[], bool],
        run_on_stop: Callable[[], Awaitable[None]],
        reject_late_retries: Callable[[int], None],
    ) -> None:
        """Prepare for a shutdown. `is_running` returns whether a function is running on this instance."""
        self.is_node_drained = False
        """Whether the instance's state machine has reported that it has no messages left."""
        self._host = host
        self._node = node
        self._server_node = node if isinstance(node, ServerNode) else node.server
        self._driver = driver
        self._store = store
        self._store_io = store_io
        self._handover = handover
        self._saved = saved
        self._election = election
        self._warn = warn
        self._is_running = is_running
        self._run_on_stop = run_on_stop
        self._reject_late_retries = reject_late_retries
        self._has_run_on_stop = False
        self._request_time_left_ns = DEREGISTER_TIMEOUT_NS

    @property
    def is_drained(self) -> bool:
        return self.is_node_drained and not self._server_node.tasks

    @property
    def _is_idle(self) -> bool:
        """Whether the instance's own work has ended. An outgoing leader may still be waiting for its workers."""
        if isinstance(self._node, ButterflyNode) and self._node.only_awaits_workers:
            return not (self._is_running() or self._server_node.tasks)
        return self.is_drained

    async def drain(self, record: InstanceRecord | None, timeout_s: float, extend: Callable[[], bool]) -> bool:
        """Announce the shutdown in the registry record `record`, wait for the instance's messages to finish, and run
        `on_stop`.

        Returns False if some messages were still unfinished after `timeout_s` seconds. If this instance is the leader,
        it gives up the leadership as soon as its workers are idle, or after `HANDOVER_TIMEOUT_NS`. If the leader has
        the only replica of the key-value store and another instance can copy it, the leader first waits for that copy,
        for at most `timeout_s` seconds. While messages are unfinished, the timeout restarts whenever `extend` returns
        True. If all instances are draining, the leader keeps the store until their functions have ended.
        """
        host = self._host
        draining_since = host.now()
        self._election.retire()
        if record is not None:
            record.mark_draining()
            await self.run_request(record.write())
        await wait_until(host, lambda: not self._handover.is_waiting_for_successor(), POLL_INTERVAL_NS)
        started_at = host.now()
        until, resign_at = started_at + int(timeout_s * 1e9), started_at + HANDOVER_TIMEOUT_NS
        while (is_extended := not self._is_idle and extend()) or host.now() < until:
            if is_extended:
                until = host.now() + int(timeout_s * 1e9)
            else:
                self._reject_late_retries(until)
            if self.is_drained and record is not None:
                record.publish_drained()
            if not self._store.is_being_copied:
                must_lead = isinstance(self._node, ButterflyNode) and self._node.must_keep_leading
                if self._election.is_leader and (self.is_drained or (host.now() >= resign_at and not must_lead)):
                    await self._hand_over()
                if self._is_idle and not self._election.is_leader:
                    break
            await host.sleep(POLL_INTERVAL_NS)
        if record is not None:
            record.publish_drained()
        await self._resign()
        if self._is_idle and not self.is_drained:
            self._stop_own_functions()  # none may run after `on_stop`
        if not await self._handover.wait(until):
            self._warn(
                f"{self._server_node.server} exits before another instance has a replica of its store (raise --drain)"
            )
        await self._save_store_if_last(draining_since, until)
        is_idle = self._is_idle
        if not is_idle and isinstance(self._node, ButterflyNode) and self._node.is_outgoing:
            self._driver.post_now(DrainRequested(is_out_of_time=True))
        await self._linger(until)
        await self._run_on_stop_once()
        if is_idle:
            await self._stay_while_needed(until, timeout_s, extend)
        return is_idle

    async def _stay_while_needed(self, until: int, timeout_s: float, extend: Callable[[], bool]) -> None:
        """Wait for the messages that this instance has passed on, if they would run again without it."""
        host = self._host
        if self.is_drained and not self._server_node.is_needed(host.now()):
            return
        while not self.is_drained or self._server_node.is_needed(host.now()):
            if not self.is_drained and extend():
                until = host.now() + int(timeout_s * 1e9)
            if host.now() >= until:
                self._driver.post_now(DrainRequested(is_out_of_time=True))
                break
            await host.sleep(POLL_INTERVAL_NS)
        await self._linger(until)

    async def _run_on_stop_once(self) -> None:
        if not self._has_run_on_stop:
            self._has_run_on_stop = True
            await self._run_on_stop()

    def _stop_own_functions(self) -> None:
        """Keep a leader without workers from running the remaining parts of its scattered messages itself."""
        if isinstance(self._node, ButterflyNode):
            self._driver.post_now(FunctionsUnavailable(frozenset(), "its shutdown"))

    async def _hand_over(self) -> None:
        """Give up the leadership, unless running functions would then lose the store."""
        host, term = self._host, self._election.leader.term
        # An idle instance does not wait again for a registry that has already been slow.
        is_hurried = self.is_drained and self._request_time_left_ns <= 0
        siblings = None if is_hurried else await self._handover.siblings()
        if siblings is not None and self._is_store_needed_here(siblings):
            self._stop_own_functions()
            # A store that is in use may still be written by the other functions, and `on_stop` should see their writes.
            if not self._store.replica.store.epoch and not self._has_own_work():
                await self._run_on_stop_once()
            await host.sleep(SIBLING_POLL_INTERVAL_NS)
            return
        await self._resign()
        # Signals arrive one by one, so the expected successor may begin to drain before it is elected.
        until = host.now() + HANDOVER_TIMEOUT_NS
        while siblings and not all(other.draining for other in siblings) and host.now() < until:
            await host.sleep(POLL_INTERVAL_NS)
            siblings = await self._handover.siblings()
            if siblings is None or any(other.term > term for other in siblings):
                return
            if self._is_store_needed_here(siblings):
                self._election.rejoin()
                await wait_until(host, lambda: self._election.is_leader, POLL_INTERVAL_NS, HANDOVER_TIMEOUT_NS)
                self._election.retire()

    def _is_store_needed_here(self, siblings: list[Instance]) -> bool:
        """Whether functions are running somewhere, and no other instance can become the store's primary."""
        if not all(other.draining for other in siblings):
            return False
        return self._has_own_work() or not all(other.drained for other in siblings)

    def _has_own_work(self) -> bool:
        # A parallel server's leader may hold messages that only its successor can finish.
        return not self.is_drained if isinstance(self._node, ServerNode) else self._is_running()

    async def _linger(self, until: int) -> None:
        """Wait until all peers have confirmed that nothing is in transit to or from this instance.

        The wait is needed because a peer drops its connection when the instance leaves the registry. If an at-most-once
        message were still in transit at that time, the message would fail with `FateUnknown`, because its client could
        not know whether it ran.
        """
        host, node = self._host, self._server_node
        until = min(until, host.now() + MAX_LINGER_NS)
        while True:
            announced_at = host.now()
            had_sent_everything = node.has_sent_everything(announced_at)
            self._driver.post_now(DrainRequested())
            await host.sleep(LINGER_NS)
            await wait_until(
                host, partial(self._node.is_drain_confirmed, announced_at), POLL_INTERVAL_NS, until - host.now()
            )
            if host.now() >= until or (had_sent_everything and node.late_batch_at < announced_at):
                return

    async def run_request(self, request: Coroutine[object, object, None]) -> None:
        """Run a registry request during shutdown.

        All requests that are run through this method share a time budget of `DEREGISTER_TIMEOUT_NS`. The request is
        cancelled when that budget is used up.
        """
        task = self._host.spawn(request, "leave the registry")
        started_at, timeout_ns = self._host.now(), max(POLL_INTERVAL_NS, self._request_time_left_ns)
        await wait_until(self._host, lambda: task.done, REQUEST_POLL_INTERVAL_NS, timeout_ns)
        task.cancel()
        self._request_time_left_ns -= self._host.now() - started_at

    async def _resign(self) -> None:
        """Give up the leadership. If this instance has the only replica of the key-value store, first save it and close
        the store's record, so that the next leader does not wait for this instance.
        """
        last = self._store.closing_record()
        if last is not None:
            term = self._store.leadership.term
            self._driver.post_now(Deposed())
            last = last._replace(saved=await self._saved.save())
            self._saved.conclude(is_needed=True)
            await self.run_request(self._store_io.close_record(last, term))
        await self.run_request(self._election.resign())

    async def _save_store_if_last(self, draining_since: int, until: int) -> None:
        """Save a replica in memory if the other instances have crashed or are exiting too."""
        replica, is_last = self._store.replica, partial(self._handover.is_last, draining_since)
        if self._store.is_frozen or replica.durable or not replica.store.epoch or not await is_last():
            return
        saved = await self._saved.save()
        if saved or not replica.store.items:  # otherwise another replica may still succeed in saving the data
            await self.run_request(self._handover.close(saved))
        if saved:
            # Meanwhile, another replica may have closed the store, or a new instance may have begun to copy it.
            await self._handover.wait(until)
            self._saved.conclude(is_needed=await is_last())
