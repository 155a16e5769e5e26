"""Switches a running server between an unencrypted listening socket and an encrypted one that accepts only cluster
members.
"""

from __future__ import annotations

from dataclasses import dataclass
from typing import Callable

from palm.core.peers.address import without_key
from palm.ports.host import Host
from palm.ports.transport import Address, GuardedTransport
from palm.runtime.polling import retry_request, wait_until
from palm.runtime.security.membership import Membership
from palm.wire.secure_record import SeenState, State

RETRY_DELAY_NS = 300_000_000
POLL_INTERVAL_NS = 50_000_000
_SETTLED = ("on", "open")
"""The security states in which the cluster has finished switching secure mode on or off. In these states, an instance
must close the socket that it listened on before the switch.
"""


@dataclass(frozen=True, slots=True, kw_only=True)
class SecuritySettings:
    """How an instance was started, as far as its security depends on that."""

    is_exposed: bool = False
    """Whether other machines can reach the instance, which then admits only members until `palm secure off`."""
    requires_roles: bool = False
    """Whether the instance refuses to start if it has `callers=`, etcd requires a login, and roles are not on."""
    inherited: SeenState = SeenState()
    on_seen: Callable[[SeenState], None] = lambda seen: None
    """Receives the state that the instance's replacement has to inherit."""


class SecureListener:
    """Switches the encryption of `transport` on and off to match the cluster's security state. Call `start` before the
    transport begins to listen.
    """

    def __init__(
        self,
        host: Host,
        transport: GuardedTransport,
        cluster: str,
        log: Callable[[str], None] = lambda text: None,
        warn: Callable[[str], None] = lambda text: None,
        *,
        settings: SecuritySettings = SecuritySettings(),
        on_move: Callable[[Address, bool], None] = lambda address, moving: None,
        on_roll_call: Callable[[], None] = lambda: None,
    ) -> None:
        self.membership = Membership(
            host,
            cluster,
            log,
            warn,
            inherited=settings.inherited,
            on_seen=settings.on_seen,
            on_state=self._on_state,
            on_roll_call=on_roll_call,
        )
        self.settings = settings
        self._on_move = on_move
        """Called with the instance's new listening address, and with whether some peers are still connected to the
        previous address.
        """
        self._host = host
        self._transport = transport
        self._log = log
        self.is_guarded = False
        self._is_changing = True
        """Whether `start` or `_switch` is adapting the transport to the cluster's security state."""

    async def start(self) -> None:
        """Read the cluster's security state, and switch the transport's encryption on if the instance needs it.
        Raises `RegistryError`.
        """
        await self.membership.start()
        if self._needs_guard:
            await self.membership.load_members()
            self._configure_transport()
        self._is_changing = False

    @property
    def _needs_guard(self) -> bool:
        return self.membership.is_guarded or (self.settings.is_exposed and not self.membership.is_turned_off)

    def _configure_transport(self) -> Address:
        self.is_guarded = self._needs_guard
        return self._transport.guard(self.membership.admits if self.is_guarded else None)

    def _on_state(self, state: State) -> None:
        if not self._is_changing:
            self._is_changing = True
            self._host.spawn(self._switch(), "switch listeners")

    async def _switch(self) -> None:
        """Open and close listening sockets until they match the cluster's security state. The state may change again
        while this method is running.
        """
        reached: State | None = None
        while reached != self.membership.state or self.is_guarded != self._needs_guard:
            reached = self.membership.state
            if self.is_guarded != self._needs_guard:
                await retry_request(
                    self._host,
                    self.membership.load_members,
                    RETRY_DELAY_NS,
                    lambda error: self._log(f"registry: {error}"),
                )
                previous = self._transport.bind()
                address = self._configure_transport()
                if without_key(address)[0] == without_key(previous)[0]:
                    # An advertised port leads to only one listener, and ZeroMQ never retries a connection that has met
                    # the wrong one. So the new listener takes the port before it is published.
                    address = await self._transport.close_previous_listener()
                self._on_move(address, True)
            while self._transport.previous_links and reached == self.membership.state and reached not in _SETTLED:
                await self._host.sleep(POLL_INTERVAL_NS)
            if reached == self.membership.state:
                if reached in _SETTLED:
                    self._on_move(await self._transport.close_previous_listener(), self._transport.previous_links > 0)
                    await wait_until(self._host, lambda: not self._transport.previous_links, POLL_INTERVAL_NS)
                    await self._transport.close_previous_listener()
                self._on_move(self._transport.bind(), False)
        self._is_changing = False
