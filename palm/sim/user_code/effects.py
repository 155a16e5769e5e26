"""Side effects of user code, and the points before and after them at which faults are injected.

An effect is something that user code does to the world outside its own memory: a commit, a file write, a request.
Observers in `World.observers` are called before and after each effect, and may answer with a fault:

    def kill_after_commit(effect: Effect, phase: Phase) -> Fault | None:
        return Kill() if phase == "after" and effect.description == "COMMIT" else None

    world.observers.append(kill_after_commit)

Code that performs an effect reports it with `effect`, `async_effect`, or `begin` and `end`.
"""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Callable, Iterator, Sequence
from contextlib import asynccontextmanager, contextmanager
from dataclasses import dataclass
from typing import Literal, Protocol, cast

from palm.ports.host import Timer
from palm.sim.draws import DrawKey
from palm.sim.kernel import NANOSECONDS, Kernel
from palm.sim.user_code.origin import Message, SourceLine, current_origin, is_importing
from palm.sim.user_code.process_state import ProcessState
from palm.sim.user_code.stacks import Stacks
from palm.sim.user_code.surroundings import around, outside_user_code


class Process(Protocol):
    """The parts of a simulated process (`palm.sim.host.Host`) that this module uses."""

    kernel: Kernel
    stacks: Stacks
    state: ProcessState
    name: str
    label: str
    place: str
    alive: bool
    frozen: bool
    observers: Sequence[Observer]

    def now(self) -> int: ...
    def call_soon(self, callback: Callable[[], None]) -> None: ...
    def call_at(self, when: int, callback: Callable[[], None]) -> Timer: ...
    def parking(self) -> Callable[[], None]: ...
    def park(self) -> None: ...
    def block(self, duration: int) -> None: ...
    def at_end(self, let_go: Callable[[], None]) -> None: ...
    def crash(self) -> None: ...
    def freeze(self) -> None: ...
    def thaw(self) -> None: ...


@dataclass(frozen=True, slots=True)
class Kill:
    """A fault that kills the process, as SIGKILL does. The process is not restarted."""


@dataclass(frozen=True, slots=True)
class Pause:
    """Freezes the whole process for a while, as SIGSTOP does."""

    duration_ns: int


@dataclass(frozen=True, slots=True)
class Delay:
    """Delays only this thread or task.

    Before a request, it delays the request on its way instead. The client's timeout keeps running, and the service
    executes the request even if the client has given up by then.
    """

    duration_ns: int


@dataclass(frozen=True, slots=True)
class Refuse:
    """A fault for requests: the connection is refused, and the service never sees the request."""


@dataclass(frozen=True, slots=True)
class LoseReply:
    """A fault for requests: the service executes the request, but the reply is lost.

    The client runs into its timeout. If it is still waiting after `reset_after_ns`, the connection is reset.
    """

    reset_after_ns: int = 30 * NANOSECONDS


Fault = Kill | Pause | Delay | Refuse | LoseReply
Phase = Literal["before", "after"]

MIN_DURATION_NS, MAX_DURATION_NS = 20_000, 200_000
"""The range of simulated time that passes before a blocking side effect, in addition to its share of the function's run
time.
"""

REQUEST_KINDS = frozenset({"http", "redis", "journal"})
"""The kinds of side effect to which `Refuse` and `LoseReply` apply."""


@dataclass(eq=False, slots=True)
class Effect:
    """One side effect of user code, such as a commit or a request. Observers get the same object before and after it.

    Attributes:
        process: The simulated process that performs it.
        kind: `sqlite`, `file`, `http`, `redis`, or the kind that another reporter chose.
        description: The effect in the user's terms, such as `COMMIT` or `POST http://bank/debits`.
        writes: False if it only reads.
        message: The message being handled. None in constructors, hooks and background threads.
        source: The innermost line of the user's own code. None if only library code is running.
        outcome: A short account of the result, set before the `after` call.
        fault: The `Delay`, `Refuse` or `LoseReply` that an observer chose for a request.
    """

    process: Process
    kind: str
    description: str
    writes: bool
    message: Message | None
    source: SourceLine | None
    outcome: str = ""
    fault: Delay | Refuse | LoseReply | None = None


