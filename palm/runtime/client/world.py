"""The interfaces `ClientWorld` and `Feed`: how a client in any thread starts its engine, gives it work and has its
payloads read.

`palm.net.client_world` implements it with a thread, `palm.sim.portal` by running the simulation on.
`palm.client.client` is written against this and knows neither.
"""

from __future__ import annotations

from typing import Callable, ContextManager, Iterable, Protocol

from palm.errors import PalmError
from palm.ports.host import Signal
from palm.runtime.client.engine import ClientEngine

Offer = Callable[[list[bytes], int], None]
"""Takes payloads, and how many that were demanded do not come."""


class Feed(Protocol):
    """Pulls payloads from a caller's iterable as they are demanded."""

    def demand(self, count: int, until_bytes: int) -> None:
        """Pull up to `count` more payloads, until all that were ever pulled have `until_bytes` together. The rest is
        withheld. Call it on the host's thread."""
        ...

    def stop(self) -> None:
        """Pull no more. A generator is closed by the thread that runs it."""
        ...


class ClientWorld(Protocol):
    name: str
    warn: Callable[[str], None] | None
    """Shows a warning to the user. None if nobody would see it."""

    def begin(self, ready: Callable[[ClientEngine | None, PalmError | None], None]) -> None:
        """Make and start an engine. Then `ready` is called on the host's thread, with the engine or with the error."""
        ...

    def submit(self, callback: Callable[[], None]) -> None:
        """Call `callback` on the host's thread soon, or before this returns if the caller is in a `turn`. Only after
        `ready` was called. Raises ClientClosed once the world has ended."""
        ...

    def gate(self) -> Signal: ...

    def turn(self) -> ContextManager[Signal]:
        """A gate for one short exchange with the host. While the caller waits there, it may run the world itself, so it
        must do nothing else until the block ends. Only after `ready` was called."""
        ...

    def feed(
        self,
        source: Iterable[bytes],
        offer: Offer,
        ended: Callable[[BaseException | None], None],
    ) -> Feed:
        """Both callbacks run on the host's thread. `offer` gets payloads in order. `ended` is called once, after the
        last payload, with the source's exception if there was one. `source` must check its items, as they are not
        checked here."""
        ...

    def end(self) -> None:
        """Close the engine and the world. Waits for some seconds at most. Not for the host's thread."""
        ...

    def stop(self, stopped: Callable[[], None]) -> None:
        """As `end`, but without waiting. `stopped` is called from any thread once all is closed."""
        ...
