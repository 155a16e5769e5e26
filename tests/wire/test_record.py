"""Registry records: valid ones round-trip, and everything else is rejected."""

from __future__ import annotations

import json
from dataclasses import replace
from typing import Any

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from palm.core.kinds import KINDS
from palm.core.message import Instance, Peer, RestartStatus
from palm.core.release import RELEASE
from palm.payloads.declared import DeclaredTypes, StringForm
from palm.wire.client_record import ClientRecord, JobRecord, decode_client, encode_client
from palm.wire.record import (
    MAX_RECORD_BYTES,
    client_key,
    cluster_prefix,
    decode_declared,
    decode_instance,
    encode_instance,
    instance_key,
    instances_prefix,
)
from tests.support.examples import scaled
from tests.wire.shapes import NAMES, PEERS

PEER = Peer("peer-00000000000")
KEY = instance_key("palm", "one", PEER)
GOOD = Instance(server="one", peer=PEER, address="tcp://10.0.0.1:4711", functions=("f", "g"), host="h", pid=3)


def changed(**fields: Any) -> bytes:
    record = json.loads(encode_instance(GOOD))
    record.update(fields)
    return json.dumps(record).encode()


@settings(max_examples=scaled(100))
@given(
    st.builds(
        Instance,
        server=NAMES,
        peer=PEERS,
        address=st.integers(1, 65_535).map(lambda port: f"tcp://127.0.0.1:{port}"),
        functions=st.lists(NAMES, max_size=5).map(tuple),
        kind=st.text(max_size=20),
        host=st.text(max_size=20),
        pid=st.integers(0, 2**31),
        started_ms=st.integers(0, 2**42),
        draining=st.booleans(),
        protocol=st.integers(1, 9),
        join=st.sampled_from(["", "arrival", "order", "zip"]),
        every=st.integers(0, 2**31),
        silent_leader=st.text(max_size=20),
        leader_unreachable_by_client=st.text(max_size=20),
        outputs=st.dictionaries(NAMES, st.lists(NAMES, max_size=3).map(tuple), max_size=3).map(
            lambda outputs: tuple(outputs.items())
        ),
    )
)
def test_records_round_trip(instance: Instance) -> None:
    key = instance_key("palm", instance.server, instance.peer)
    assert decode_instance(key, encode_instance(instance)) == instance


@given(st.dictionaries(NAMES, st.integers(0, 2**31), max_size=5))
def test_slots_round_trip_with_their_functions(slots: dict[str, int]) -> None:
    found = decode_instance(KEY, encode_instance(replace(GOOD, functions=tuple(slots), slots=tuple(slots.values()))))
    assert found is not None
    assert {function: found.slots_for(function) for function in found.functions} == slots


@pytest.mark.parametrize("count", [1, 500, 20_000])
def test_record_of_any_size_states_its_release_and_types(count: int) -> None:
    """The largest has no room for its capacities."""
    functions = tuple(f"f{index}" for index in range(count))
    instance = replace(GOOD, functions=functions, capacities=(100,) * count, takes_shipped=True)
    declared = dict.fromkeys(functions, DeclaredTypes(StringForm.UNION))
    encoded = encode_instance(instance, declared)
    found = decode_instance(KEY, encoded)
    assert (found.release, found.takes_shipped, found.capacity_for("f0")) == (RELEASE, True, 100 * (count < 20_000))
    assert decode_declared(found, encoded) == declared


FLAGS = "confirms_parts", "hands_over", "monitoring", "offers", "packed", "selects"


