"""Authorization in a secure cluster: which peers may call each function and send each kind of message."""

from __future__ import annotations

from itertools import count

import pytest

import palm
from palm.core.effect import Invoke
from palm.core.event import Event, Finished, InstanceDown, InstanceUp
from palm.core.message import Cancel, Control, Failure, Header, JobId, Leave, Peer, Ping, Status
from palm.core.route import parse_route
from palm.ports.registry import Record
from palm.runtime.security.membership import Membership
from palm.runtime.security.rights import Rights, refusal
from palm.sim.world import World
from palm.wire.secure_record import MemberRecord, State, encode_state, secure_key
from tests.core.nodes import batch_of, published

MEMBERS = {
    Peer("operator"): MemberRecord("operators"),
    Peer("sibling"): MemberRecord("instances", "bank"),
    Peer("shop"): MemberRecord("instances", "shop"),
    Peer("client"): MemberRecord("clients"),
}


WARNED: list[str] = []


@palm.function(callers=["shop"])
def pay(message: bytes) -> bytes:
    return message


def echo(message: bytes) -> bytes:
    return message


@pytest.fixture
def rights() -> Rights:
    membership = Membership(World(1).host("bank"), "palm")
    membership.state, membership._by_peer = "on", MEMBERS
    return Rights(membership, "bank", {"pay": pay, "echo": echo}, WARNED.append)


def header(client: str, function: str) -> Header:
    return Header(JobId(Peer(client), 7, 1), parse_route(f"bank.{function}"), 0)


def test_restricted_function_allows_only_named_callers_and_operators(rights: Rights) -> None:
    """The store and log are private to the server, and only its replicas may send replication messages."""
    everybody = {*MEMBERS, Peer("stranger")}
    allowed = {
        function: {peer for peer in everybody if not rights.denial_reason(header(peer, function))}
        for function in ("echo", "pay", "_store", "_log_query", "_copy")
    }
    assert allowed == {
        "echo": everybody,
        "pay": {"operator", "sibling", "shop"},
        "_store": {"operator", "sibling"},
        "_log_query": {"operator", "sibling"},
        "_copy": {"sibling"},
    }
    assert {peer for peer in everybody if rights.may_read_logs(peer)} == {"operator"}
    for client in ("stranger", "client"):
        reason = rights.denial_reason(header(client, "pay"))
        assert "this client may not call bank.pay: it is restricted to operators and shop, bank" in reason


def test_denied_invocation_fails_every_message() -> None:
    """The failure gives the reason and the instance."""
    refused = refusal(Invoke(3, batch_of(4, 5), None), "not for you", "bank", Peer("me"))
    failure = Failure("BAD_REQUEST", "Forbidden", "not for you", "", "bank", "f", "me")
    assert refused == Finished(3, [4, 5], [failure] * 2, [Status.FAILED] * 2)


@pytest.mark.parametrize(
    ("message", "allowed_peers"),
    [
        (header("client", "echo"), {"client", "sibling", "shop"}),
        (Cancel(JobId(Peer("client"), 7, 1), (0,)), {"client", "sibling", "shop"}),
        (Ping(1), {*MEMBERS}),
        (Leave(), {"operator"}),
    ],
    ids=["message", "cancel", "ping", "leave"],
)
def test_only_instances_can_send_on_behalf_of_others(
    rights: Rights, message: Header | Control, allowed_peers: set[str]
) -> None:
    """Only operators can request a drain. Strangers are ignored while the cluster is secure."""
    WARNED.clear()
    assert {peer for peer in (*MEMBERS, Peer("stranger")) if rights.may_send(peer, message)} == allowed_peers
    assert {text.split(":")[0].split()[-1] for text in WARNED} == (
        {*MEMBERS} - allowed_peers if isinstance(message, Leave) else set()
    )
    rights._membership.state = "open"
    assert rights.may_read_logs(Peer("stranger"))
    assert rights.may_send(Peer("stranger"), message) and not rights.denial_reason(header("stranger", "pay"))


def test_instances_without_a_key_are_hidden_while_the_cluster_is_secure() -> None:
    """They reappear once it is open, and an instance that gets a key is visible."""
    events, message = list[Event](), list[str]()
    membership = Membership(World(1).host("caller"), "palm")
    post = membership.hide_open_instances(events.append, message.append)
    revisions = count(1)

    def set_state(state: State) -> None:
        key, value, revision = secure_key("palm"), encode_state(state), next(revisions)
        membership._record.records[key] = Record(
            key=key, value=value, create_revision=1, mod_revision=revision, version=revision
        )
        membership._on_state_record(key, value)

    old, other = (published(server="one", peer=Peer(name), address="tcp://h:1", functions=()) for name in ("a", "b"))
    keyed = published(server="one", peer=other.peer, address=f"tcp://{'0f' * 32}@h:1", functions=())
    post(InstanceUp(old))
    set_state("open")
    set_state("on")
    post(InstanceUp(other))
    post(InstanceUp(keyed))
    assert events == [InstanceUp(old), InstanceDown("one", old.peer), InstanceUp(keyed)] and len(message) == 2
    set_state("on")
    set_state("open")
    post(InstanceDown("one", old.peer))
    assert events[3:] == [InstanceUp(old), InstanceDown("one", old.peer)]
