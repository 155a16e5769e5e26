"""Hides unencrypted instances from the members of a secure cluster, because messages to them could be intercepted.

The instances are hidden by filtering the service discovery events before they reach the client's or server's state
machine.
"""

from __future__ import annotations

from typing import Callable

from palm.core.event import Event, InstanceDown, InstanceUp
from palm.core.message import Instance, Peer
from palm.core.peers.address import without_key


class OpenInstances:
    """Forwards service discovery events to `post`, except those about hidden instances."""

    def __init__(self, post: Callable[[Event], None], warn: Callable[[str], None]) -> None:
        self._post = post
        self._warn = warn
        self._known: dict[Peer, Instance] = {}
        self._are_hidden = False

    def post(self, event: Event) -> None:
        if isinstance(event, InstanceUp):
            instance = event.instance
            if without_key(instance.address)[1]:
                self._known.pop(instance.peer, None)
            else:
                self._known[instance.peer] = instance
                if self._are_hidden:
                    self._warn_about(instance)
                    return
        elif isinstance(event, InstanceDown) and self._known.pop(event.peer, None) is not None and self._are_hidden:
            return
        self._post(event)

    def hide(self, hidden: bool) -> None:
        """Start or stop hiding unencrypted instances."""
        if hidden != self._are_hidden:
            self._are_hidden = hidden
            for instance in self._known.values():
                if hidden:
                    self._warn_about(instance)
                self._post(InstanceDown(instance.server, instance.peer) if hidden else InstanceUp(instance))

    def _warn_about(self, instance: Instance) -> None:
        self._warn(
            f"{instance.server} {instance.peer} on {instance.host} is ignored: the cluster is secure, and that "
            "instance does not use encryption"
        )
