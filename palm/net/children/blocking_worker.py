"""Runs a worker process for the simulator. The simulator pauses simulated time while it waits for each call to the
worker.

The simulator talks to the worker through `palm.net.children.driver`, just as a production server does. The only
difference is that a small blocking poll loop replaces the asyncio event loop.
"""

from __future__ import annotations

import select
import socket
import subprocess
from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress

from palm.core.message import Peer
from palm.errors import StartFailed
from palm.net.children.connection import Process
from palm.net.children.driver import WorkerDriver
from palm.net.children.external import SOCKET_VARIABLE, create_connection, start_process, start_worker
from palm.net.children.process import describe_exit
from palm.net.children.submitted_work import SubmittedWork
from palm.ports.child import CancelCall, ChildMessages, Notice
from palm.runtime.user_code.envelope import Work
from palm.runtime.user_code.results.routing import MAX_RESULTS_BYTES
from palm.wire import worker
from palm.wire.worker_messages import AdapterMessage, FunctionRequest, Logged, Native, Outcome, Progress, Yielded

EXIT_TIMEOUT_S = 10.0
"""How many seconds a worker process may take to clean up and exit."""

FIRST_STALL_S = 1.0
STALL_S = 0.005
"""How many seconds a concurrent call may send nothing before the simulator assumes that the call is blocked by another
call. A call can block others by holding a lock while it waits for the simulator to answer a request. A longer timeout
(`FIRST_STALL_S`) applies until the first time that a call is assumed to be blocked. If the simulator mistook a slow
call for a blocked call, the simulation's outcome would depend on real time.
"""

Event = FunctionRequest | Logged | Yielded | Progress | list[Outcome]

PROGRAM_HOST_VARIABLE = "PALM_PROGRAM_HOST"
"""The name of the environment variable that holds a test runner's socket path. A test runner sets this variable if it
can run server programs inside the test runner's own process. Running there lets a debugger that is attached to the test
runner stop in the server's code.
"""


class HostedProgram:
    """A handle on a server program that runs inside the test runner's process. The program ends when its socket to the
    test runner is closed. `ProgramHost.java` implements the test runner's side.
    """

    def __init__(self, control_socket: socket.socket) -> None:
        self._control_socket = control_socket
        self.pid = 0
        self.returncode: int | None = None

    def poll(self) -> int | None:
        try:
            return self.wait(0)
        except subprocess.TimeoutExpired:
            return None

    def wait(self, timeout: float | None = None) -> int:
        if self.returncode is None:
            self._control_socket.settimeout(timeout)
            try:
                self._control_socket.recv(1)
            except (TimeoutError, BlockingIOError):
                raise subprocess.TimeoutExpired("the program", timeout or 0) from None
            except OSError:
                pass
            self.kill()
        return 0

    def kill(self) -> None:
        self.returncode = 0
        self._control_socket.close()


def start_program(command: Sequence[str], environment: Mapping[str, str]) -> Process:
    """Start a server program, normally as a subprocess. If a test runner such as JUnit offers to run the program inside
    the runner's own process for debugging, the program runs there instead.
    """
    if host := environment.get(PROGRAM_HOST_VARIABLE):
        control_socket = socket.socket(socket.AF_UNIX)
        control_socket.connect(host)
        request = "\0".join((environment[SOCKET_VARIABLE], *command)).encode()
        control_socket.sendall(len(request).to_bytes(4, "big") + request)
        if control_socket.recv(1) == b"\1":
            return HostedProgram(control_socket)
        control_socket.close()
    return start_process(command, environment)


class WorkerDied(Exception):
    """The worker process exited during a call. The exception's message says how the process ended, such as "exited with
    code 7".
    """


class _BlockingPoller:
    """Implements `palm.net.children.driver.Poller`."""

    def __init__(self) -> None:
        self._callbacks: dict[tuple[int, int], Callable[[], object]] = {}

    def add_reader(self, fd: int, callback: Callable[[], object], /) -> None:
        self._callbacks[fd, select.POLLIN] = callback

    def remove_reader(self, fd: int, /) -> None:
        self._callbacks.pop((fd, select.POLLIN), None)

    def add_writer(self, fd: int, callback: Callable[[], object], /) -> None:
        self._callbacks[fd, select.POLLOUT] = callback

    def remove_writer(self, fd: int, /) -> None:
        self._callbacks.pop((fd, select.POLLOUT), None)

    def run_once(self, timeout_s: float | None = None) -> bool:
        """Wait until at least one file descriptor is ready, and run the callback of each ready descriptor. Returns
        False on a timeout.
        """
        poll = select.poll()  # `select.select` is limited to 1,024 descriptors
        for fd, _ in self._callbacks:
            poll.register(fd, sum(event for other, event in self._callbacks if other == fd))
        ready = poll.poll(None if timeout_s is None else timeout_s * 1000)
        for fd, events in ready:
            for event in (select.POLLIN, select.POLLOUT):
                if events & (event | select.POLLHUP | select.POLLERR) and (fd, event) in self._callbacks:
                    self._callbacks[fd, event]()
        return bool(ready)


