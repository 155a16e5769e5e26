"""The per-process state behind `self.call`, `self.store` and `self.mark`.

This layer cannot import the client, so `palm.server.nested` stores its client here as a shared resource.
"""

from __future__ import annotations

from typing import Awaitable, Callable, Protocol, TypeVar

from palm.core.message import Header
from palm.errors import BadRequest
from palm.ports.host import Host
from palm.runtime.client.world import ClientWorld
from palm.runtime.user_code.envelope import CURRENT

_NAME = "_palm_inside"
MEMORY_STORE = "_palm_memory_store"
"""The attribute that holds the store of a server object that is not running as a server."""
CLOSE_NS = 2_000_000_000
POLL_INTERVAL_NS = 5_000_000


class SharedResources(Protocol):
    """A resource that an instance's functions share, and that is closed when the instance stops."""

    def stop(self, stopped: Callable[[], None]) -> None:
        """Close without waiting; `stopped` is called from any thread once it is done."""
        ...


class TaskDispatcher(Protocol):
    """The part of `palm.client.tasks.dispatcher.Dispatcher` that a draining process needs."""

    is_busy: bool

    def drain(self) -> None: ...


K = TypeVar("K", bound=SharedResources)


def _nowhere(name: str) -> None:
    """Ignore a call to `self.mark`. Used until the instance starts serving."""


def at_hand(marks: Callable[[str, Header | None, int], None]) -> Callable[[str], None]:
    """Wrap `marks` so that each `self.mark(name)` call also passes it the current message's header and sequence
    number.
    """

    def mark(name: str) -> None:
        work = CURRENT.get()
        if work is None:
            marks(name, None, -1)
        else:
            marks(name, work.batch.header, work.batch.sequences[work.index])

    return mark


class ProcessContext:
    """The resources that the functions of one server process share. They are closed with the instance."""

    def __init__(self, world: Callable[[str], ClientWorld], namespace: str = "palm", journal: str = "") -> None:
        """Create the context. `world(name)` creates the environment for a client in this process, and `journal` is the
        URL of those clients' journal, or "" for the default one.
        """
        self.world = world
        self.namespace = namespace
        self.journal = journal
        self.dispatcher: TaskDispatcher | None = None
        self.marks: Callable[[str], None] = _nowhere
        """Called when user code calls `self.mark`."""
        self.server = ""
        """The server name under which this process is registered."""
        self._kept: dict[type, SharedResources] = {}
        """The shared resources, one per type."""

    def keep(self, kind: type[K], make: Callable[[ProcessContext], K]) -> K:
        """Return the one resource of this type in this process, made at its first use. May be called from any
        thread."""
        kept = self._kept.get(kind)
        if kept is None:
            kept = self._kept.setdefault(kind, make(self))  # if two threads race, one result is discarded
        assert isinstance(kept, kind), "things are kept under their own kind"
        return kept

    async def drain(self, host: Host, drain_instance: Callable[[], Awaitable[bool]], drain_s: float) -> bool:
        """Drain the instance, and wait for the tasks that this process has sent to other instances.

        Returns False if that took longer than `drain_s`.
        """
        dispatcher, until = self.dispatcher, host.now() + int(drain_s * 1e9)
        if dispatcher is None:
            return await drain_instance()
        dispatcher.drain()
        is_drained = await drain_instance()
        while dispatcher.is_busy and host.now() < until:
            await host.sleep(POLL_INTERVAL_NS)
        return is_drained and not dispatcher.is_busy

    async def aclose(self, host: Host) -> None:
        """Close all resources. Waits for two seconds at most."""
        left = list(self._kept.values())
        stopped: list[bool] = []
        for kept in left:
            kept.stop(lambda: stopped.append(True))
        until = host.now() + CLOSE_NS
        while len(stopped) < len(left) and host.now() < until:
            await host.sleep(POLL_INTERVAL_NS)


def bind(server: object, inside: ProcessContext) -> None:
    """Attach the process context to a server object. This has no effect if the object's class uses `__slots__`."""
    if MEMORY_STORE in getattr(server, "__dict__", ()):  # what it wrote there would be lost without notice
        raise BadRequest(
            f"{type(server).__name__} used its store before it was served: move that from __init__ to on_term"
        )
    try:
        object.__setattr__(server, _NAME, inside)
    except AttributeError:
        pass  # the class uses __slots__


def is_served(server: object) -> bool:
    return getattr(server, _NAME, None) is not None


def inside_of(server: object) -> ProcessContext:
    """The context of a server object. Raises LookupError if the object is not running as a server."""
    inside: ProcessContext | None = getattr(server, _NAME, None)
    if inside is None:
        raise LookupError(f"this {type(server).__name__} is not served: run it with `palm run`, or `simulate` it")
    return inside
