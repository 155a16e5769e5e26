"""In a secure cluster, hides instances whose address has no key from a node, as others could listen to its messages
there.

Stands between the directory and the node, as `palm.runtime.registry.dead_instances` does. Such instances are of a
release that does not know keys.
"""

from __future__ import annotations

from typing import Callable

from palm.core.event import Event, InstanceDown, InstanceUp
from palm.core.message import Instance, Peer
from palm.core.peers.address import without_key


class OpenInstances:
    """`post` gets the directory's events that are not hidden."""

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
                    self._say(instance)
                    return
        elif isinstance(event, InstanceDown) and self._known.pop(event.peer, None) is not None and self._are_hidden:
            return
        self._post(event)

    def hide(self, hidden: bool) -> None:
        """Begin or stop to hide such instances."""
        if hidden != self._are_hidden:
            self._are_hidden = hidden
            for instance in self._known.values():
                if hidden:
                    self._say(instance)
                self._post(InstanceDown(instance.server, instance.peer) if hidden else InstanceUp(instance))

    def _say(self, instance: Instance) -> None:
        self._warn(
            f"{instance.server} {instance.peer} on {instance.host} is passed over: the cluster is secure, and that "
            "instance knows no encryption (it runs an older release of PALM)"
        )
