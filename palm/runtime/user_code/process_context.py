"""The per-process state behind a server's `self.call`, `self.store` and `self.mark`.

`self.call` needs a client, but this package is not allowed to import `palm.client`. `palm.server.nested` therefore
creates the client, and stores it in the `ProcessContext`.
"""

from __future__ import annotations

from contextlib import suppress
from typing import Awaitable, Callable, NamedTuple, Protocol, TypeVar

from palm.core.store_data.protocol import Reply, StoreRequest
from palm.errors import BadRequest
from palm.ports.child import MarkCallback
from palm.ports.host import Host
from palm.runtime.client.world import ClientWorld
from palm.runtime.polling import wait_until
from palm.runtime.user_code.envelope import CURRENT

_ATTRIBUTE = "_palm_inside"
MEMORY_STORE = "_palm_memory_store"
"""The name of the server attribute that holds an in-memory key-value store. That store is used when code calls the
server object directly, instead of running it as a server.
"""
CLOSE_TIMEOUT_NS = 2_000_000_000
POLL_INTERVAL_NS = 5_000_000


class SharedResources(Protocol):
    """A resource that an instance's functions share, and that is closed when the instance stops."""

    def stop(self, stopped: Callable[[], None]) -> None:
        """Start closing the resource, and return without waiting.

        The `stopped` callback is called once the resource is closed, and may be called on any thread.
        """


class TaskDispatcher(Protocol):
    """The part of a `Dispatcher` that a process needs in order to wait for its background tasks at shutdown."""

    is_busy: bool

    def drain(self) -> None: ...


class LocalStore(NamedTuple):
    """The replica of the store in this process."""

    is_primary: Callable[[], bool]
    """A hint for any thread. Only `read` decides."""
    hand_over: Callable[[Callable[[], None]], bool]
    """See `Host.hand_over`."""
    read: Callable[[StoreRequest], Reply | None]
    """See `StoreNode.read_now`. Call this through `hand_over`."""


K = TypeVar("K", bound=SharedResources)


class ProcessContext:
    """The resources that the functions of one server process share. The resources are closed when the instance
    stops.
    """

    def __init__(
        self,
        server: str,
        world: Callable[[str], ClientWorld],
        on_mark: MarkCallback = lambda name, header, sequence: None,
        namespace: str = "palm",
        journal: str = "",
    ) -> None:
        """Create the context for one server process.

        Args:
            server: The server name under which this process is registered.
            world: Takes a client's name, and creates the threads and event loop on which that client runs.
            on_mark: Called whenever user code calls `self.mark`.
            namespace: The name of the cluster.
            journal: The URL of the database that this process's clients use for named jobs, or "" for the default.
        """
        self.world = world
        self.namespace = namespace
        self.journal = journal
        self.dispatcher: TaskDispatcher | None = None
        self.local_store: LocalStore | None = None
        self.server = server
        self._on_mark = on_mark
        self._resources: dict[type, SharedResources] = {}
        """The shared resources, one per type."""

    def mark(self, name: str) -> None:
        """Report that user code has called `self.mark(name)`."""
        work = CURRENT.get()
        if work is None:
            self._on_mark(name, None, -1)
        else:
            self._on_mark(name, work.batch.header, work.batch.sequences[work.index])

    def get_or_create(self, kind: type[K], make: Callable[[ProcessContext], K]) -> K:
        """Return this process's shared resource of type `kind`, calling `make` to create it on first use. This method
        may be called from any thread.
        """
        resource = self._resources.get(kind)
        if resource is None:
            resource = self._resources.setdefault(kind, make(self))  # if two threads race, one result is discarded
        assert isinstance(resource, kind), "each resource is stored under its own type"
        return resource

    async def drain(
        self,
        host: Host,
        drain_instance: Callable[[], Awaitable[bool]],
        drain_s: float,
        extend: Callable[[], bool] = lambda: False,
    ) -> bool:
        """Drain the instance, and wait for the tasks that this process has sent to other instances.

        Returns False if draining and waiting took longer than `drain_s` seconds. The wait for the tasks continues for
        as long as `extend` returns True.
        """
        dispatcher, until = self.dispatcher, host.now() + int(drain_s * 1e9)
        if dispatcher is None:
            return await drain_instance()
        dispatcher.drain()
        is_drained = await drain_instance()
        while dispatcher.is_busy and (extend() or host.now() < until):
            await host.sleep(POLL_INTERVAL_NS)
        return is_drained and not dispatcher.is_busy

    async def aclose(self, host: Host) -> None:
        """Close all shared resources, and wait at most two seconds for them to finish closing."""
        resources = list(self._resources.values())
        stopped: list[bool] = []
        for resource in resources:
            resource.stop(lambda: stopped.append(True))
        await wait_until(host, lambda: len(stopped) >= len(resources), POLL_INTERVAL_NS, CLOSE_TIMEOUT_NS)


def bind(server: object, context: ProcessContext) -> None:
    """Attach the process context to a server object. This has no effect if the object's class uses `__slots__`."""
    if MEMORY_STORE in getattr(server, "__dict__", ()):  # the data in that store would be lost silently
        raise BadRequest(
            f"{type(server).__name__} used its store before it was served: "
            "move the code that uses the store from __init__ to on_term"
        )
    with suppress(AttributeError):  # the class uses __slots__
        object.__setattr__(server, _ATTRIBUTE, context)


def is_served(server: object) -> bool:
    return getattr(server, _ATTRIBUTE, None) is not None


def context_of(server: object) -> ProcessContext:
    """The context of a server object. Raises LookupError if the object is not running as a server."""
    context: ProcessContext | None = getattr(server, _ATTRIBUTE, None)
    if context is None:
        raise LookupError(f"this {type(server).__name__} is not served: run it with `palm run`, or `simulate` it")
    return context
