"""Injects faults into a real etcd cluster: crashed or frozen members, lost history or leases, and rejected writes."""

from __future__ import annotations

import asyncio
import time
from collections.abc import Awaitable
from concurrent.futures import ThreadPoolExecutor
from contextlib import aclosing
from functools import partial
from types import MappingProxyType
from typing import Any, Callable, Collection, Mapping, TypeVar

from palm.core.message import Peer
from palm.errors import HarnessError
from palm.net.background_tasks import BackgroundTasks
from palm.net.etcd.registry import EtcdRegistry
from palm.net.host import NetHost
from palm.net.zmq.keys import KeyPair
from palm.net.zmq.transport import ZmqTransport
from palm.runtime.client.engine import ClientEngine
from palm.scenario.administration import AdminTask, administer
from palm.scenario.primitives import ActionResult, Undo, count_from_now
from palm.scenario.targets import RegistryMembers, SameAs, Target
from palm.sim.registry.server import Applied
from palm.testbed.etcd import RealEtcd
from palm.testbed.tokens import Tokens
from palm.wire.record import instances_prefix

T = TypeVar("T")


class EtcdFaults:
    """Injects the registry faults of a scenario's script into a real etcd. Slow operations run in the background.

    The `failures` callback returns the number of registry calls that have failed so far. The `fail` callback is called
    if a fault cannot be injected. `reply_drops` holds a semaphore for each script step that drops etcd responses. The
    semaphore counts the responses that the step has yet to drop.
    """

    def __init__(
        self,
        etcd: RealEtcd,
        *,
        failures: Callable[[], int],
        fail: Callable[[str], None],
        reply_drops: Mapping[str, Tokens] = MappingProxyType({}),
    ) -> None:
        self.members = len(etcd.endpoints)
        self._etcd = etcd
        self._failures = failures
        self._reply_drops = reply_drops
        self._members: dict[str, int] = {}
        """For each script step that targets one etcd member, the member's index, or -1 while it is being determined."""
        self._tasks = BackgroundTasks(lambda error: fail(f"could not inject a registry fault: {error}"))
        self._thread = ThreadPoolExecutor(1)
        """Runs the blocking operations, in order."""
        self._last_operation: asyncio.Future[None] | None = None
        self._delay_s = 0.0
        """How long after its step the last fault took effect. Only `_thread` uses this attribute."""
        self._admin_lock = asyncio.Lock()
        """The lock that serializes administrative operations on etcd."""

    @property
    def is_busy(self) -> bool:
        """Whether a fault is still being injected or undone, although the script has moved on."""
        return self._last_operation is not None and not self._last_operation.done()

    # -- the whole cluster --------------------------------------------------------------------------------------------

    def stop(self) -> ActionResult:
        return self._outage(self._etcd.kill_all, self._etcd.start_all)

    def back_up(self) -> ActionResult:
        backup = self._run_on_thread(self._etcd.back_up)
        return ActionResult(lambda: int(_has_succeeded(backup)))

    def lose_data(self) -> ActionResult:
        self._run_on_thread(self._etcd.lose_data)
        return ActionResult(count_from_now(self._failures), (Undo(self._run_on_thread, self._etcd.start_all),))

    def lose_quorum(self) -> ActionResult:
        return self._outage(partial(self._etcd.freeze, self._etcd.majority), self._etcd.thaw)

    def compact(self) -> ActionResult:
        return self._count_in_background(self._etcd.compact())

    def fill_disk(self) -> ActionResult:
        self._set_full(True)
        return ActionResult(count_from_now(self._failures), (Undo(self._set_full, False),))

    def drop_write_replies(self, step: str, writes: int, applied: Applied) -> ActionResult:
        """Arrange for the replies to the next `writes` registry writes to be lost. Each process under test discards the
        replies to its own writes. A semaphore shared by the processes limits the total number of discarded replies.
        """
        reply_drops = self._reply_drops[step]
        reply_drops.release(writes)
        return ActionResult(lambda: reply_drops.taken, (reply_drops.revoke_unused,))

    def refuse_users(self) -> ActionResult:
        raise HarnessError("the etcd of a real run has no authentication")

    def administer(self, step: str, task: AdminTask) -> ActionResult:
        keys, affected = KeyPair(), set[Peer]()
        host = NetHost("administrator", ZmqTransport(keys.peer, keys=keys), EtcdRegistry(self._etcd.settings))
        asyncio.get_running_loop().set_exception_handler(
            None
        )  # undo the handler that NetHost installed on the shared loop

        async def run_task() -> None:
            async with self._admin_lock:
                await administer(ClientEngine(host), task, affected)

        self._spawn(run_task())
        return ActionResult(lambda: len(affected))

    def expire(self, peers: Collection[Peer]) -> ActionResult:
        """Revoke the etcd leases of the given server instances, as if the leases had expired."""
        return self._count_in_background(self._expire(peers))

    # -- the whole cluster or one member ------------------------------------------------------------------------------

    def crash(self, step: str, target: Target) -> ActionResult:
        if self._is_member(target):
            return ActionResult(
                self._apply_to_member(step, target, self._etcd.crash), (partial(self._restart_member, step),)
            )
        return self._outage(self._etcd.crash_all, self._etcd.restart_all)

    def restart(self, step: str, target: Target) -> ActionResult:
        if self._is_member(target):
            return ActionResult(self._apply_to_member(step, target, self._etcd.restart))
        self._run(self._etcd.restart_all)
        return ActionResult.with_count(1)

    def freeze(self, step: str, target: Target) -> ActionResult:
        if not self._is_member(target):
            return self._outage(partial(self._etcd.freeze, self.members), self._etcd.thaw)
        return ActionResult(
            self._apply_to_member(step, target, partial(self._etcd.freeze, 1)), (Undo(self._run_undo, self._etcd.thaw),)
        )

    def _outage(self, begin: Callable[[], None], end: Callable[[], None]) -> ActionResult:
        self._run(begin)
        return ActionResult(count_from_now(self._failures), (Undo(self._run_undo, end),))

    async def aclose(self) -> None:
        """Cancel all pending operations."""
        self._tasks.cancel()
        await self._tasks.wait()
        await asyncio.to_thread(self._thread.shutdown)

    def _is_member(self, target: Target) -> bool:
        """Return whether a script step's target is a single etcd member rather than the whole cluster."""
        return (
            target.step in self._members
            if isinstance(target, SameAs)
            else isinstance(target, RegistryMembers) and target.is_single_member
        )

    def _apply_to_member(self, step: str, target: Target, operation: Callable[[int], None]) -> Callable[[], int]:
        """In the background, find the etcd member that a step of the fault script targets, and call `operation` with
        the member's index. The returned function gives the number of members affected so far, which is 0 or 1.
        """

        async def find_and_apply() -> None:
            match target:
                case SameAs(step=other):
                    member = self._members[other]
                case RegistryMembers(member=int(index)):
                    member = index
                case _:
                    member = await self._etcd.leader()
            self._members[step] = member
            self._run(partial(operation, member))

        self._members[step] = -1
        self._spawn(find_and_apply())
        return lambda: int(self._members[step] >= 0)

    def _restart_member(self, step: str) -> None:
        if self._members[step] >= 0:
            self._run_undo(partial(self._etcd.restart, self._members[step]))

    async def _expire(self, peers: Collection[Peer]) -> int:
        async with aclosing(EtcdRegistry(self._etcd.settings)) as registry:
            records = (await registry.get(instances_prefix("palm"))).records
            leases = [record.lease for record in records if record.key.rpartition("/")[2] in peers]
            for lease in leases:
                await registry.revoke(lease)
        return len(leases)

    def _set_full(self, is_full: bool) -> None:
        self._spawn(self._etcd.set_full(is_full))

    def _count_in_background(self, work: Awaitable[int]) -> ActionResult:
        task = self._spawn(work)
        return ActionResult(lambda: task.result() if _has_succeeded(task) else 0)

    def _run(self, operation: Callable[[], None]) -> None:
        """Run an operation on the etcd cluster. If the members are local processes, the operation runs immediately on
        the calling thread. If controlling a member is slow, as with containers, it runs on a background thread.
        """
        requested_at = time.monotonic()

        def run_and_measure() -> None:
            operation()
            self._delay_s = time.monotonic() - requested_at

        if self._etcd.is_immediate:
            operation()
        else:
            self._run_on_thread(run_and_measure)

    def _run_undo(self, undo: Callable[[], None]) -> None:
        """End a fault like `_run`, but as late as it began. A busy container engine would otherwise shorten it."""
        requested_at = time.monotonic()

        def wait_and_undo() -> None:
            time.sleep(max(0, requested_at + self._delay_s - time.monotonic()))
            undo()

        if self._etcd.is_immediate:
            undo()
        else:
            self._run_on_thread(wait_and_undo)

    def _run_on_thread(self, operation: Callable[[], None]) -> asyncio.Future[None]:
        self._last_operation = self._spawn(asyncio.wrap_future(self._thread.submit(operation)))
        return self._last_operation

    def _spawn(self, work: Awaitable[T]) -> asyncio.Future[T]:
        return self._tasks.add(asyncio.ensure_future(work))


def _has_succeeded(task: asyncio.Future[Any]) -> bool:
    return task.done() and not task.cancelled() and task.exception() is None
