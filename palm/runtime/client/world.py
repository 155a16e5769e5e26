"""The interfaces through which the public client classes start a `ClientEngine`, submit work to it from any thread, and
read the input of their jobs.

In production, `palm.net.client_world` implements these interfaces with a background thread. In the simulator,
`palm.sim.portal` implements the interfaces by advancing the simulation. The code in `palm.client.client` depends only
on the interfaces, so it runs unchanged in both.
"""

from __future__ import annotations

from typing import Callable, ContextManager, Iterable, Protocol, TypeVar

from palm.errors import PalmError
from palm.ports.host import Signal
from palm.ports.journal import Journal
from palm.runtime.client.engine import ClientEngine

Offer = Callable[[list[bytes], int], None]
"""A callback with two arguments. The first argument is a list of payloads. The second argument is the number of
payloads that were requested but not supplied, because the byte limit was reached.
"""

Value = TypeVar("Value")


class Feed(Protocol):
    """Reads a job's payloads on demand from the iterable that the user passed as the job's input."""

    def demand(self, count: int, until_bytes: int) -> None:
        """Read up to `count` more payloads from the iterable.

        Reading stops early once the total size of all payloads read so far reaches `until_bytes`. The payloads that
        were requested but not read are then no longer considered requested. Call this method on the event loop thread.
        """

    def stop(self) -> None:
        """Stop reading from the iterable. If the iterable is a generator, it is closed on the thread that was running
        it.
        """


class ClientWorld(Protocol):
    """The threads and event loop that a client runs on, either real or simulated."""

    name: str
    warn: Callable[[str], None] | None
    """A callback that shows a warning to the user, or None if warnings cannot be shown."""

    def begin(self, ready: Callable[[ClientEngine | None, PalmError | None], None]) -> None:
        """Create and start a `ClientEngine`.

        The `ready` callback is then called on the event loop thread. The callback receives the engine if the engine
        started, and the error otherwise.
        """

    def submit(self, callback: Callable[[], None]) -> None:
        """Schedule `callback` on the client's event loop thread. Inside a `with blocking_call()` block, `callback` is
        called immediately instead.

        Use this method only after the engine has started. Raises ClientClosed if `end` or `stop` has been called.
        """

    def shield(self, work: Callable[[], Value], *, from_ctrl_c: bool = True) -> Value:
        """Call `work` where no signal handler can interrupt it, which may be on another thread, and return its value.

        If a handler raises, the caller gets that exception at once, and `work` continues. With `from_ctrl_c=False`, a
        program that has installed no handler saves the thread switch.
        """

    def can_use_engine(self) -> bool:
        """Whether the calling thread may use the engine directly, without `submit`.

        Direct use is allowed inside a `with blocking_call()` block, and when the engine runs on the caller's own event
        loop. An implementation can always safely return False.
        """

    def ignores_affinity(self, key: bytes) -> bool:
        """Whether the next call with this affinity key is sent without it, which only happens in a test."""

    def has_other_callers(self) -> bool:
        """Whether another thread is in a `with blocking_call()` block, so that more calls will probably follow."""

    def now_s(self) -> float:
        """Return the monotonic time. Unlike `time.monotonic`, it is simulated on the thread that runs a test too."""

    def create_signal(self) -> Signal: ...

    def blocking_call(self) -> ContextManager[Signal]:
        """Return a context manager for making one short request to the engine.

        The context manager yields a `Signal` object that the caller can block on until the answer is ready. Use this
        method only after the engine has started. The calling thread may run the engine's event loop while it waits for
        the answer. That thread must therefore do nothing inside the `with` block except make the request and wait.
        """

    def feed(
        self,
        source: Iterable[bytes],
        offer: Offer,
        ended: Callable[[BaseException | None], None],
    ) -> Feed:
        """Create a `Feed` that reads payloads from `source`. The feed does not validate the payloads, so `source` must
        do that.

        The `offer` callback receives the payloads in order. The `ended` callback is called once after the last payload,
        with the exception that `source` raised, if any. `offer` and `ended` both run on the event loop thread.
        """

    def spawn(self, name: str, body: Callable[[], None]) -> None:
        """Run `body`, which must not raise, on a new daemon thread of the client's process.

        The thread may block, and may use `time`, `threading` and the journal database. The simulator replaces the
        clock, threads and the journal with simulated versions.
        """

    @property
    def can_block(self) -> bool:
        """Whether the calling thread may make blocking calls, including calls to `time`, `threading` and the journal
        database.

        A thread started by `spawn` may make such calls. In the simulator, the thread that runs the test may not make
        them.
        """

    def journal(self, url: str) -> Journal:
        """Return the journal (the database for named jobs) at `url`, without connecting to it. An empty `url` selects
        the default journal. The simulator returns the same journal for every URL.
        """

    def end(self) -> None:
        """Close the client engine and its event loop, waiting for a few seconds at most. Do not call this method on the
        event loop thread.
        """

    def stop(self, stopped: Callable[[], None]) -> None:
        """Start closing the client engine and its event loop, and return without waiting. The `stopped` callback is
        called, on any thread, once everything is closed.
        """
