"""The registry keys and records of a secure cluster: the namespace's security state, and its members."""

from __future__ import annotations

import json
from typing import Any, Final, Literal, NamedTuple, get_args

from palm.core.message import Peer
from palm.wire.record import cluster_prefix

State = Literal["open", "securing", "on", "opening"]
"""The security state of a namespace. `securing`: listeners are switching to encrypted links, and plain links still
work. `on`: only encrypted links exist. `opening`: listeners are switching back. A namespace without a record is `open`.
"""

PLACES: Final = ("operators", "instances", "callers", "clients")
"""The key prefixes of member records. etcd's permissions decide who may write under each."""


class MemberRecord(NamedTuple):
    """The role of a member of a secure cluster, given by the prefix (`place`) of its key.

    A member is an operator, an instance of the server `name`, a caller acting as `name`, or an ordinary client.
    """

    place: str
    name: str = ""


def secure_key(cluster: str) -> str:
    return f"{cluster_prefix(cluster)}secure"


def encode_state(state: State, roll_call: int = 0) -> bytes:
    """Encode the namespace's record. A new `roll_call` number asks every member to rewrite its own record."""
    return json.dumps({"state": state, "roll_call": roll_call} if roll_call else {"state": state}).encode()


def decode_state(value: bytes | None) -> State:
    """Decode the security state. A missing record (None) means `open`, and a malformed one means `on`, to fail
    closed.
    """
    if value is None:
        return "open"
    try:
        said: Any = json.loads(value)["state"]
    except (ValueError, TypeError, KeyError, RecursionError):
        return "on"
    for state in get_args(State):
        if said == state:
            known: State = state
            return known
    return "on"


def operator_key(cluster: str, peer: Peer) -> str:
    return f"{cluster_prefix(cluster)}operators/{peer}"


def caller_key(cluster: str, name: str, peer: Peer) -> str:
    """Return the key of a client that calls on behalf of a server, or under its own name."""
    return f"{cluster_prefix(cluster)}callers/{name}/{peer}"


def parse_member_key(key: str) -> tuple[Peer, MemberRecord] | None:
    """Return the peer and role that a member's key describes, or None for any other key."""
    match key.split("/"):
        case ["", "palm", _, ("operators" | "clients") as place, peer]:
            return Peer(peer), MemberRecord(place)
        case ["", "palm", _, ("instances" | "callers") as place, name, peer]:
            return Peer(peer), MemberRecord(place, name)
    return None
