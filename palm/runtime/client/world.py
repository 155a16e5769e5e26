"""The interfaces through which a client on any thread starts its engine, submits work to it and has its payloads read.

`palm.net.client_world` implements them with a thread, and `palm.sim.portal` by advancing the simulation.
`palm.client.client` uses only the interfaces.
"""

from __future__ import annotations

from typing import Callable, ContextManager, Iterable, Protocol

from palm.errors import PalmError
from palm.ports.host import Signal
from palm.ports.journal import Journal
from palm.runtime.client.engine import ClientEngine

Offer = Callable[[list[bytes], int], None]
"""A callback that takes payloads, and the number of demanded payloads that were withheld."""


class Feed(Protocol):
    """Pulls payloads from a caller's iterable as they are demanded."""

    def demand(self, count: int, until_bytes: int) -> None:
        """Pull up to `count` more payloads, stopping once all payloads pulled so far total `until_bytes`. The rest of
        the demand is withheld. Call this on the host's thread.
        """
        ...

    def stop(self) -> None:
        """Stop pulling. A generator is closed by the thread that runs it."""
        ...


class ClientWorld(Protocol):
    name: str
    warn: Callable[[str], None] | None
    """Shows a warning to the user. None if there is nowhere to show it."""

    def begin(self, ready: Callable[[ClientEngine | None, PalmError | None], None]) -> None:
        """Create and start an engine, then call `ready` on the host's thread with the engine or the error."""
        ...

    def submit(self, callback: Callable[[], None]) -> None:
        """Schedule `callback` on the engine's thread, or call it immediately if the caller is inside `turn`.

        Use this only after `ready` was called. Raises ClientClosed after `end` or `stop`.
        """
        ...

    def gate(self) -> Signal: ...

    def turn(self) -> ContextManager[Signal]:
        """Return a signal on which to wait for one short request to the engine. Use this only after `ready` was called.

        The waiting thread may run the engine's event loop itself, so it must do nothing else inside the `with` block.
        """
        ...

    def feed(
        self,
        source: Iterable[bytes],
        offer: Offer,
        ended: Callable[[BaseException | None], None],
    ) -> Feed:
        """Create a feed that reads `source`, which must validate its own items. Both callbacks run on the host's
        thread. `offer` gets the payloads in order. `ended` is called once after the last payload, with the source's
        exception if it raised one.
        """
        ...

    def spawn(self, name: str, body: Callable[[], None]) -> None:
        """Run `body`, which must not raise, on a new daemon thread of the client's process.

        The thread may block, and may use `time`, `threading` and the journal. In the simulator, those are simulated.
        """
        ...

    @property
    def can_block(self) -> bool:
        """Whether the calling thread may do what a thread from `spawn` does. A test's own thread may not."""
        ...

    def journal(self, url: str) -> Journal:
        """Return the journal at `url`, or the default one for "", without connecting. A simulation has only one."""
        ...

    def end(self) -> None:
        """Close the engine and its environment, waiting for a few seconds at most. Do not call this on the engine's
        thread.
        """
        ...

    def stop(self, stopped: Callable[[], None]) -> None:
        """Like `end`, but without waiting. `stopped` is called, on any thread, once everything is closed."""
        ...
