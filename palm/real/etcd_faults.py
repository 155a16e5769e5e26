"""The faults of the registry in a real run: members crash, freeze and return, history and leases are lost, and writes
are refused. Slow ones run beside everything else."""

from __future__ import annotations

import asyncio
from functools import partial
from types import MappingProxyType
from typing import Any, Callable, Collection, Coroutine, Mapping

from palm.core.message import Peer
from palm.errors import HarnessError
from palm.net.etcd.registry import EtcdRegistry
from palm.net.host import NetHost
from palm.net.zmq.keys import KeyPair
from palm.net.zmq.transport import ZmqTransport
from palm.real.etcd import RealEtcd
from palm.real.tokens import Tokens
from palm.runtime.client.engine import ClientEngine
from palm.scenario.administration import Work, administer
from palm.scenario.names import SameAs, Target, TheRegistry
from palm.scenario.primitives import Done, Undo
from palm.sim.registry.server import Applied
from palm.wire.record import instances_prefix


class EtcdFaults:
    """`failures` returns how many calls to the registry have failed so far. `fail` is called if a fault could not be
    made. `doubts`: by step, how many answers may still be lost."""

    def __init__(
        self,
        etcd: RealEtcd,
        *,
        failures: Callable[[], int],
        fail: Callable[[str], None],
        doubts: Mapping[str, Tokens] = MappingProxyType({}),
    ) -> None:
        self._etcd = etcd
        self._failures = failures
        self._fail = fail
        self._doubts = doubts
        self._members: dict[str, int] = {}
        """By step for a single member: which one. -1 while it is being looked for."""
        self._tasks: set[asyncio.Task[None]] = set()
        self._last: asyncio.Task[None] | None = None
        self._administrator = asyncio.Lock()
        """A thread that does one thing after another."""

    @property
    def members(self) -> int:
        return len(self._etcd.endpoints)

    # -- all of it ----------------------------------------------------------------------------------------------------

    def stop(self) -> Done:
        touched = self._failures_from_now()
        self._have(self._etcd.down)
        return Done(touched, (Undo(self._have, self._etcd.up),))

    def save(self) -> Done:
        saved: list[int] = []
        self._slowly(self._etcd.save, lambda: saved.append(1))
        return Done(lambda: len(saved))

    def lose(self) -> Done:
        touched = self._failures_from_now()
        self._slowly(self._etcd.lose)
        return Done(touched, (Undo(self._slowly, self._etcd.up),))

    def lose_quorum(self) -> Done:
        return self._freeze(self._etcd.majority)

    def compact(self) -> Done:
        counts: list[int] = []
        self._soon(self._compact(counts))
        return Done(lambda: sum(counts))

    def fill(self) -> Done:
        self._soon(self._etcd.refuse_writes())
        return Done(self._failures_from_now(), (self._take_writes,))

    def lose_answers(self, step: str, writes: int, applied: Applied) -> Done:
        """The process that writes next takes a token, and makes the fault itself."""
        doubts = self._doubts[step]
        doubts.give(writes)
        return Done(lambda: doubts.taken, (doubts.take_back,))

    def refuse_users(self) -> Done:
        raise HarnessError("the etcd of a run wants no password")

    def administer(self, step: str, work: Work) -> Done:
        keys, touched = KeyPair(), set[Peer]()
        host = NetHost("administrator", ZmqTransport(keys.peer, keys=keys), EtcdRegistry(self._etcd.settings))
        asyncio.get_running_loop().set_exception_handler(None)  # the host's is for a loop of its own

        async def do() -> None:
            async with self._administrator:
                await administer(ClientEngine(host), work, touched)

        self._soon(do())
        return Done(lambda: len(touched))

    def expire(self, who: Collection[Peer]) -> Done:
        """End the leases of these instances."""
        ended: list[Peer] = []
        self._soon(self._expire(who, ended))
        return Done(lambda: len(ended))

    # -- all of it, or one member -------------------------------------------------------------------------------------

    def crash(self, step: str, who: Target) -> Done:
        if self._is_member(who):
            return Done(self._on_member(step, who, self._etcd.crash), (partial(self._restart_member, step),))
        touched = self._failures_from_now()
        self._have(self._etcd.crash_all)
        return Done(touched, (Undo(self._have, self._etcd.restart_all),))

    def restart(self, step: str, who: Target) -> Done:
        if self._is_member(who):
            return Done(self._on_member(step, who, self._etcd.restart))
        self._have(self._etcd.restart_all)
        return Done.times(1)

    def freeze(self, step: str, who: Target) -> Done:
        if not self._is_member(who):
            return self._freeze(self.members)
        return Done(self._on_member(step, who, partial(self._etcd.freeze, 1)), (Undo(self._have, self._etcd.thaw),))

    def _freeze(self, count: int) -> Done:
        touched = self._failures_from_now()
        self._have(partial(self._etcd.freeze, count))
        return Done(touched, (Undo(self._have, self._etcd.thaw),))

    async def aclose(self) -> None:
        """Cancel all that has not happened yet."""
        for task in tuple(self._tasks):
            task.cancel()
            await asyncio.gather(task, return_exceptions=True)

    def _failures_from_now(self) -> Callable[[], int]:
        before = self._failures()
        return lambda: self._failures() - before

    def _is_member(self, who: Target) -> bool:
        """Whether the step is for a single member."""
        return who.step in self._members if isinstance(who, SameAs) else isinstance(who, TheRegistry) and who.is_one

    def _on_member(self, step: str, who: Target, do: Callable[[int], None]) -> Callable[[], int]:
        """Call `do` for the step's member. Returns the number of members, once it is done."""

        async def find_and_do() -> None:
            match who:
                case SameAs(step=other):
                    member = self._members[other]
                case TheRegistry(member=int(index)):
                    member = index
                case _:
                    member = await self._etcd.leader()
            self._members[step] = member
            self._have(partial(do, member))

        self._members[step] = -1
        self._soon(find_and_do())
        return lambda: int(self._members[step] >= 0)

    def _restart_member(self, step: str) -> None:
        if self._members[step] >= 0:
            self._have(partial(self._etcd.restart, self._members[step]))

    async def _compact(self, counts: list[int]) -> None:
        counts.append(await self._etcd.compact())

    async def _expire(self, peers: Collection[Peer], ended: list[Peer]) -> None:
        registry = EtcdRegistry(self._etcd.settings)
        try:
            for record in (await registry.get(instances_prefix("palm"))).records:
                peer = Peer(record.key.rpartition("/")[2])
                if peer in peers:
                    await registry.revoke(record.lease)
                    ended.append(peer)
        finally:
            await registry.aclose()

    def _take_writes(self) -> None:
        self._soon(self._etcd.take_writes())

    def _have(self, happen: Callable[[], None]) -> None:
        """Do something to etcd, at once or in the thread."""
        if self._etcd.quick:
            happen()
        else:
            self._slowly(happen)

    def _slowly(self, *happen: Callable[[], None]) -> None:
        """Run these in a thread, one after another, after all that still waits."""
        for each in happen:
            self._last = self._soon(self._after(self._last, each))

    async def _after(self, before: asyncio.Task[None] | None, happen: Callable[[], None]) -> None:
        if before is not None:
            await asyncio.wait([before])
        await asyncio.to_thread(happen)

    def _soon(self, work: Coroutine[Any, Any, None]) -> asyncio.Task[None]:
        task = asyncio.create_task(work)
        self._tasks.add(task)
        task.add_done_callback(self._did)
        return task

    def _did(self, task: asyncio.Task[None]) -> None:
        self._tasks.discard(task)
        if not task.cancelled() and (error := task.exception()) is not None:
            self._fail(f"a fault of the registry could not be made: {error}")
