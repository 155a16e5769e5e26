"""The per-function counters that an instance reports on the wire."""

from __future__ import annotations

from palm.core.message import FunctionCounts, Ping, Pong
from palm.wire import palm_pb2 as pb
from palm.wire.control import decode_control, encode_control
from palm.wire.frame import unpack


def round_trip(control: Ping | Pong) -> object:
    return decode_control(unpack(encode_control(control))[1])


def test_counts_round_trip() -> None:
    assert round_trip(Ping(0, counts=True)) == Ping(0, counts=True)
    pong = Pong(
        0,
        handled=3,
        functions=(FunctionCounts("f", 3, 1, 2, 500, 100, (0, 1, 2), "ValueError: odd", 7), FunctionCounts("g")),
    )
    assert round_trip(pong) == pong


def test_oversized_counts_are_truncated() -> None:
    many = pb.FunctionCounts(name="f" * 1000, by_length=[1] * 1000, error="e" * 1000)
    pong = decode_control(pb.Control(pong=pb.Pong(functions=[many] * 5000)).SerializeToString())
    assert isinstance(pong, Pong) and len(pong.functions) == 4096
    one = pong.functions[0]
    assert (len(one.name), len(one.by_length), len(one.error)) == (300, 64, 500)