@given(
    kind=st.sampled_from([kind.published_name for kind in KINDS.values()]),
    allows_files=st.booleans(),
    release=st.sampled_from([None, "0.14.0", "0.15.0", "0.16.0", "unknown", RELEASE, "1.0.0"]),
    dropped=st.sets(st.sampled_from([*FLAGS, "shipped", "capacities"]), max_size=2),
)
def test_instance_is_too_old_only_if_its_record_proves_it(kind, allows_files, release, dropped) -> None:
    """Release 0.16.0 can omit its release and "shipped", and a later one may omit the flags."""
    whole = json.loads(encode_instance(replace(GOOD, kind=kind, allows_files=allows_files)))
    record = {name: value for name, value in (whole | {"release": release}).items() if value and name not in dropped}
    lacks_flag = any(flag in whole for flag in dropped.intersection(FLAGS))
    found = decode_instance(KEY, json.dumps(record).encode())
    assert found.is_too_old == (release in ("0.14.0", "0.15.0") or (release is None and lacks_flag))
    assert bool(found.refusal) == found.is_too_old


def test_record_has_the_flags_that_the_previous_release_reads() -> None:
    record = json.loads(encode_instance(replace(GOOD, allows_files=True)))
    assert {flag for flag in FLAGS if record.get(flag)} == set(FLAGS) - {"packed"} and record["files"] == 2
    record = json.loads(encode_instance(replace(GOOD, kind="ReduceServer")))
    assert {flag for flag in FLAGS if record.get(flag)} == set(FLAGS) - {"offers", "selects"}


def test_record_is_readable_json() -> None:
    """`etcdctl get` shows it without escapes."""
    assert json.loads(encode_instance(GOOD))["address"] == "tcp://10.0.0.1:4711"
    assert json.loads(encode_client(ClientRecord("me", "here"))) == {"name": "me", "host": "here"}


def test_a_client_record_round_trips() -> None:
    """A malformed record decodes to None."""
    record = ClientRecord("me", "here", [JobRecord(3, "a.f -> b.g", 7, "no live instance of b", 20, 3, 5, True)])
    assert decode_client(encode_client(record)) == record
    for bad in (b"", b"[]", b'{"name": "me"}', b'{"name": "me", "host": "x", "jobs": [{}]}', b"[" * 100_000):
        assert decode_client(bad) is None


def test_prefixes_end_with_a_slash() -> None:
    """Server `one` must not match `one2`, nor cluster `a` cluster `a2`."""
    assert KEY.startswith(instances_prefix("palm", "one")) and KEY.startswith(instances_prefix("palm"))
    assert not instance_key("palm", "one2", PEER).startswith(instances_prefix("palm", "one"))
    for prefix in (cluster_prefix("palm"), instances_prefix("palm"), instances_prefix("palm", "one")):
        assert prefix.endswith("/")
    assert client_key("palm", PEER).startswith(cluster_prefix("palm"))


@pytest.mark.parametrize(
    "value",
    [
        b"",
        b"garbage",
        b"\xff\xfe\x00",
        b"null",
        b"[]",
        b"{}",
        b'"text"',
        b"1e999",
        b"[" * 3_000,
        changed(kind="x" * MAX_RECORD_BYTES),
        changed(server="two"),
        changed(server=["one"]),
        changed(server=None),
        changed(peer="peer-00000000001"),
        changed(peer=None),
        changed(functions="fg"),
        changed(functions={"f": 1}),
        changed(functions=None),
        changed(functions=7),
        changed(functions=["f", "__init__.x"]),
        changed(functions=["f", 7]),
        changed(functions=[["f"]]),
        changed(slots=[1]),
        changed(slots=[1, 1, 1]),
        changed(slots=[1, -1]),
        changed(slots=[1, "many"]),
        changed(slots="11"),
        changed(slots=None),
        changed(pid="many"),
        changed(pid=None),
        changed(pid=[1]),
        changed(started_ms={}),
        changed(address=None),
        changed(address=""),
        changed(address="nowhere"),
        changed(address="ipc:///run/x"),
        changed(address="tcp://host"),
        changed(address="tcp://host:port"),
        changed(address="tcp://key@host:1"),
        changed(address="tcp://a b:1"),
        encode_instance(GOOD).replace(b'"pid":3', b'"pid":Infinity'),
        encode_instance(GOOD).replace(b'"pid":3', b'"pid":1e999'),
        encode_instance(GOOD).replace(b'"pid":3', b'"pid":NaN'),
        encode_instance(GOOD).replace(b'"pid":3', b'"pid":' + b"9" * 5_000),
    ],
)
def test_invalid_record_decodes_to_none(value: bytes) -> None:
    """Garbage, oversized records, mismatched names, invalid function names and invalid numbers decode to None without
    raising.
    """
    assert decode_instance(KEY, value) is None


