"""Tracks the other instances of a sink server, to detect when one of them takes over a job.

Senders choose the sink instance for a job from the current list of instances, so a job may move to an instance that has
just started. If the old instance did not notice the move, its buffered messages would wait forever for related messages
that now go to the new instance.
"""

from __future__ import annotations

from palm.core.delivery.joins import sink_instance_for
from palm.core.effect import WatchServer
from palm.core.event import InstanceDown, InstancesListed, InstanceUp
from palm.core.message import Header, Peer
from palm.core.peers.link import Link


class Siblings:
    """The instances of the sink server named `server`, as seen by the instance whose id is `peer`.

    This class opens no connections. This class creates connection records (`Link` objects) only because
    `sink_instance_for` takes them as input.
    """

    def __init__(self, peer: Peer, server: str) -> None:
        self.is_watching = False
        """Whether the registry watch has been requested."""
        self._peer = peer
        self._server = server
        self._links: dict[Peer, Link] = {}
        self._are_listed = False
        """Whether the initial list of instances has arrived from the registry."""

    def start_watching(self) -> list[WatchServer]:
        if self.is_watching:
            return []
        self.is_watching = True
        return [WatchServer(self._server)]

    def on_registry_event(self, event: InstanceUp | InstanceDown | InstancesListed, now: int) -> None:
        match event:
            case InstanceUp():
                self._links[event.instance.peer] = Link(event.instance, now)
            case InstanceDown():
                self._links.pop(event.peer, None)
            case InstancesListed():
                self._are_listed = True

    def job_moved_elsewhere(self, header: Header) -> bool:
        """Whether the messages of this job now go to another instance of the sink."""
        if not self._are_listed:
            return False
        link = sink_instance_for(header.job, self._links.values(), header.target.function)
        return link is not None and link.instance.peer != self._peer
