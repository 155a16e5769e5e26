"""Conformance checks of users, passwords and tokens for registry adapters.

The registry of a `UsersWorld` has a user `palm` with the password `secret` and access to keys under `/palm/`. A token
expires after `token_s` without use.
"""

from __future__ import annotations

from collections.abc import Awaitable, Callable
from typing import Protocol

from palm.errors import AuthRefused, RegistryError
from palm.ports.registry import Compare, Put, Registry, Revision, Watch

REFUSAL_TIMEOUT_S = 3.0
"""A refusal is definite, so it must not be retried for long."""


class UsersWorld(Protocol):
    """A registry with authentication. `prefix` is under `/palm/`, ends with `/`, and starts empty."""

    @property
    def prefix(self) -> str: ...

    @property
    def token_s(self) -> float: ...

    @property
    def late_s(self) -> float:
        """The allowance for delays on a busy machine, or 0 in simulated time."""
        ...

    def registry(self, user: str, password: str) -> Registry:
        """Return a new client, which the world closes. With an empty user, it sends no credentials."""
        ...

    async def set_password(self, password: str) -> None:
        """Change the password of the user `palm`, as an administrator."""
        ...

    def now(self) -> float: ...

    async def sleep(self, seconds: float) -> None: ...


UserCheck = Callable[[UsersWorld], Awaitable[None]]


async def check_registry_reports_that_it_requires_a_login(world: UsersWorld) -> None:
    """A client without a user finds that out too, because its certificate may be its login."""
    assert await world.registry("palm", "secret").requires_login()
    assert await world.registry("", "").requires_login()


async def check_right_password_grants_access(world: UsersWorld) -> None:
    """Leases, writes, reads, transactions and watches all work under the role's prefix."""
    registry = world.registry("palm", "secret")
    lease = await registry.grant(30)
    key = world.prefix + "k"
    first = await registry.put(key, b"1", lease.id)
    done = await registry.transact([Compare(key=key, target="version", value=1)], [Put(key=key, value=b"2")])
    assert done.succeeded and await registry.keep_alive(lease.id) == 30
    assert [record.value for record in (await registry.get(world.prefix)).records] == [b"2"]
    watch = registry.watch(world.prefix, Revision(first - 1))
    assert await _first(watch, 2) == [first, done.revision]
    await registry.revoke(lease.id)


async def check_a_wrong_password_is_refused(world: UsersWorld) -> None:
    """Every call and watch raises `AuthRefused` at once, and the error does not contain the password."""
    await _refused(world, world.registry("palm", "wrong-password"), world.prefix, lease_too=True)
    await _refused(world, world.registry("nobody", "wrong-password"), world.prefix, lease_too=True)


async def check_missing_credentials_are_refused(world: UsersWorld) -> None:
    await _refused(world, world.registry("", ""), world.prefix, lease_too=False)


async def check_a_renewal_needs_no_password(world: UsersWorld) -> None:
    """Before 3.4.42 and 3.5.28, etcd renews a lease for anybody who knows its id."""
    lease = await world.registry("palm", "secret").grant(30)
    assert await world.registry("", "").keep_alive(lease.id) == 30
    assert await world.registry("palm", "secret").keep_alive(lease.id) == 30


async def check_keys_of_others_are_refused(world: UsersWorld) -> None:
    """Keys outside the role's prefix are refused, including those with a similar prefix."""
    registry = world.registry("palm", "secret")
    for prefix in ("/other/", "/pal", "/"):
        await _refused(world, registry, prefix, lease_too=False)
    assert (await registry.get(world.prefix)).records == ()


async def check_expired_token_is_replaced_transparently(world: UsersWorld) -> None:
    """Every kind of call, and a watch, works after the token has expired."""
    registry = world.registry("palm", "secret")
    key = world.prefix + "k"
    lease = await registry.grant(60)
    first = await registry.put(key, b"1", lease.id)
    await world.sleep(2.5 * world.token_s)
    assert await registry.keep_alive(lease.id) == 60
    second = await registry.put(key, b"2", lease.id)
    await world.sleep(2.5 * world.token_s)
    watch = registry.watch(world.prefix, Revision(first - 1))
    assert await _first(watch, 2) == [first, second]
    await world.sleep(2.5 * world.token_s)
    done = await registry.transact([Compare(key=key, target="version", value=2)], [Put(key=key, value=b"3")])
    assert done.succeeded
    await registry.revoke((await registry.grant(60)).id)
    await registry.revoke(lease.id)


async def check_password_change_revokes_access(world: UsersWorld) -> None:
    """Calls and new watches are refused for both existing and new clients. A new client works once the password is
    restored.
    """
    registry = world.registry("palm", "secret")
    await registry.put(world.prefix + "k", b"1")
    await world.set_password("another")
    try:
        await _refused(world, registry, world.prefix, lease_too=True)
        await _refused(world, world.registry("palm", "secret"), world.prefix, lease_too=True)
        await world.registry("palm", "another").put(world.prefix + "k", b"2")
    finally:
        await world.set_password("secret")
    (record,) = (await world.registry("palm", "secret").get(world.prefix)).records
    assert record.value == b"2"


USER_CHECKS: tuple[UserCheck, ...] = tuple(
    check for name, check in list(globals().items()) if name.startswith("check_")
)
"""All checks, in definition order."""


# -- helpers -----------------------------------------------------------------------------------------------------------


async def _first(watch: Watch, count: int) -> list[Revision]:
    """Return the revisions of the first `count` changes, and close the watch."""
    seen: list[Revision] = []
    while len(seen) < count:
        seen += [change.record.mod_revision for change in await anext(aiter(watch))]
    await watch.aclose()
    return seen


async def _refused(world: UsersWorld, registry: Registry, prefix: str, *, lease_too: bool) -> None:
    """Check that every kind of request is refused. `lease_too` includes lease requests, which name no key."""
    key = prefix + "k"
    calls: list[Callable[[], Awaitable[object]]] = [
        lambda: registry.put(key, b""),
        lambda: registry.get(prefix),
        lambda: registry.delete(key),
        lambda: registry.transact([], [Put(key=key, value=b"")]),
        lambda: registry.transact([Compare(key=key, target="version")], []),
        lambda: anext(aiter(registry.watch(prefix, Revision(0)))),
    ]
    if lease_too:
        calls.append(lambda: registry.grant(30))
    for number, call in enumerate(calls):
        began = world.now()
        try:
            outcome = await call()
        except RegistryError as error:
            assert type(error) is AuthRefused, f"call {number} of {prefix!r}: {error!r}"
            assert "wrong-password" not in str(error), "the password must not be shown"
        else:
            raise AssertionError(f"call {number} of {prefix!r} was answered: {outcome!r}")
        assert world.now() - began < REFUSAL_TIMEOUT_S + world.late_s, f"call {number} took {world.now() - began:.1f} s"
