"""The saved inputs that each cover a distinct path through a reader, one hex line each in `corpus/NAME.txt`.

`first` provides seed inputs for a reader that has none yet.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from dataclasses import replace
from pathlib import Path
from typing import Any

from google.protobuf.descriptor import FieldDescriptor
from google.protobuf.message import Message
from google.protobuf.message_factory import GetMessageClass

from palm.core.message import Header
from palm.fake_etcd.member import CALLS
from palm.wire import etcd, gateway_pb2, palm_pb2, store_pb2, worker_pb2
from palm.wire.codec import Codec
from palm.wire.control import encode_control
from palm.wire.frame import Body, pack, unpack
from palm.wire.record import encode_instance, instance_key
from palm.wire.recording import VERSION, CallEvent, FrameEvent, RecordLine, encode_line
from palm.wire.worker import PREFIX_BYTES
from tests.core.nodes import BOTH, JOB, batch_of, hello_to, instance_of, peer_of
from tests.fuzz.readers import SCENARIOS

FOLDER = Path(__file__).parent / "corpus"
MAX_BYTES = 20_000
"""The size limit of one reader's corpus, which keeps the quick tests fast."""


def saved(name: str) -> list[bytes]:
    file = FOLDER / f"{name}.txt"
    return [bytes.fromhex(line) for line in file.read_text().splitlines()] if file.exists() else []


def save(name: str, inputs: Iterable[bytes]) -> None:
    """Save the shortest inputs, up to `MAX_BYTES` in total."""
    FOLDER.mkdir(exist_ok=True)
    lines, size = [], 0
    for one in sorted(set(inputs), key=lambda one: (len(one), one)):
        size += len(one)
        if size > MAX_BYTES:
            break
        lines.append(f"{one.hex()}\n")
    (FOLDER / f"{name}.txt").write_text("".join(lines))


def example_messages(kind: type[Message], depth: int = 4) -> Iterator[Message]:
    """Yield one message for each field of `kind`, and one with all fields set."""
    whole = kind()
    for field in kind.DESCRIPTOR.fields:
        values: list[Any] = [_PLAIN.get(field.cpp_type, 1)]
        if field.type == field.TYPE_BYTES:
            values = [b"a"]
        elif field.message_type is not None:
            values = list(example_messages(GetMessageClass(field.message_type), depth - 1)) if depth else []
        for value in values:
            alone = kind()
            for message in (alone, whole):
                field_value = getattr(message, field.name)
                if hasattr(field_value, "append"):
                    field_value.append(value)
                elif field.message_type is not None:
                    field_value.CopyFrom(value)
                else:
                    setattr(message, field.name, value)
            yield alone
    yield whole


_PLAIN: dict[int, Any] = {FieldDescriptor.CPPTYPE_STRING: "one.f", FieldDescriptor.CPPTYPE_BOOL: True}


def _example_bodies(*kinds: type[Message]) -> list[bytes]:
    return [message.SerializeToString() for kind in kinds for message in example_messages(kind)]


def first(name: str) -> list[bytes]:
    """Return a few valid seed inputs."""
    hello = unpack(encode_control(hello_to(peer_of("one"))))[1]
    match name:
        case "wire":
            batches = [batch_of(1), batch_of(1, 2, 3, header=Header(JOB, BOTH, 0), attempts=[1, 2, 3])]
            frames = [next(iter(Codec().encode([batch])))[0] for batch in batches]
            return [bytes([frame[3] - 1]) + unpack(frame)[1] for frame in frames] + [
                bytes([kind]) + body
                for kind, message in enumerate((palm_pb2.Control, palm_pb2.Single, palm_pb2.Table))
                for body in _example_bodies(message)
            ]
        case "envelope":
            return [pack(Body.CONTROL, hello)]
        case "handshake":
            return [
                bytes([len(word)]) + word for word in (hello, *_example_bodies(palm_pb2.Control)) if len(word) < 256
            ]
        case "records":
            one = instance_of("one")
            led = replace(one, address=f"tcp://{'ab' * 32}@host:1", role="leader", term=3, join="order", every=2)
            full = replace(
                led,
                once=("f",),
                outputs=(("f", ("g",)),),
                silent_leader=one.peer,
                leader_unreachable_by_client=one.peer,
                moving=True,
            )
            key = instance_key("palm", "one", one.peer).encode()
            return [key + b"\n" + encode_instance(instance) for instance in (one, full)] + [b'\n{"state": "on"}']
        case "scenarios":
            return [file.read_bytes() for file in SCENARIOS.rglob("*.yaml")]
        case "recordings":
            lines = [
                RecordLine("1@a", palm=VERSION, server="one", host="a", machine="a", cores=2),
                RecordLine("1@a", sent=[FrameEvent(1, "a", "b", 3, 4)], handled=[CallEvent(1, "f", 2, 3, -1)]),
            ]
            return [b"".join(map(encode_line, lines))]
        case "registry":
            watches = [
                b"\1" + bytes([len(body)]) + body for body in _example_bodies(etcd.WatchRequest) if len(body) < 256
            ]
            calls = [
                bytes([2 * number, len(body)]) + body
                for number, method in enumerate(CALLS)
                for body in _example_bodies(method.request)
                if len(body) < 256
            ]
            return [*calls, watches[0] + b"".join(calls[:20])]
        case "workers":
            bodies = _example_bodies(worker_pb2.FromWorker, worker_pb2.Ended)
            return [len(body).to_bytes(PREFIX_BYTES, "big") + body for body in bodies]
        case "gateway":
            return _example_bodies(gateway_pb2.Up, gateway_pb2.Message)
    return _example_bodies(
        store_pb2.StoreRequest, store_pb2.StoreReply, store_pb2.StoreWord, store_pb2.StoreAnswer, palm_pb2.Fold
    )
