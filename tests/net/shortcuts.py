"""The table of PALM's shortcuts, each with a switch and a use counter, and a recorder of users' executions.

Both the test's process and the generated servers import this module.
"""

import sys
import threading
import time
from collections import Counter
from pathlib import Path

import palm
from palm.core.client.fast_path import ClientFastPath
from palm.core.node import NEVER_NS
from palm.core.scheduling import balancer
from palm.core.server.fast_path import ServerFastPath
from palm.core.server.forwarder import Forwarder
from palm.net.threads import executor
from palm.net.threads.coroutine_loop import CoroutineLoop
from palm.net.threads.shared_loop import SharedLoop
from palm.runtime.fast_path import IdleFastPath
from palm.runtime.run_queue import CostEstimate, RunQueue
from palm.runtime.user_code.envelope import CURRENT, Envelope
from palm.runtime.user_code.queues import fold
from palm.runtime.user_code.queues.invocation import Invocation
from palm.runtime.user_code.queues.plain_queue import PlainCall
from palm.runtime.user_code.queues.reporter import Reporter
from palm.runtime.user_code.results.outcomes import Outcomes
from palm.runtime.user_code.results.routing import ResultCollector

SHORTCUTS = {  # each method returns a true value if it takes its shortcut, and may always return None
    "client's single call": [(ClientFastPath, "start_call"), (ClientFastPath, "end_call"), (ClientFastPath, "handle")],
    "server's single message": [(ServerFastPath, "handle"), (Forwarder, "_send_single")],
    "unrecorded message": [(IdleFastPath, "try_handle")],
    "borrowed loop": [(SharedLoop, "borrow")],
    "report at once": [(Reporter, "_has_one_message")],
    "unchecked bytes": [(Outcomes, "passes_bytes_through")],
}
NAMES = [*SHORTCUTS, "shared table", "early flush", "held outcome", "preemption"]
LOW_ESTIMATE = "low estimate"
"""A switch that lets a new job's second message reach the thread before its first has been timed."""
ON: set[str] = set(NAMES)
USED: Counter[str] = Counter()
EXECUTIONS: list[list] = []
HOLD = b"777"
"""The payload whose execution creates the file `HELD`, and then waits until its message is cancelled."""
HELD = ""


def install(patch) -> None:
    """Add the switches with `patch`, which is like `setattr`."""

    def switched(name, method):
        def wrapper(*arguments, **options):
            result = method(*arguments, **options) if name in ON else None
            USED[name] += bool(result)
            return result

        return wrapper

    def share_table(call, previous):
        continue_from(call, previous)
        return call._shared is previous._shared

    def call_on_loop(self, callback):
        is_flush = getattr(callback, "__name__", "") == "deliver"
        (flush if is_flush else send)(self, callback)

    def start_coroutines(self, run, items, report, wake, within):
        def report_and_wake(index, outcome):
            report(index, outcome)
            if not hold(index < len(items) - 1):
                wake()

        return start(self, run, items, report_and_wake, wake, within)

    def finish_as_if_slow(self, accepted, count, run_count, *arguments, **options):
        finish(self, accepted, count, run_count, *arguments, **options)
        return preempt(run_count and self.started > 1 and self.capacity.is_plain)

    def add_leading_bytes(collector, values):
        return add_leading(collector, values) if "unchecked bytes" in ON else values

    add_leading = ResultCollector.add_leading_bytes
    patch(ResultCollector, "add_leading_bytes", add_leading_bytes)
    for name, methods in SHORTCUTS.items():
        for owner, method in methods:
            patch(owner, method, switched(name, getattr(owner, method)))
    continue_from, send = fold.FoldCall.continue_from, executor.ThreadExecutor._call_on_loop
    flush = switched("early flush", lambda *arguments: send(*arguments) or True)
    patch(fold.FoldCall, "continue_from", switched("shared table", share_table))
    patch(executor.ThreadExecutor, "_call_on_loop", call_on_loop)
    start, hold = CoroutineLoop.start, switched("held outcome", bool)
    patch(CoroutineLoop, "start", start_coroutines)
    finish, preempt = RunQueue.finish, switched("preemption", bool)
    patch(RunQueue, "finish", finish_as_if_slow)
    patch(executor, "FLUSH_INTERVAL_NS", 0)
    # A sender takes messages back from an instance that has stalled for a second, as one can on a loaded machine, and
    # may send them again in another order. That is no shortcut, and would hide whether the shortcuts keep the order.
    patch(balancer, "STUCK_NS", NEVER_NS)


def switch(names: list[str]) -> None:
    ON.intersection_update(names)
    ON.update(names)


def _record(frame, event, _) -> None:
    """Record the start of a generated function. A profiler does this, so that the function can be any code at all."""
    code = frame.f_code
    if event != "call" or not code.co_name.startswith("generated") or frame.f_lineno != code.co_firstlineno:
        return
    work, thread = CURRENT.get(), threading.current_thread().name
    payloads = [frame.f_locals[name] for name in code.co_varnames[1 : code.co_argcount]]
    payloads = payloads[0] if isinstance(payloads[0], list) else payloads
    texts = [payload.decode() if isinstance(payload, bytes) else str(payload) for payload in payloads]
    messages = [Envelope(one, one.index) for one in work.together or [work]]
    kind = "main" if thread == "MainThread" else "async" if thread.endswith("async") else thread.rstrip("0123456789")
    EXECUTIONS.append([texts, [message.sequence for message in messages], kind])
    if texts == [HOLD.decode()]:
        Path(HELD).touch()
        until = time.monotonic() + 20
        while not messages[0].cancelled and time.monotonic() < until:
            time.sleep(0.001)


def wait_for_shared_table() -> None:
    """Create the file `HELD`, and wait until another batch shares the table of the running reduction."""
    used_before = USED["shared table"]
    Path(HELD).touch()
    until = time.monotonic() + 30  # longer than the client's timeout
    while USED["shared table"] == used_before and time.monotonic() < until:
        time.sleep(0.001)


def prepare_server() -> None:
    def mark_and_pause(*arguments):
        mark_unwanted(*arguments)
        time.sleep(0.005)  # lets the function see its cancellation and return, as a thread switch here would

    def pause_and_withdraw(call):
        time.sleep(0.001)  # lets the function's thread skip some of the messages first
        withdraw(call)

    def start_estimate(estimate):
        init_estimate(estimate)
        if LOW_ESTIMATE in ON:
            estimate.per_message_ns = 1000.0

    install(setattr)
    init_estimate, CostEstimate.__init__ = CostEstimate.__init__, start_estimate
    withdraw, PlainCall.withdraw = PlainCall.withdraw, pause_and_withdraw
    mark_unwanted, Invocation.mark_unwanted = Invocation.mark_unwanted, mark_and_pause
    threading.setprofile(_record)
    sys.setprofile(_record)


class Controls:
    """The functions through which the test operates a generated server."""

    def switch(self, names: list[str]) -> dict[str, int]:
        switch(names)
        return USED

    def take_executions(self, _) -> list[list]:
        executions = EXECUTIONS[:]
        EXECUTIONS.clear()
        return executions


class ReducerControls:
    """`Controls` for a reducer, whose functions take two payloads."""

    @palm.function(codec="json")
    def switch(self, names, _):
        return Controls.switch(self, names)

    @palm.function(codec="json")
    def take_executions(self, one, _):
        return Controls.take_executions(self, one)
