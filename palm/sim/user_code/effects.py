"""Reports the side effects of user code, so that a fault can be injected before or after each side effect.

An effect is an operation of user code on something outside its own memory: a commit, a file write, a request. Observers
in `World.observers` are called before and after each effect, and may return a fault to inject:

    def kill_after_commit(effect: Effect, phase: Phase) -> Fault | None:
        return Kill() if phase == "after" and effect.description == "COMMIT" else None

    world.observers.append(kill_after_commit)

Code that performs an effect reports it with `effect`, or with `begin` and `end`.
"""

from __future__ import annotations

from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from contextvars import ContextVar
from dataclasses import dataclass, field
from typing import Any, Literal, cast

from palm.sim.draws import DrawKey
from palm.sim.kernel import NANOSECONDS
from palm.sim.process import Process as Process
from palm.sim.user_code import direct_writes
from palm.sim.user_code.concurrency.callers import Callers, inherited_callers
from palm.sim.user_code.environment import current_environment, thread
from palm.sim.user_code.origin import (
    Message,
    SourceLine,
    current_message,
    current_origin,
    current_stack,
    is_importing,
    is_in_journal,
)
from palm.sim.user_code.sites import Site, current_site

_KEEPS_DATA = ("mkdir ", "open /dev/null ", "write /dev/null ")
"""The beginnings of the descriptions of file effects that change no data."""


@dataclass(frozen=True, slots=True)
class Kill:
    """A fault that kills the process, as SIGKILL does, without restarting it."""


@dataclass(frozen=True, slots=True)
class Pause:
    """A fault that freezes the whole process for `duration_ns`, as SIGSTOP does."""

    duration_ns: int


@dataclass(frozen=True, slots=True)
class Delay:
    """A fault that delays only the thread or task that performs the side effect.

    Requests to a service behave differently: if this fault is injected before a request, the request is delayed in
    transit and the caller keeps running. The client's timeout keeps running during the delay, and the service executes
    the request even if the client has given up by then.
    """

    duration_ns: int


@dataclass(frozen=True, slots=True)
class Refuse:
    """A fault for requests: the connection is refused, and the service never sees the request."""


@dataclass(frozen=True, slots=True)
class LoseReply:
    """A fault for requests: the service executes the request, but the reply is lost.

    The client waits until its own timeout expires. If the client is still waiting after `reset_after_ns`, the
    connection is reset.
    """

    reset_after_ns: int = 30 * NANOSECONDS


Fault = Kill | Pause | Delay | Refuse | LoseReply
Statement = tuple[str, Any]
Phase = Literal["before", "after"]
_PHASES: tuple[Phase, ...] = ("before", "after")

MIN_DURATION_NS, MAX_DURATION_NS = 20_000, 200_000
"""The minimum and maximum simulated time (ns) that passes before a blocking side effect, such as a commit. Each
blocking side effect is further delayed by a fraction of the function's configured processing time.
"""

REQUEST_KINDS = frozenset({"http", "redis", "postgres", "smtp", "journal"})
"""The kinds of side effect that are requests to a server. For these kinds, the simulator can refuse the connection or
drop the reply.
"""

SQL_KINDS = frozenset({"postgres", "sqlite"})

OWN_WORK: ContextVar[str | None] = ContextVar("palm.sim.own_work", default=None)
"""The description of the operations that PALM now performs by itself, or "" if they are not reported at all. It does
not apply to those of the user's code.
"""


@dataclass(eq=False, slots=True)
class Effect:
    """One side effect of user code, such as a commit or a request.

    Observers receive the same `Effect` object twice: before and after the operation.

    Attributes:
        process: The simulated process that performs the operation.
        kind: The category of the operation, such as `sqlite`, `file`, `http` or `redis`.
        description: A readable summary of the operation, such as `COMMIT` or `POST http://bank/debits`.
        writes: Whether the operation may change data.
        message: The message being handled, or None in constructors, hooks and background threads.
        source: The innermost line of the user's own code, or None if only library code is running.
        outcome: A short summary of the result, which is set when the operation has finished.
        fault: The `Delay`, `Refuse` or `LoseReply` that an observer chose for a request, a call or the store.
        waited_for: A description of each holder of a database lock for which the operation had to wait.
        statements: The whole text and the parameters of each SQL statement, which `description` abbreviates.
        is_in_transaction: Whether the database connection had a transaction open before the operation.
        is_uncommitted: Whether the operation has committed nothing, and left a transaction open.
        is_journal: Whether the operation is one of PALM's own statements in its journal.
        stack: The lines of the user's code and of libraries that led to the operation, outermost first.
        inherited_callers: The user's lines that gave the thread or task its work. Only a search follows them.
        calls_writing_function: Whether a query names a volatile SQL function. Only a search looks that up.
        site: The responsible part of a web application, which reports name instead of `source`.
        stored: A hash of the keys and values, if the operation does nothing but store values in Redis.
        reply: The last part of a service's reply, as it was sent.
        is_hidden: Set by an observer, so that a scenario's `intercept` does not count the operation.
    """

    process: Process
    kind: str
    description: str
    writes: bool
    message: Message | None
    source: SourceLine | None
    outcome: str = ""
    fault: Delay | Refuse | LoseReply | None = None
    waited_for: list[str] = field(default_factory=list)
    statements: Sequence[Statement] = ()
    stack: tuple[SourceLine, ...] = ()
    is_in_transaction: bool = False
    is_uncommitted: bool = False
    is_journal: bool = False
    site: Site | None = None
    stored: int | None = None
    reply: bytes = b""
    is_hidden: bool = False
    inherited_callers: Callers = ()
    calls_writing_function: bool = False


