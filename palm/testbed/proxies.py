"""The TCP proxies through which a scenario breaks one process's connections. A process has one proxy for each peer that
it connects to, if that peer is on another machine. It also has two proxies per etcd member: one for requests and one
for watches.

The proxies run in the connecting process, because only that process knows which peer a connection belongs to. The
accepting process has no proxies, so each connection passes through exactly one.
"""

from __future__ import annotations

import asyncio
from dataclasses import replace
from typing import Iterable

from palm.core.peers.address import with_key, without_key
from palm.net.background_tasks import BackgroundTasks
from palm.net.etcd.settings import EtcdSettings
from palm.ports.transport import Address, Peer
from palm.scenario.primitives import ActionResult, Undo, count_from_now
from palm.sim.network import Ends, Network
from palm.sim.registry.server import REGISTRY_MACHINE as REGISTRY
from palm.testbed.proxy import Proxy

_TCP = "tcp://"
RESET_DELAY_S = 0.5
"""How long a proxy waits between dropping an etcd response and resetting the connection. The delay ensures that etcd
has executed the request before the client sees the failure.
"""


class Proxies:
    """Injects connection faults into one process. `machine` is the name of the process's machine in the scenario. Use
    this object only on the running event loop.
    """

    def __init__(self, machine: str, network: Network) -> None:
        self._machine = machine
        self._network = network
        self._to_peers: dict[tuple[Peer, Address], tuple[str, Proxy]] = {}
        self._request_proxies: list[Proxy] = []
        self._watch_proxies: list[Proxy] = []
        self._closing = BackgroundTasks()
        self._lag_s = 0.0

    # -- proxy addresses ----------------------------------------------------------------------------------------------

    def to_peer(self, peer: Peer, machine: str, address: Address) -> Address:
        """Return the address of a proxy to connect to instead of the peer's `address`. Repeated calls return the same
        proxy, until `close_peer` closes it.
        """
        if machine == self._machine or not address.startswith(_TCP):
            return address
        plain, key = without_key(address)
        known = self._to_peers.get((peer, address))
        if known is None:
            known = self._to_peers[peer, address] = machine, Proxy(plain.removeprefix(_TCP)).start()
        return with_key(_TCP + known[1].endpoint, key)

    def close_peer(self, peer: Peer, keep: Address = "") -> None:
        """Close the proxies to a peer, except the one for the address `keep`."""
        for key in [key for key in self._to_peers if key[0] == peer and key[1] != keep]:
            self._closing.add(asyncio.create_task(self._to_peers.pop(key)[1].aclose()))

    def to_registry(self, settings: EtcdSettings) -> tuple[EtcdSettings, EtcdSettings]:
        """Return two copies of the etcd settings that point to proxies, one for requests and one for watches. Separate
        proxies let requests and watches fail independently.
        """
        request_proxies = [Proxy(target).start() for target in settings.targets]
        watch_proxies = [Proxy(target).start() for target in settings.targets]
        self._request_proxies += request_proxies
        self._watch_proxies += watch_proxies
        self._lag(self._lag_s)
        return _via_proxies(settings, request_proxies), _via_proxies(settings, watch_proxies)

    async def aclose(self) -> None:
        for peer in {peer for peer, _ in self._to_peers}:
            self.close_peer(peer)
        for proxy in (*self._request_proxies, *self._watch_proxies):
            await proxy.aclose()
        await self._closing.wait()

    # -- faults -------------------------------------------------------------------------------------------------------

    def reset(self, link: Ends) -> ActionResult:
        broken = sum(proxy.cut() for machine, proxy in self._to_peers.values() if self._matches(link, machine))
        if self._matches(link, REGISTRY):
            broken += sum(proxy.cut() for proxy in (*self._request_proxies, *self._watch_proxies))
        return ActionResult.with_count(broken)

    def drop_watches(self) -> ActionResult:
        return ActionResult.with_count(sum(proxy.cut() for proxy in self._watch_proxies))

    def lag_watches(self, by_ns: int) -> ActionResult:
        self._lag(by_ns / 1e9)
        return ActionResult(
            count_from_now(lambda: sum(proxy.late_bytes for proxy in self._watch_proxies)), (Undo(self._lag, 0.0),)
        )

    def _lag(self, seconds: float) -> None:
        self._lag_s = seconds
        for proxy in self._watch_proxies:
            proxy.lag(seconds)

    def drop_write_replies(self) -> None:
        """Drop all responses on the current registry connections, and reset each connection shortly after its next
        response.
        """
        for proxy in self._request_proxies:
            proxy.hold_answers(break_after_s=RESET_DELAY_S)

    def drop_requests(self) -> None:
        """Drop all requests on the current registry connections, and reset each connection shortly after its next
        request.
        """
        for proxy in self._request_proxies:
            proxy.hold_requests(break_after_s=RESET_DELAY_S)

    def _matches(self, ends: Ends, machine: str) -> bool:
        return self._network.selects(ends, self._machine, machine) or self._network.selects(
            ends, machine, self._machine
        )


def _via_proxies(settings: EtcdSettings, proxies: Iterable[Proxy]) -> EtcdSettings:
    return replace(settings, endpoints=tuple(proxy.endpoint for proxy in proxies))
