"""Distinguishes instances that died from instances whose function held the GIL, so that a dead letter names the real
cause.

In both cases the instance stops sending heartbeats and loses its etcd lease, so the protocol cannot tell the cases
apart. The state of the TCP connection does tell the two cases apart. ZeroMQ's I/O thread does not need the GIL, so it
keeps the connection alive while a function holds the GIL. An instance that is dead, stopped or cut off from the network
loses its connection.
"""

from __future__ import annotations

from collections.abc import Callable

from palm.core.bounded import put_bounded
from palm.core.event import Event, InstanceDown
from palm.core.message import DeadLetterPayload, Failure, Payload, Peer
from palm.core.peers.link import Link
from palm.ports.transport import LinkState
from palm.wire.failure import decode_failure

MAX_REMEMBERED = 1_024


class GilDiagnosis:
    """Remembers the instances that left the registry while they were unresponsive but still connected."""

    def __init__(
        self, link_state: Callable[[Peer], LinkState], links: Callable[[], list[Link]], post: Callable[[Event], None]
    ) -> None:
        self._link_state = link_state
        self._links = links
        self._post = post
        self._blocked: dict[str, None] = {}

    def post(self, event: Event) -> None:
        """Forward a registry event to the client's state machine.

        If the event says that an instance has left, this method first records whether that instance is still connected.
        The check must come first, because the state machine closes the connection when it handles the event.
        """
        if (
            isinstance(event, InstanceDown)
            and self._link_state(event.peer) == "up"
            and any(link.instance.peer == event.peer and link.suspected for link in self._links())
        ):
            put_bounded(self._blocked, event.peer, None, MAX_REMEMBERED)
        self._post(event)

    def explain(self, payload: Payload) -> Payload:
        """Return `payload`, with a corrected error text if the payload is a dead letter that names the wrong cause.

        The text is corrected if it says that instances were lost, when in fact a function on those instances was
        holding the GIL.
        """
        if not self._blocked or not isinstance(payload, DeadLetterPayload):
            return payload
        # No field on the wire lists the lost instances, so they have to be read from the end of the text.
        failure = payload.failure if isinstance(payload.failure, Failure) else decode_failure(payload.failure)
        peers = failure.text.rpartition(": ")[2].split(", ")
        if failure.kind != "WorkerLost" or 2 * sum(peer in self._blocked for peer in peers) <= len(peers):
            return payload
        text = (
            f"function {failure.function!r} of server {failure.server!r} appears to hold the GIL: instances that ran "
            "this message stayed connected, but could not send heartbeats until their lease expired "
            f"({', '.join(peers)}); give it @palm.function(process=True)"
        )
        return payload._replace(failure=failure._replace(text=text))
