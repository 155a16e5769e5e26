"""The registry keys and records of a secure cluster, which hold the namespace's security state and list its members."""

from __future__ import annotations

import json
from typing import Final, Literal, NamedTuple

import msgspec

from palm.core.message import Peer
from palm.wire.record import cluster_prefix

State = Literal["open", "securing", "on", "opening"]
"""The security state of a namespace.

In the state `securing`, servers are switching to encrypted connections, and unencrypted connections still work. In the
state `on`, all connections are encrypted. In the state `opening`, servers are switching back to unencrypted
connections. A namespace that has no security record is in the state `open` too, but there an instance that other
machines can reach admits only members (see `is_turned_off`).
"""

GUARDED_STATES: Final = ("securing", "on")
"""The states in which every instance admits only members."""

ROLE_PREFIXES: Final = ("operators", "instances", "callers", "clients")
"""The registry key prefixes under which members of a secure cluster register. Each role has its own prefix. etcd's
access control decides who may write under each prefix.
"""


class MemberRecord(NamedTuple):
    """The role of a member of a secure cluster. The field `role` holds the prefix of the member's registry key, which
    determines the role.

    The four roles are operator, server instance, client with a named identity, and ordinary client. The field `name`
    holds the server's name for a server instance, and the identity for a client with a named identity.
    """

    role: str
    name: str = ""


class SeenState(NamedTuple):
    """The security state that a process enforces, and the revision of the last record that it has read, or 0."""

    state: State = "open"
    revision: int = 0


def secure_key(cluster: str) -> str:
    return f"{cluster_prefix(cluster)}secure"


def encode_state(state: State, roll_call: int = 0, *, is_undo: bool = False) -> bytes:
    """Encode the record that holds a namespace's security state. Changing the `roll_call` number asks every member of
    the cluster to write its own registry record again. `is_undo` marks the records with which a failed switch to secure
    mode is undone.
    """
    optional = {"roll_call": roll_call, "undo": is_undo}
    return json.dumps({"state": state} | {name: value for name, value in optional.items() if value}).encode()


def is_undo(value: bytes) -> bool:
    """Whether a record only undoes a failed switch, and so does not apply to a process that was secure before."""
    return value in (encode_state("opening", is_undo=True), encode_state("open", is_undo=True))


def is_turned_off(value: bytes | None) -> bool:
    """Whether `palm secure off` has written the record, which is the only way to open an instance on a network."""
    return value is not None and decode_state(value) in ("opening", "open") and not is_undo(value)


def decode_state(value: bytes | None) -> State:
    """Decode a namespace's security state.

    A missing record (None) means that roles are off. A malformed record is treated as if security were on, so that
    corrupt data cannot disable encryption.
    """
    if value is None:
        return "open"
    try:
        state: State = msgspec.convert(json.loads(value)["state"], State)
        return state
    except (ValueError, TypeError, KeyError, RecursionError):
        return "on"


def operator_key(cluster: str, peer: Peer) -> str:
    return f"{cluster_prefix(cluster)}operators/{peer}"


def caller_key(cluster: str, name: str, peer: Peer) -> str:
    """Return the registry key of a client that makes calls under the identity `name`. The identity is either the name
    of a server or the client's own name.
    """
    return f"{cluster_prefix(cluster)}callers/{name}/{peer}"


def parse_member_key(key: str) -> tuple[Peer, MemberRecord] | None:
    """Return the peer and role that a member's key describes, or None for any other key."""
    match key.split("/"):
        case ["", "palm", _, ("operators" | "clients") as role, peer]:
            return Peer(peer), MemberRecord(role)
        case ["", "palm", _, ("instances" | "callers") as role, name, peer]:
            return Peer(peer), MemberRecord(role, name)
    return None
