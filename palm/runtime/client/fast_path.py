"""A client's fastest code path, used for a single call while the client has nothing else to do.

The call and its result pass directly between the caller, `ClientFastPath` and the network, without going through the
driver's event queue. See docs/internals/fast-calls.md.
"""

from __future__ import annotations

from typing import Any, Callable

from palm.core.client.fast_path import ClientFastPath
from palm.core.effect import Deliver, Send
from palm.core.event import BatchReceived, Offered
from palm.core.message import Batch, Peer
from palm.ports.host import Host
from palm.runtime.driver import Driver


class CallFastPath:
    """Sends single calls and delivers their results. Like `ClientEngine`, this class must be used only by the thread
    that currently runs the client's event loop.
    """

    def __init__(self, host: Host, driver: Driver, node: ClientFastPath) -> None:
        self.receivers: dict[int, Callable[[int, Any], None]] = {}
        """The result callback of each internal job through which the client sends single calls. The callback receives a
        call's sequence number and the call's result.
        """
        self._now = host.now
        self._driver = driver
        self._node = node
        driver.shortcut, driver.before_step = self._try_deliver, lambda events: node.finish_bookkeeping()

    def start(
        self, number: int, payload: bytes, deadline: int | None, metadata: bytes, now: int, key: bytes = b""
    ) -> Send | None:
        """Choose the instance that will receive the next message of a job.

        The caller must pass the return value to `send` immediately afterwards. A return value of None means that the
        message must be passed to `ClientEngine.offer` instead.
        """
        driver = self._driver
        send = self._node.start_call(number, payload, deadline, metadata, now, key) if driver.is_idle else None
        if driver.instrument is not None and send is not None:
            event = Offered(number, [payload], deadline, 0, [metadata] if metadata else None, 0, [key] if key else None)
            driver.instrument.step(now, event, [send])
        return send

    def send(self, send: Send, now: int) -> None:
        self._driver.send_now(send.peer, send.batch)
        self._driver.wake_by(self._node.finish_bookkeeping(), now)

    def _try_deliver(self, peer: Peer, batch: Batch) -> bool:
        now, number, driver = self._now(), batch.header.job.number, self._driver
        receiver = self.receivers.get(number)
        if receiver is None or (wake_at := self._node.end_call(peer, batch, now)) is None:
            return False
        if driver.instrument is not None:
            deliver = Deliver(number, batch.sequences, batch.payloads, None, is_consumed=True)
            driver.instrument.step(now, BatchReceived(peer, batch), [deliver])
        receiver(batch.sequences[0], batch.payloads[0])
        driver.wake_by(wake_at, now)
        return True
