"""Asks server instances to drain, which means to finish their current work and exit.

The request is repeated until each instance has confirmed it. The client then waits until the instances have left the
registry.
"""

from __future__ import annotations

from typing import NamedTuple

from palm.core.message import Instance, Leave, Peer
from palm.errors import BadRequest, NoSuchServer, did_you_mean
from palm.runtime.client.engine import ClientEngine
from palm.wire.control import encode_control
from palm.wire.secure_record import operator_key

POLL_INTERVAL_NS = 50_000_000
RESEND_AFTER_NS = 500_000_000
"""How often a drain request is sent again to an instance that has not confirmed it."""


class Departure(NamedTuple):
    """The state of an instance that was asked to drain.

    Attributes:
        instance: The instance's record in the registry.
        confirmed: Whether the instance has confirmed the request.
        exited: Whether the instance has left the registry.
    """

    instance: Instance
    heard: bool
    left: bool


async def drain(engine: ClientEngine, server: str, id_prefix: str, timeout_ns: int) -> list[Departure]:
    """Drain the instances of `server`, and wait up to `timeout_ns` for them to leave the cluster.

    If `id_prefix` is given, only the instance whose id starts with that prefix is drained. Raises BadRequest if the
    prefix does not match exactly one instance, or if this client is not an operator. May also raise NoSuchServer or
    RegistryError.
    """
    check_is_operator(engine, f"drain {server}")
    chosen = choose_instances(await engine.instances(), server, id_prefix)
    host = engine.host
    started_at, sent_at = host.now(), 0
    frame = (encode_control(Leave()),)
    confirmed: set[Peer] = set()
    connected: set[Peer] = set()
    while True:
        engine.connect_to_all(server)
        links = {link.instance.peer: link for link in engine.node.instances()}
        connected |= chosen.keys() & links.keys()
        confirmed |= {peer for peer, link in links.items() if link.draining}
        # An instance that had a link and no longer has one has left the registry.
        exited = connected - links.keys()
        now = host.now()
        if len(exited) == len(chosen) or now - started_at >= timeout_ns:
            return [
                Departure(instance, peer in confirmed or peer in exited, peer in exited)
                for peer, instance in chosen.items()
            ]
        unconfirmed = [peer for peer in chosen if peer in links and links[peer].is_open and peer not in confirmed]
        if unconfirmed and now - sent_at >= RESEND_AFTER_NS:
            sent_at = now
            for peer in unconfirmed:
                host.transport.send(peer, frame)
        await host.sleep(POLL_INTERVAL_NS)


def check_is_operator(engine: ClientEngine, action: str) -> None:
    """Raise BadRequest if the cluster is secure and this client is not one of its operators."""
    if engine.membership is not None and engine.membership.state == "on" and not engine.operates:
        raise BadRequest(
            f"only operators may {action}: the cluster is secure, and this client's etcd user may not write "
            f"{operator_key(engine.cluster, Peer(''))} (see palm secure roles)"
        )


def choose_instances(instances: list[Instance], server: str, id_prefix: str) -> dict[Peer, Instance]:
    candidates = {instance.peer: instance for instance in instances if instance.server == server}
    if not candidates:
        known = sorted({instance.server for instance in instances})
        available = f"there are {', '.join(known)}" if known else "no server is registered"
        raise NoSuchServer(f"no live instance of server {server!r}{did_you_mean(server, known)}; {available}")
    chosen = {peer: instance for peer, instance in candidates.items() if peer.startswith(id_prefix)}
    if id_prefix and len(chosen) != 1:
        count = len(chosen) or "no"
        raise BadRequest(
            f"{count} instances of {server} begin with {id_prefix!r:.80}; the ids are {', '.join(candidates)}"
        )
    return chosen
