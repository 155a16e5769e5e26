"""Affinity: calls with the same key prefer the same instance, whichever client makes them.

Each key ranks a server's instances by rendezvous hashing (Thaler and Ravishankar, 1998), so an instance that joins or
leaves changes the first choice of only its own share of the keys. Keys never leave the client. This module knows
nothing about load: `Balancer.choose_ranked` decides when a call goes further down the ranking.
"""

from __future__ import annotations

from functools import lru_cache
from hashlib import blake2b
from operator import attrgetter
from typing import Sequence

from msgspec import Struct

from palm.core.kinds import SELF_ROUTING_KINDS
from palm.core.message import Peer
from palm.core.peers.link import Link
from palm.core.peers.links import Links
from palm.core.route import Stage
from palm.core.store_data.protocol import FUNCTION as STORE
from palm.errors import BadRequest

MAX_CHOICES = 3
"""How many instances a call may connect to, or be shed by. More would multiply the work of an overloaded server."""

MAX_CONNECTIONS = 128
"""A key opens no connection while the client has this many to the server, because each one carries heartbeats."""

_PEER = attrgetter("instance.peer")


class Preference(Struct):
    """The affinity of one unfinished call."""

    key: bytes
    first_choice: Link | None = None
    """The key's best usable instance when the client first tried to send the call."""
    failed_at: tuple[Peer, ...] = ()
    """The instances that have shed the call, or where its function has raised."""


def ranked(key: bytes, links: Sequence[Link]) -> list[Link]:
    """Return the instances in the key's order of preference."""
    return [links[index] for index in _order(key, tuple(map(_PEER, links)))]


def first_choice(key: bytes, peers: tuple[Peer, ...]) -> Peer:
    return peers[_order(key, peers)[0]]


@lru_cache(maxsize=1024)
def _order(key: bytes, peers: tuple[Peer, ...]) -> list[int]:
    # Clients of all releases must compute the same scores. A peer id has no NUL, so the input is unambiguous.
    scores = [blake2b(peer.encode() + b"\0" + key, digest_size=8).digest() for peer in peers]
    return sorted(range(len(peers)), key=scores.__getitem__, reverse=True)


def affinity_error(stage: Stage, links: Links) -> BadRequest | None:
    """Return an error if a key cannot choose the instance for this stage."""
    if stage.function == STORE:
        return BadRequest(f"affinity cannot be used with {stage}: requests to a store go to its primary")
    for link in links.for_server(stage.server).values():
        if link.instance.kind in SELF_ROUTING_KINDS:
            return BadRequest(
                f"affinity cannot be used with {stage}: a {link.instance.kind} chooses the instance for each message "
                "itself (leave affinity out, or use a RegisteredServer)"
            )
    return None
