"""The environment and helpers for the registry port's checks."""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from typing import Protocol

from palm.errors import RegistryError
from palm.ports.registry import LeaseId, Put, Record, Registry, Revision


class World(Protocol):
    """The environment of a check. `prefix` ends with `/`, is private to the check, and starts empty."""

    @property
    def registry(self) -> Registry: ...

    @property
    def prefix(self) -> str: ...

    async def compact(self, revision: Revision) -> None:
        """Drop all history below `revision`, as etcd's KV.Compact does."""
        ...

    async def sleep(self, seconds: float) -> None: ...


Check = Callable[[World], Awaitable[None]]


async def only(world: World) -> Record:
    """Return the only record under the world's prefix."""
    (record,) = (await world.registry.get(world.prefix)).records
    return record


async def listed(world: World, under: str = "") -> list[str]:
    """Return the keys under the world's prefix in listing order, with the prefix removed."""
    listing = await world.registry.get(world.prefix + under)
    return [record.key.removeprefix(world.prefix) for record in listing.records]


async def put_many(world: World, names: list[str]) -> list[tuple[str, Revision]]:
    """Put the keys, a hundred per revision, and return them with their revisions."""
    written: list[tuple[str, Revision]] = []
    for at in range(0, len(names), 100):
        puts = [Put(key=world.prefix + name, value=b"") for name in names[at : at + 100]]
        done = await world.registry.transact([], puts)
        written += [(put.key, done.revision) for put in puts]
    return written


async def gone_lease(world: World) -> LeaseId:
    """Return the id of a lease that has just been revoked."""
    lease = await world.registry.grant(60)
    await world.registry.revoke(lease.id)
    return lease.id


async def called(call: Callable[..., Awaitable[object]]) -> object:
    """Wrap `call` so that an exception raised before its first await is also caught."""
    return await call()


async def raises(expected: type[Exception], call: Awaitable[object]) -> Exception:
    """Return the error that `call` raises. Registry errors must be of exactly the expected class."""
    try:
        outcome = await call
    except expected as error:
        assert not isinstance(error, RegistryError) or type(error) is expected or expected is RegistryError, repr(error)
        return error
    raise AssertionError(f"{expected.__name__} was not raised; the outcome was {outcome!r}")
