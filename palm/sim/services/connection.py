"""A connection from user code to a simulated service. A fault can be injected into each request."""

from __future__ import annotations

import errno
import os
import sys
from collections import deque
from collections.abc import Callable
from functools import partial
from itertools import count

from palm.sim.draws import DrawKey, Uniform
from palm.sim.services.cuts import Gate
from palm.sim.services.postgres.writing_functions import calls_writing_function
from palm.sim.services.service import Service, ServiceRequest
from palm.sim.user_code import direct_writes, effects
from palm.sim.user_code.effects import Delay, Effect, LoseReply, Refuse, current_process
from palm.sim.user_code.environment import current_environment, outside_user_code
from palm.sim.user_code.user_files import calling_packages

LATENCY = Uniform(100_000, 1_000_000)
"""The distribution of the one-way latency (ns) between user code and a simulated service."""


class Connection:
    """A simulated TCP connection from user code to a service, with random but reproducible latency.

    A connection that the test itself opens has no latency, and faults do not affect it.

    Attributes:
        received: The data that has reached the client and has not been read yet.
        is_at_end: Whether the service has closed the connection or the connection was reset.
        is_reset: Whether the connection ended with a reset instead of a normal close.
        on_readable: A callback that runs when data arrives or the connection ends.
    """

    def __init__(self, service: Service, *, user_timeout_ns: int = 0) -> None:
        """Open the connection, or raise ConnectionRefusedError if the service is down and no partition hides that.

        `user_timeout_ns` is the socket's TCP_USER_TIMEOUT: how long sent data may stay unacknowledged, if not 0.
        """
        process = current_process()
        self.owner = "the test" if process is None else process.name.partition("/")[0]
        self.is_tests_own = process is None or process.name == "program"  # which runs `Simulation.complete`
        self._is_direct = current_environment() is None
        self._requests = Gate(service, current_machine(), is_to_service=True)
        self._replies = Gate(service, current_machine(), is_to_service=False)
        if not self._is_direct:
            if service.outages:
                service.requests += 1
                if not self._is_cut:
                    raise os_error(errno.ECONNREFUSED)
            service.connections += 1
        self.received = bytearray()
        self.is_at_end = self.is_reset = False
        self.on_readable: Callable[[], None] | None = None
        self.kernel = service.kernel
        self._service = service
        key = DrawKey(self.kernel.seed, f"{service.name}/connection-{service.connections}")
        self._latencies_ns = map(partial(key.sample, LATENCY), count(1))
        self._at_service_ns = self._at_client_ns = 0
        self._user_timeout_ns = user_timeout_ns
        self._is_closed = self._loses_replies = False
        self._is_aborted = False
        """Whether one end has dropped the connection during a partition, so that no further request is executed."""
        self._unanswered: deque[Effect | None] = deque()
        self._answered: deque[tuple[Effect | None, str]] = deque()
        self._session = service.accept(self)
        self._has_session = True
        if not self._is_direct:
            self._requests.forward(self._establish)
        if process is not None:
            process.at_end(self._reset)  # another process may find the connection in a module-level pool

    @property
    def is_readable(self) -> bool:
        return bool(self.received) or self.is_at_end

    # -- the client's end ---------------------------------------------------------------------------------------------

    def send(self, data: bytes, *, blocks: bool) -> None:
        """Send data to the service. `blocks` is True if the caller uses a blocking socket, and False if the caller uses
        asyncio.

        Raises:
            ConnectionError: The connection was reset, or an injected fault refuses the request.
        """
        if self.is_reset or self._is_closed:
            raise os_error(errno.ECONNRESET)
        # A constructor or another process may have opened the connection.
        self._requests.machine = self._replies.machine = current_machine()
        request = self._session.parse(data)
        if request is None:
            return
        service, effect = self._service, None
        is_step = request.description and not self._is_direct
        if is_step:
            effect = effects.begin(service.kind, request.description, writes=request.writes, takes_time=blocks)
            service.requests += 1
            if current_process() is None and _changes_data(request):
                direct_writes.note_on_import()
        elif request.description and not self.kernel.running:
            self.kernel.jump(self.kernel.direct_request_ns)
            if request.writes and not request.statements:
                direct_writes.note()
            for sql, _ in request.statements:
                direct_writes.note_sql(sql)
        if effect is not None:
            effect.statements, effect.is_in_transaction = request.statements, request.is_in_transaction
            effect.stored = request.stored
            if request.writing_functions is not None and not (effect.writes or effect.is_journal):
                effect.calls_writing_function = calls_writing_function(request.statements, request.writing_functions)
        fault = None if effect is None else effect.fault
        if isinstance(fault, Refuse) or self.is_reset:
            self._reset()
            effects.end(effect, "connection refused")
            raise _refusal()
        self._unanswered.append(effect)
        delay_ns = 0
        if is_step:
            delay_ns = sum(service.delays_ns) + (fault.duration_ns if isinstance(fault, Delay) else 0)
            if service.reply_losses and not isinstance(fault, LoseReply):
                fault = LoseReply()
        self._to_service(partial(self._arrive, request, fault if isinstance(fault, LoseReply) else None), delay_ns)

    def report_replies(self) -> int:
        """Report finished requests to the fault injectors and other observers, before the client reads the replies.

        Returns:
            The delay (ns) that an injected fault adds before the client may read the replies.
        """
        delay_ns = 0
        while self._answered:
            delay_ns += effects.end_nowait(*self._answered.popleft())
        while self.is_at_end and self._unanswered:
            delay_ns += effects.end_nowait(self._unanswered.popleft(), "no reply: the connection was reset")
        return delay_ns

    def close(self) -> None:
        """Close the client's end of the connection. Requests that are already in transit still reach the service."""
        self._disconnect()
        self.report_replies()
        while self._unanswered:
            effects.end_nowait(self._unanswered.popleft(), "no reply: the client gave up waiting")

    def drop(self) -> None:
        """Close a connection that the client has closed at some earlier time. The service notices without delay."""
        self._is_direct |= self._at_service_ns < self.kernel.now
        self._disconnect()

    def _disconnect(self) -> None:
        if not self._is_closed:
            self._is_closed = True
            if self._requests.is_open:  # otherwise the service still has the connection
                self._service.resets.pop(self._on_outage, None)
            self._to_service(self._close_session, 0)

    def _close_session(self) -> None:
        self._service.resets.pop(self._on_outage, None)
        if self._has_session:
            self._has_session = False
            self._session.close()

    # -- the service's end --------------------------------------------------------------------------------------------

    def reply(self, data: bytes, outcome: str | None = None, *, is_uncommitted: bool = False) -> None:
        """Send data to the client.

        `outcome` is a short summary of the reply, which is shown in the test's timeline. The caller should pass
        `outcome` only with the last part of the reply to the oldest pending request.
        """
        self._to_client(partial(self._deliver, data, outcome, is_uncommitted))

    def report_wait(self, holder: str) -> None:
        if self._unanswered and (effect := self._unanswered[0]) is not None:
            effect.waited_for.append(holder)

    def hang_up(self) -> None:
        self._to_client(partial(self._end, is_reset=False))

    # -- transmission -------------------------------------------------------------------------------------------------

    @property
    def _is_cut(self) -> bool:
        return self._requests.is_cut or self._replies.is_cut

    def _establish(self) -> None:
        """Let the service learn of the connection. libpq has no `Handshake`, so a partition may have delayed this."""
        self._service.resets[self._on_outage] = None
        if self._service.outages:
            self._on_outage()

    def _to_service(self, arrive: Callable[[], None], delay_ns: int) -> None:
        if self._is_direct:
            with outside_user_code():
                return self._requests.forward(arrive)
        self._at_service_ns = max(self._at_service_ns, self.kernel.now + next(self._latencies_ns) + delay_ns)
        self.kernel.call_at(self._at_service_ns, partial(self._transmit, arrive))

    def _transmit(self, arrive: Callable[[], None]) -> None:
        if self._user_timeout_ns and self._is_cut:
            timer = self.kernel.call_at(self.kernel.now + self._user_timeout_ns, self._on_user_timeout)
            self._requests.forward(partial(self._replies.forward, timer.cancel))  # the acknowledgement
        self._requests.forward(arrive)

    def _to_client(self, arrive: Callable[[], None]) -> None:
        if self._is_direct:
            self._replies.forward(arrive)
        elif not self._loses_replies:
            self._at_client_ns = max(self._at_client_ns, self.kernel.now + next(self._latencies_ns))
            self.kernel.call_at(self._at_client_ns, partial(self._replies.forward, arrive))

    def _arrive(self, request: ServiceRequest, loss: LoseReply | None) -> None:
        if self._is_aborted:
            return
        if self._service.outages and not self._is_direct:
            return
        if loss is not None:
            self._loses_replies = True
            self.kernel.call_at(self.kernel.now + loss.reset_after_ns, self._reset)
        self.kernel.trace.record("client", self._service.name, "request")
        request.execute()

    def _deliver(self, data: bytes, outcome: str | None, is_uncommitted: bool) -> None:
        if not self.is_at_end and not self._is_closed:
            self.received += data
            if outcome is not None and self._unanswered:
                effect = self._unanswered.popleft()
                if effect is not None:
                    effect.is_uncommitted, effect.reply = is_uncommitted, data
                self._answered.append((effect, outcome))
            self._notify()

    def _on_outage(self) -> None:
        """End the service's side now, and reset the client's side as soon as no partition is in the way."""
        self._requests.discard()
        self._replies.discard()
        if self._replies.is_cut:
            self._is_aborted = True
            self._service.resets.pop(self._on_outage, None)
            self.kernel.call_soon(self._close_session)
            self._replies.forward(self._reset)
            return
        self._requests.machine = self._replies.machine = None  # so that no partition delays the end of the session
        if self._is_closed:  # the partition was holding that back
            self._to_service(self._close_session, 0)
        self._reset()

    def _on_user_timeout(self) -> None:
        """End the client's side. Linux drops unsent data and sends no reset, so the session lasts until the heal."""
        self._is_aborted = self._is_closed = True
        self._replies.forward(partial(self._requests.forward, self._close_session))
        self._end(is_reset=True)

    def _reset(self) -> None:
        self._disconnect()
        self._end(is_reset=True)

    def _end(self, *, is_reset: bool) -> None:
        if not self.is_at_end:
            self.is_at_end, self.is_reset = True, is_reset
            self._notify()

    def _notify(self) -> None:
        if self.on_readable is not None:
            self.on_readable()


def current_machine() -> str | None:
    """Return the host on which the calling code runs, or None outside a simulated process."""
    process = current_process()
    return None if process is None else process.machine


def os_error(number: int) -> OSError:
    return OSError(number, os.strerror(number))


def _refusal() -> Exception:
    """Return the exception to raise for a request that an injected fault refuses.

    The simulator cannot identify a request until the client sends the request. The "connection refused" error is
    therefore raised from `send`, and not while connecting. The httpcore library ignores socket errors while sending,
    and would report a failed read instead of a refused connection. If the caller is httpcore, this function therefore
    returns httpcore's own `ConnectError`.
    """
    error = os_error(errno.ECONNREFUSED)
    return sys.modules["httpcore"].ConnectError(error) if "httpcore" in calling_packages() else error


def _changes_data(request: ServiceRequest) -> bool:
    if request.statements:
        return any(direct_writes.changes_rows(sql) for sql, _ in request.statements)
    return request.writes
