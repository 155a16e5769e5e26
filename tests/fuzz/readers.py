"""PALM's parsers of untrusted input, each as a function of bytes. A reader may raise only its documented errors."""

from __future__ import annotations

from collections.abc import Callable
from pathlib import Path
from typing import Any

from google.protobuf.message import DecodeError

from palm.core.control import LiveResults
from palm.core.event import BatchReceived, ControlReceived
from palm.core.peers.address import is_key, without_key
from palm.core.server.node import ServerNode
from palm.errors import BadFrame, BadRecord, BadRequest, PalmError, ScenarioError
from palm.fake_etcd.member import CALLS, Etcd
from palm.fake_etcd.values import EtcdRefused
from palm.scenario import scenario
from palm.wire import client_record, etcd, fold, gateway, record, recording, secure_record, store, worker
from palm.wire.codec import Codec
from palm.wire.control import encode_control
from palm.wire.frame import Body, pack, unpack
from palm.wire.live import encode_live
from tests.core.nodes import CLIENT, hello_to, peer_of

SCENARIOS = Path(__file__).parents[2] / "scenarios"


def wire_message(data: bytes) -> None:
    """Decode a body and an optional payload, pass them to a server that knows the sender, and encode them again.

    The body gets a valid prefix, because the checksum would reject nearly all random input.
    """
    kind, body, payload = data[:1], data[1:], b"a payload in a part of its own"
    frame = pack(Body(1 + kind[0] % 3) if kind else Body.SINGLE, body)
    codec, me = Codec(), peer_of("one")
    contents = codec.decode((frame, payload) if kind and kind[0] > 127 else (frame,))
    node = ServerNode(peer=me, server="one", functions=("f", "g"))
    node.handle(ControlReceived(CLIENT, hello_to(me)), 0)
    if isinstance(contents, list):
        for batch in contents:
            node.handle(BatchReceived(CLIENT, batch), 1)
        list(codec.encode(contents))
    else:
        node.handle(ControlReceived(CLIENT, contents), 1)
        if isinstance(contents, LiveResults):
            encode_live(contents)
        else:
            encode_control(contents)


def envelope(data: bytes) -> None:
    unpack(data)


def handshake(data: bytes) -> None:
    """Feed a server the first control messages of an unknown peer, each prefixed by its length."""
    node, codec = ServerNode(peer=peer_of("one"), server="one", functions=("f",)), Codec()
    while data:
        length, data = data[0], data[1:]
        control, data = codec.decode((pack(Body.CONTROL, data[:length]),)), data[length:]
        node.handle(ControlReceived(CLIENT, control), 1)  # type: ignore[arg-type] this body decodes to a control message


def registry_record(data: bytes) -> None:
    """Decode the first line as a registry key, and the rest as its value."""
    raw_key, _, value = data.partition(b"\n")
    key = raw_key.decode("utf-8", "replace")
    instance = record.decode_instance(key, value)
    if instance is not None:
        public_key = without_key(instance.address)[1]
        assert not public_key or is_key(public_key), "dialing the instance needs a valid key"
        record.encode_instance(instance)
    client_record.decode_client(value)
    secure_record.decode_state(value)
    secure_record.parse_member_key(key)
    store.decode_store(value)


def scenario_file(data: bytes) -> None:
    scenario.parse(data.decode("utf-8", "replace"), str(SCENARIOS / "fuzzed.yaml"))


def recorded(data: bytes) -> None:
    recording.read({"recording": [data]})


def development_registry(data: bytes) -> None:
    """Run a series of calls, each prefixed by its method number and length. Every other one is a watch."""
    registry, now = Etcd(), 0
    stream = registry.watch_open(now)
    while len(data) > 1:
        number, length, data = data[0], data[1], data[2:]
        body, data, now = data[:length], data[length:], now + 1_000_000_000
        try:
            if number % 2:
                request = etcd.WatchRequest.FromString(body)
                if request.HasField("create_request"):
                    registry.watch_create(stream, request.create_request, now)
                registry.watch_cancel(stream, request.cancel_request.watch_id, now)
            else:
                method = CALLS[number // 2 % len(CALLS)]
                registry.call(method.request.FromString(body), now).SerializeToString()
            registry.tick(now)
            for answer in registry.watch_read(stream):
                answer.SerializeToString()
        except (EtcdRefused, DecodeError):  # the client would get these as errors
            pass


def worker_frames(data: bytes) -> None:
    for read in (worker.decode_messages, worker.decode_outcomes):
        _try(read, bytearray(data))


def gateway_frames(data: bytes) -> None:
    for read in (gateway.decode_up, gateway.decode_grpc_message):
        _try(read, data)


def store_messages(data: bytes) -> None:
    for read in (store.read_request, store.read_reply, store.read_command, store.read_answer, fold.decode_tables):
        _try(read, data)


def _try(read: Callable[[Any], object], data: bytes | bytearray) -> None:
    try:
        read(data)
    except (BadFrame, BadRequest):
        pass


READERS: dict[str, tuple[Callable[[bytes], None], type[PalmError]]] = {
    "wire": (wire_message, BadFrame),
    "envelope": (envelope, BadFrame),
    "handshake": (handshake, BadFrame),
    "records": (registry_record, BadRecord),
    "scenarios": (scenario_file, ScenarioError),
    "recordings": (recorded, BadRecord),
    "registry": (development_registry, BadRequest),
    "workers": (worker_frames, BadFrame),
    "gateway": (gateway_frames, BadFrame),
    "store": (store_messages, BadFrame),
}
"""Each reader, with the errors that it may raise for invalid input."""


def read(name: str, data: bytes) -> None:
    reader, refusal = READERS[name]
    try:
        reader(data)
    except refusal:
        pass
