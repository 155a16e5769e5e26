"""Clients with a job in flight, for testing the client's node."""

from __future__ import annotations

from palm.core.effect import Send
from palm.core.event import ControlReceived
from palm.core.message import LostMessages
from palm.testing.harness import NS
from tests.core.nodes import Client, peer_of

ONE, TWO = peer_of("one"), peer_of("two")
S = NS


def ready(*, instances: int = 1, **job: object) -> Client:
    """A client with a job on `one.f`, whose instances are up."""
    client = Client()
    for index in range(instances):
        client.up("one", index)
    client.open(**job)  # type: ignore[arg-type]
    client.forget()
    return client


def sent_by_peer(client: Client) -> dict[str, list[int]]:
    sent: dict[str, list[int]] = {}
    for send in client.of(Send):
        sent.setdefault(send.peer, []).extend(send.batch.sequences)
    return sent


def two_stages(*payloads: bytes, **job: object) -> Client:
    """Return a client with a job through `one` and `two`, and its messages in flight."""
    client = Client()
    client.up("one", 0), client.up("one", 1), client.up("two")
    client.open(["one.f", "two.g"], **job)  # type: ignore[arg-type]
    client.offer(*payloads)
    return client


def report_lost(client: Client, *sequences: int, instance: int = 0, suspect: bool = True) -> None:
    """Have the first stage report that a lost instance of the second stage held these messages."""
    client.post(ControlReceived(ONE, LostMessages(7, 1, "two", peer_of("two", instance), sequences, suspect)))