class BlockingWorker:
    """Controls a worker process through blocking methods, which return the process's events one at a time.

    Creating this object raises BadRequest if the program does not define a server. The class implements the `CallCodec`
    and `DriverEvents` interfaces that `WorkerDriver` needs. The outcomes of calls are returned exactly as the process
    sent them, because the simulator validates them itself.
    """

    def __init__(self, command: Sequence[str], environment: Mapping[str, str]) -> None:
        started = start_worker(command, environment, start_program)
        self.offers = started.offers
        self._process = started.process
        self._connection = create_connection(started)
        self._poller = _BlockingPoller()
        self._driver = WorkerDriver(self._poller, self._connection, self, self)
        self._init = b""
        self._is_ready = False
        self._outcomes: list[Outcome] = []
        self._events: list[tuple[int, Event]] = []
        """The worker's events that have not been read yet. Each event is paired with the ID of the call that it belongs
        to. The ID is 0 if the event does not belong to a running call.
        """
        self._cancel_of: dict[int, CancelCall] = {}
        """Maps the ID of each running call to a function that cancels the call."""
        self._unanswered: dict[int, int] = {}
        """Maps the ID of each unanswered request from the worker to the ID of the call that made the request."""
        self._stall_s = FIRST_STALL_S
        self._is_exiting = False
        self._start_error = ""
        self._violation = ""

    def begin(self, server: str, instance: Peer, max_payload_bytes: int) -> None:
        """Tell the worker process to create its server object, and wait until it is ready. Raises WorkerDied or
        StartFailed.
        """
        self._init = worker.encode_init(server, instance, max_payload_bytes, max_results_bytes=MAX_RESULTS_BYTES)
        self._driver.start()
        while not self._is_ready:
            self._poll(None)
        self._events.clear()

    def submit(self, function: str, call: Sequence[ChildMessages], *, concurrent: bool) -> int:
        """Start one function call for the given messages, and return the call's ID. Pass the ID to `next_event` to get
        the call's events.
        """
        number = self._driver.last_number + 1
        if concurrent:
            self._cancel_of[number] = self._driver.start_call(
                function, call, [len(call)], lambda outcomes, _: self._on_end(number, outcomes)
            )
        else:
            self._driver.submit(function, call, [len(call)])
            self._cancel_of[number] = self._driver.cancel
        return number

    def next_event(self, call: int) -> Event | None:
        """Wait for a call's next event: a request, a log line, a yielded result or, at the end, the list of outcomes.

        Returns None if the call appears to be blocked by another call. The caller must then advance simulated time, so
        that the other call can continue. Raises WorkerDied if the worker process exits.
        """
        while True:
            for index, (number, event) in enumerate(self._events):
                if number in (0, call):
                    del self._events[index]
                    if isinstance(event, list):
                        del self._cancel_of[call]
                    return event
            may_be_blocked = any(number not in (0, call) for number in self._unanswered.values())
            if not self._poll(self._stall_s if may_be_blocked else None):
                self._stall_s = STALL_S
                return None

    def cancel(self, call: int, notice: Notice) -> None:
        self._cancel_of[call](notice)

    def answer(self, request: FunctionRequest, reply: bytes) -> None:
        self._unanswered.pop(request.number, None)
        self._driver.send(reply)

    def end(self) -> None:
        """Tell the worker process to clean up and exit, and kill it if it has not exited after `EXIT_TIMEOUT_S`
        seconds."""
        self._driver.send(worker.encode_end())
        with suppress(subprocess.TimeoutExpired):
            self._process.wait(EXIT_TIMEOUT_S)
        self.kill()

    def kill(self) -> None:
        """Kill the process immediately. Calling this method repeatedly is safe."""
        self._process.kill()
        self._process.wait()
        self._connection.startup_resources.close()
        self._connection.resources.close()

    def _poll(self, timeout_s: float | None) -> bool:
        if self._start_error:
            raise StartFailed(self._start_error)
        if self._violation or self._is_exiting:
            raise WorkerDied(self._violation or self._describe_exit())
        return self._poller.run_once(timeout_s)

    def _on_end(self, number: int, outcomes: Sequence[Outcome]) -> None:
        self._events.append((number, list(outcomes)))

    def _describe_exit(self) -> str:
        try:
            return describe_exit(self._process.wait(EXIT_TIMEOUT_S))
        except subprocess.TimeoutExpired:
            return "closed its socket"

    # -- called by the driver -----------------------------------------------------------------------------------------

    def init_message(self) -> bytes:
        return self._init

    def encode_work(
        self,
        function: str,
        messages: Sequence[ChildMessages],
        sizes: Sequence[int] | None,
        number: int,
        concurrent: bool = False,
    ) -> bytes:
        return worker.encode_work(function, [group.batch for group in messages], sizes, number, concurrent)

    def convert_outcomes(
        self, function: str, batches: Sequence[ChildMessages], outcomes: Sequence[Outcome]
    ) -> Sequence[Outcome]:
        return outcomes

    def on_ready(self) -> None:
        self._is_ready = True

    def on_outcomes(self, outcomes: Sequence[Outcome], took_ns: int, is_done: bool) -> None:
        self._outcomes += outcomes
        if is_done:
            self._on_end(self._driver.last_number, self._outcomes)
            self._outcomes = []

    def on_message(self, message: AdapterMessage, context: Work | None) -> None:
        submitted = context and (context.together or [context])[0].invocation
        number = submitted.number if isinstance(submitted, SubmittedWork) else 0
        if isinstance(message, FunctionRequest):
            self._unanswered[message.number] = number
        if not isinstance(message, Native):
            self._events.append((number, message))

    def on_exiting(self, error: str) -> None:
        self._is_exiting = True
        self._start_error = self._start_error or error

    def on_violation(self, violation: str) -> None:
        self._violation = f"was killed because {violation}"