Observer = Callable[[Effect, Phase], Fault | None]
"""A callback that is called before and after each side effect of user code, and may return a fault to inject. The
callback is called synchronously from the user code, but sees the real clocks and files. Instead of returning a fault,
the callback may also crash or freeze the process directly. If the process dies during a side effect, the callback is
only called before that side effect, and not after it.
"""


def current_process() -> Process | None:
    """Return the simulated process whose user code is running, if any."""
    environment = thread.current
    return None if environment is None else cast("Process | None", environment.process)


@contextmanager
def effect(kind: str, description: str, *, writes: bool = True, takes_time: bool = False) -> Iterator[Effect | None]:
    """Report the body of the `with` block as a side effect of user code, such as a commit or a request.

    The context manager yields the `Effect`, or None if nothing is observing side effects.
    """
    started = begin(kind, description, writes=writes, takes_time=takes_time)
    try:
        yield started
    except Exception as error:  # noted for the observers, and raised again
        end(started, f"raised {type(error).__name__}: {error}")
        raise
    end(started)


def report_moment(kind: str, description: str) -> Iterator[int]:
    """Report a moment at which faults can be injected although nothing is done, such as the start of a function.

    Yields:
        Each injected delay (ns), which the caller must wait for before it continues the iteration.
    """
    if (process := _live_process()) is not None:
        moment = Effect(process, kind, description, False, current_message(), None)
        for phase in _PHASES:
            if isinstance(fault := _observe(moment, phase), Delay):
                yield fault.duration_ns


def begin(kind: str, description: str, *, writes: bool = True, takes_time: bool = False) -> Effect | None:
    """Report that user code is about to perform a side effect, such as a commit, and inject any fault that an
    `Observer` returns.

    The result is the `Effect` to pass to `end`, or None if nothing is observing side effects. If the simulated process
    is dead or a fault kills it, this function never returns.

    If `takes_time` is true, part of the user function's simulated processing time passes before the side effect. The
    delay lets other threads run, or a scheduled crash occur, between two consecutive side effects.
    """
    if takes_time:
        _spend_time()
    process = _live_process()
    if process is None and writes and kind == "file" and not description.startswith(_KEEPS_DATA):
        direct_writes.note_on_import()
    if process is None or not process.observers:
        return None
    started = Effect(process, kind, description, writes, *current_origin())
    if started.source is None and (own_work := OWN_WORK.get()) is not None:
        if not own_work:
            return None
        started.description = own_work
    if is_importing():  # asked last, because it walks the stack, and most of PALM's own work is not reported
        return None
    started.stack, started.inherited_callers = current_stack(), inherited_callers()
    if process.state.is_web:
        started.site = current_site()
    started.is_journal = kind == "journal" or (kind in SQL_KINDS and is_in_journal())
    fault = _observe(started, "before")
    if kind in REQUEST_KINDS or kind in ("store", "call"):  # these wait without blocking the event loop
        started.fault = fault
    elif isinstance(fault, Delay):
        process.block(fault.duration_ns)
    return started


def end(started: Effect | None, outcome: str = "") -> None:
    """Report that a side effect of user code has finished, and inject any fault that an `Observer` returns."""
    delay_ns = end_nowait(started, outcome)
    if started is not None and delay_ns:
        started.process.block(delay_ns)


def end_nowait(started: Effect | None, outcome: str = "") -> int:
    """Report that a side effect of user code has finished, without waiting for an injected delay.

    Returns:
        The injected delay (ns) that the caller must wait for, or 0 if there is none.
    """
    if started is None or started.process is not current_process() or not started.process.alive:
        return 0
    started.outcome = outcome or started.outcome
    fault = _observe(started, "after")
    return fault.duration_ns if isinstance(fault, Delay) else 0


def _spend_time() -> None:
    environment, process = current_environment(), current_process()
    if environment is None or process is None or current_message() is None or is_importing():
        return
    draw = DrawKey(process.kernel.seed, f"{process.label}/effects").unit(process.state.next_serial())
    share = environment.unspent_service_ns() * (0.2 + 0.3 * draw)
    process.block(round(MIN_DURATION_NS + draw * (MAX_DURATION_NS - MIN_DURATION_NS) + share))


def _live_process() -> Process | None:
    """Return the current process. If it is dead, this function never returns."""
    process = current_process()
    if process is not None and not process.alive:
        process.stacks.abandon()
    return process


def _observe(observed: Effect, phase: Phase) -> Delay | Refuse | LoseReply | None:
    """Notify the observers of a side effect, and kill or pause the process if an observer requests a kill or a pause.

    Any other fault that an observer requests is returned, for the caller to apply.
    """
    process = observed.process
    caller_fault = None
    environment, thread.current = thread.current, None  # as `outside_user_code` does, at a tenth of its cost
    try:
        for observer in list(process.observers):
            match observer(observed, phase):
                case None:
                    pass
                case Kill():
                    process.crash()
                case Pause(duration_ns):
                    process.freeze()
                    process.kernel.call_at(process.kernel.now + duration_ns, process.thaw)
                case Delay() | Refuse() | LoseReply() as fault:
                    caller_fault = fault
    finally:
        thread.current = environment
    if not process.alive:
        process.stacks.abandon()
    if process.frozen:
        process.block(0)
    return caller_fault