Observer = Callable[[Effect, Phase], Fault | None]
"""A callback that is called before and after each side effect of user code, and may return a fault to inject. It runs
outside the sandbox, on the stack of the user code. Besides returning a fault, it may crash or freeze the process
itself. There is no `after` call for an effect during which the process dies.
"""


def current_process() -> Process | None:
    """Return the simulated process whose user code is running, if any."""
    here = around()
    return None if here is None else cast("Process | None", here.process)


@contextmanager
def effect(kind: str, description: str, *, writes: bool = True, takes_time: bool = False) -> Iterator[Effect | None]:
    """Report the body of the `with` block as a side effect of user code. Yields None if there is no observer."""
    started = begin(kind, description, writes=writes, takes_time=takes_time)
    try:
        yield started
    except Exception as error:  # noted for the observers, and raised again
        end(started, f"raised {type(error).__name__}: {error}")
        raise
    end(started)


@asynccontextmanager
async def async_effect(kind: str, description: str, *, writes: bool = True) -> AsyncIterator[Effect | None]:
    """Like `effect`, but a `Delay` suspends only the current task and does not block the event loop."""
    started = _describe(kind, description, writes)
    if started is None:
        yield None
        return
    await _sleep(_observe(started, "before"))
    try:
        yield started
    except Exception as error:  # noted for the observers, and raised again
        started.outcome = f"raised {type(error).__name__}: {error}"
        await _sleep(_observe(started, "after"))
        raise
    await _sleep(_observe(started, "after"))


def begin(kind: str, description: str, *, writes: bool = True, takes_time: bool = False) -> Effect | None:
    """Report that user code is about to perform a side effect, such as a commit, and inject any fault that an
    `Observer` returns.

    Returns None if there is no observer. Does not return if the process is dead or gets killed.

    With `takes_time`, some simulated time passes first. That spreads the function's service time between its effects,
    so other threads can run there and a crash at a given time can fall there.
    """
    if takes_time:
        _spend_time()
    started = _describe(kind, description, writes)
    if started is not None:
        fault = _observe(started, "before")
        if kind in REQUEST_KINDS:
            started.fault = fault
        elif isinstance(fault, Delay):
            started.process.block(fault.duration_ns)
    return started


def end(started: Effect | None, outcome: str = "") -> None:
    """Report that a side effect of user code has finished, and inject any fault that an `Observer` returns."""
    delay_ns = end_nowait(started, outcome)
    if started is not None and delay_ns:
        started.process.block(delay_ns)


def end_nowait(started: Effect | None, outcome: str = "") -> int:
    """Like `end`, but return the duration of a `Delay`, or 0, and leave the waiting to the caller."""
    if started is None or started.process is not current_process() or not started.process.alive:
        return 0
    started.outcome = outcome or started.outcome
    fault = _observe(started, "after")
    return fault.duration_ns if isinstance(fault, Delay) else 0


def _spend_time() -> None:
    here, process = around(), current_process()
    if here is None or process is None or current_origin().message is None or is_importing():
        return
    draw = DrawKey(process.kernel.seed, f"{process.label}/effects").unit(process.state.next_serial())
    share = here.unspent_service_ns() * (0.2 + 0.3 * draw)
    process.block(round(MIN_DURATION_NS + draw * (MAX_DURATION_NS - MIN_DURATION_NS) + share))


def _describe(kind: str, description: str, writes: bool) -> Effect | None:
    process = current_process()
    if process is None:
        return None
    if not process.alive:
        process.stacks.abandon()
    if not process.observers or is_importing():
        return None
    return Effect(process, kind, description, writes, *current_origin())


def _observe(observed: Effect, phase: Phase) -> Delay | Refuse | LoseReply | None:
    """Call the observers, apply kills and pauses, and return the fault that is left for the caller to apply."""
    process = observed.process
    left = None
    with outside_user_code():
        for observer in list(process.observers):
            match observer(observed, phase):
                case Kill():
                    process.crash()
                case Pause(duration_ns):
                    process.freeze()
                    process.kernel.call_at(process.kernel.now + duration_ns, process.thaw)
                case Delay() | Refuse() | LoseReply() as fault:
                    left = fault
    if not process.alive:
        process.stacks.abandon()
    if process.frozen:
        process.block(0)
    return left


async def _sleep(fault: Fault | None) -> None:
    if isinstance(fault, Delay):
        await asyncio.sleep(fault.duration_ns / NANOSECONDS)