@pytest.mark.parametrize(
    "key",
    [
        "",
        "/palm/palm/instances/one",
        KEY + "/more",
        KEY.replace("instances", "clients"),
        KEY.replace("/one/", "/two/"),
        KEY[:-1] + "x",
        KEY.replace("palm", "", 1),
    ],
)
def test_record_under_another_key_decodes_to_none(key: str) -> None:
    """The key and the record must name the same instance."""
    assert decode_instance(KEY, encode_instance(GOOD)) == GOOD
    assert decode_instance(key, encode_instance(GOOD)) is None


def test_a_record_of_the_maximum_size_is_read() -> None:
    room = MAX_RECORD_BYTES - len(encode_instance(replace(GOOD, host="")))
    assert decode_instance(KEY, encode_instance(replace(GOOD, host="x" * room))) is not None
    assert decode_instance(KEY, encode_instance(replace(GOOD, host="x" * (room + 1)))) is None


def test_record_with_an_invalid_peer_id_decodes_to_none() -> None:
    """Server names and peer ids are validated when they are read."""
    for peer in ("short", "x" * 65, "peer.00000000000", "peer-0000000000\n"):
        instance = replace(GOOD, peer=Peer(peer))
        assert decode_instance(instance_key("palm", "one", instance.peer), encode_instance(instance)) is None
    bad = replace(GOOD, server="a b")
    assert decode_instance(instance_key("palm", "a b", PEER), encode_instance(bad)) is None


JSON = st.recursive(
    st.none() | st.booleans() | st.integers() | st.floats() | st.text(max_size=8),
    lambda inner: st.lists(inner, max_size=3) | st.dictionaries(st.text(max_size=8), inner, max_size=3),
    max_leaves=6,
)
FIELDS = [
    "server",
    "peer",
    "address",
    "functions",
    "kind",
    "host",
    "pid",
    "started_ms",
    "draining",
    "protocol",
    "slots",
]


@settings(max_examples=scaled(500))
@given(st.sampled_from(FIELDS), JSON)
def test_any_json_in_any_field_is_read_or_refused(field: str, value: object) -> None:
    """The result is None or an instance whose fields have the right types."""
    found = decode_instance(KEY, changed(**{field: value}))
    if found is not None:
        assert (found.server, found.peer) == ("one", PEER)
        assert all(isinstance(text, str) for text in (found.address, found.kind, found.host, *found.functions))
        assert type(found.pid) is type(found.started_ms) is type(found.protocol) is int
        assert type(found.draining) is bool


@settings(max_examples=scaled(500))
@given(st.binary(max_size=80))
def test_arbitrary_bytes_are_not_a_record(value: bytes) -> None:
    """Arbitrary bytes decode to None without raising."""
    assert decode_instance(KEY, value) is None


@pytest.mark.parametrize("detail", ["it does not load", "\N{SNOWMAN}" * 10_000])
def test_restart_status_is_shortened_to_fit_the_record(detail: str) -> None:
    """A record over the limit would be ignored, and the instance would vanish from the cluster."""
    found = decode_instance(KEY, encode_instance(replace(GOOD, restart=RestartStatus("failed", 7, detail))))
    assert found is not None and found.restart is not None
    assert found.restart[:2] == ("failed", 7) and len(found.restart.detail) > 15
    assert detail.startswith(found.restart.detail)
