"""Applies the `callers=` option of functions to the tasks and schedules that the gateway accepts or gives access to.

A server checks calls itself. It cannot check a task, because it dispatches tasks with its own permissions.
"""

from __future__ import annotations

import asyncio
import time
from collections.abc import Sequence
from contextlib import suppress

from palm.core.instance import Instance
from palm.core.route import Stage
from palm.core.text.names import rpc_hint
from palm.errors import Forbidden, NoSuchFunction, NoSuchServer, PalmError, RegistryTimeout, RegistryUnavailable
from palm.gateway.remote import RemoteClient
from palm.runtime.client.engine import ClientEngine
from palm.runtime.security.rights import INTERNAL_FUNCTIONS, restriction_text
from palm.wire.secure_record import parse_member_key

REGISTRY_WAIT_S = 1.0
"""How long a request waits for the registry, if the gateway can decide without it."""

REFRESH_S = 1.0
"""How long a listing of the instances is reused."""

OUTAGE_RETRY_S = 10.0
"""For how long requests for existing tasks do not list the instances, after a listing has failed."""

_NO_ANSWER = (TimeoutError, RegistryTimeout, RegistryUnavailable)


class TaskAccess:
    """Decides whether the gateway's own etcd user may call the functions of a task."""

    def __init__(self, client: RemoteClient) -> None:
        self._client = client
        self._instances: dict[str, list[Instance]] = {}
        """The instances that each server had when it was last seen, so that tasks are accepted while it is down."""
        self._listed_at = 0.0
        self._connect_wait_s = REGISTRY_WAIT_S
        self._retry_at = 0.0

    async def require(self, route: Sequence[Stage]) -> None:
        """Raise Forbidden if a call along this route would be forbidden, or another PalmError if that is unknown."""
        try:
            async with asyncio.timeout(None if self._client.has_credentials else REGISTRY_WAIT_S):
                engine = await self._client.connect()
        except _NO_ANSWER:
            if self._client.has_credentials:
                raise
            return  # without etcd's authentication every client is an operator, and tasks need only the journal
        name = _restricted_name(engine)
        if name is None:
            return
        if not all(stage.server in self._instances for stage in route):
            await self._refresh()
        elif time.monotonic() - self._listed_at > REFRESH_S:
            with suppress(*_NO_ANSWER):
                await asyncio.wait_for(self._refresh(), REGISTRY_WAIT_S)
        for stage in route:
            _require_caller(name, stage, self._restrictions(stage))

    async def refuse_if_excluded(self, route: Sequence[Stage]) -> None:
        """Raise Forbidden if a call along this route is known to be forbidden. An existing task must stay readable
        while its server or the registry is down.
        """
        try:
            async with asyncio.timeout(self._connect_wait_s):
                name = _restricted_name(await self._client.connect())
        except (PalmError, TimeoutError):
            self._connect_wait_s = 0  # later requests still begin to connect, but do not wait for it
            return
        if name is None:
            return
        if not self._is_up_to_date(route) and time.monotonic() >= self._retry_at:
            try:
                await asyncio.wait_for(self._refresh(), REGISTRY_WAIT_S)
            except (PalmError, TimeoutError):
                self._retry_at = time.monotonic() + OUTAGE_RETRY_S
        for stage in route:
            restrictions = []
            with suppress(NoSuchServer, NoSuchFunction, Forbidden):  # they are unknown
                restrictions = self._restrictions(stage)
            _require_caller(name, stage, restrictions)

    def _is_up_to_date(self, route: Sequence[Stage]) -> bool:
        is_known = all(stage.server in self._instances for stage in route)
        return is_known and time.monotonic() - self._listed_at <= REFRESH_S

    async def _refresh(self) -> None:
        self._listed_at = time.monotonic()
        instances = await self._client.instances()
        for server in {instance.server for instance in instances}:
            self._instances[server] = [instance for instance in instances if instance.server == server]

    def _restrictions(self, stage: Stage) -> list[tuple[str, ...]]:
        """Return the `callers` option of a function at each instance that restricts it."""
        if stage.function in INTERNAL_FUNCTIONS:
            return [()]
        if stage.server not in self._instances:
            raise NoSuchServer(f"cannot check who may call {stage}: no instance of {stage.server!r} is running")
        instances = [instance for instance in self._instances[stage.server] if instance.has_function(stage.function)]
        if not instances:
            undecorated = {digest for instance in self._instances[stage.server] for digest in instance.undecorated}
            hint = rpc_hint(stage.function, undecorated)
            raise NoSuchFunction(f"server {stage.server!r} has no function {stage.function!r}{hint}")
        published = [instance.callers for instance in instances if instance.callers is not None]
        if not published:
            raise Forbidden(
                f"cannot check who may call {stage}, because its instances do not publish their `callers` options: "
                "restart them with this release, or shorten the options to fit the registry record"
            )
        return [callers for options in published for function, callers in options if function == stage.function]


def _restricted_name(engine: ClientEngine) -> str | None:
    """Return the name under which `callers=` would have to list the gateway, or None if it may call everything."""
    if engine.membership is None or engine.membership.state != "on" or engine.operates:
        return None
    member = parse_member_key(engine.registration.key)
    return "" if member is None else member[1].name


def _require_caller(name: str, stage: Stage, restrictions: Sequence[tuple[str, ...]]) -> None:
    for callers in restrictions:
        if name not in (*callers, stage.server):
            raise Forbidden(restriction_text(name, stage.server, stage.function, (*callers, stage.server)))
