"""Pydantic models and numpy arrays as payloads."""

from __future__ import annotations

import dataclasses
import math
import sys
from collections.abc import Iterator
from typing import Annotated, Any

import annotated_types
import numpy
import pydantic
import pytest
from hypothesis import given
from hypothesis import strategies as st
from numpy.typing import NDArray

import palm
from palm import HandlerFailed, RegisteredServer
from palm.payloads.codecs import BadPayload, codec_of, encode_value
from palm.testing import simulate
from tests.support import forked


def test_bools_and_numpy_scalars_encode_as_numbers() -> None:
    """numpy's functions return its own scalar types."""
    for hint, value, payload in (
        (int, True, b"1"),
        (float, 2, b"2"),
        (float, numpy.float64(0.5), b"0.5"),
        (float, numpy.float32(0.5), b"0.5"),
        (int, numpy.int64(3), b"3"),
        (list[float], numpy.array([1.0, 2.0]), b"[1.0,2.0]"),
        (dict[str, bool], {"a": numpy.bool_(True)}, b'{"a":true}'),
    ):
        codec = codec_of(hint)
        assert codec is not None and codec.encode(value) == payload


def test_pydantic_constraints_are_enforced() -> None:
    """This includes constraints on text, which other codecs would ignore."""
    for hint, payload, value in (
        (Annotated[int, annotated_types.Ge(1)], b"0", 0),
        (Annotated[str, pydantic.Field(min_length=2)], b"a", "a"),
        (list[Annotated[int, pydantic.Field(ge=1)]], b"[0]", [0]),
        (Crate, b'{"kilos": 0}', {"kilos": 0}),
    ):
        codec = codec_of(hint)
        assert codec is not None
        with pytest.raises(BadPayload):
            codec.decode(payload)
        with pytest.raises(ValueError):
            codec.encode(value)


@dataclasses.dataclass
class Crate:
    kilos: Annotated[float, annotated_types.Gt(0)]


class Parcel(pydantic.BaseModel):
    to: str = pydantic.Field(alias="for")
    kilos: float = pydantic.Field(gt=0)


def test_pydantic_models_are_payloads() -> None:
    """Models work alone or nested, use their aliases, and report validation errors."""
    codec, several = codec_of(Parcel), codec_of(list[Parcel])
    assert codec is not None and several is not None
    parcel = codec.decode(b'{"for": "ann", "kilos": 2}')
    assert parcel == Parcel(**{"for": "ann", "kilos": 2}) and codec.encode(parcel) == b'{"for":"ann","kilos":2.0}'
    assert several.decode(several.encode([parcel])) == [parcel]
    with pytest.raises(BadPayload, match="greater than 0"):
        codec.decode(b'{"for": "ann", "kilos": 0}')
    with pytest.raises(ValueError, match="JSON cannot represent inf, which is at .*kilos"):
        codec.encode(parcel.model_copy(update={"kilos": math.inf}))
    with pytest.raises(ValueError):
        codec.encode("ann")


def test_numpy_arrays_are_payloads() -> None:
    """Shape, dtype and NaN survive. A dtype that differs from the hint is rejected in both directions."""
    codec, floats = codec_of(numpy.ndarray), codec_of(NDArray[numpy.float64])
    assert codec is not None and floats is not None
    array = numpy.array([[1.0, math.nan], [3.0, 4.0]])
    found = floats.decode(codec.encode(array))
    assert numpy.array_equal(found, array, equal_nan=True) and found.dtype == array.dtype
    for wrong in (numpy.array([1]), [1.0]):
        with pytest.raises(TypeError):
            floats.encode(wrong)
    with pytest.raises(BadPayload, match="the array's dtype is int64"):
        floats.decode(codec.encode(numpy.array([1])))


class Tensor:
    """The interface common to torch tensors, JAX arrays and similar types."""

    def __init__(self, numbers: Any) -> None:
        self.numbers = numpy.array(numbers, "float32")

    def __dlpack__(self) -> object:
        raise NotImplementedError

    def __array__(self, dtype: Any = None, copy: bool | None = None) -> Any:
        return self.numbers

    def __iter__(self) -> Iterator[Tensor]:
        return map(Tensor, self.numbers)

    def tolist(self) -> Any:
        return self.numbers.tolist()


def test_tensors_encode_as_arrays_or_lists() -> None:
    """The hint decides, and the default is an array."""
    array, numbers, number = codec_of(numpy.ndarray), codec_of(list[float]), codec_of(float)
    assert array is not None and numbers is not None and number is not None
    assert numpy.array_equal(array.decode(array.encode(Tensor([1, 2]))), [1, 2])
    assert encode_value(Tensor([1, 2])) == array.encode(Tensor([1, 2]))
    assert (numbers.encode(Tensor([1, 2])), number.encode(Tensor(0.5))) == (b"[1.0,2.0]", b"0.5")


class Model(RegisteredServer):
    @palm.function(batch=8)
    def embed(self, texts: list[str]) -> numpy.ndarray:
        return numpy.array([[len(text), 0] for text in texts])

    @palm.function(batch=8)
    def torch_embed(self, texts: list[str]) -> list[numpy.ndarray]:
        return Tensor([[len(text), 0] for text in texts])  # type: ignore[return-value] not a list, but it acts like one

    @palm.function(batch=8)
    def score(self, texts: list[str]) -> list[float]:
        return Tensor([len(text) for text in texts])  # type: ignore[return-value]  # as above

    def untyped(self, text: bytes):  # type: ignore[no-untyped-def] the case under test
        return numpy.zeros(1)


def test_batch_can_return_an_array_with_a_row_per_message() -> None:
    """A model returns one array for several texts."""
    with simulate(Model, name="model", functions=["embed", "torch_embed", "score", "untyped"]) as sim:
        client = sim.client()
        for function in ("model.embed", "model.torch_embed"):
            rows = client.map(["a", "bcd"], function, returns=numpy.ndarray, ordered=True)
            assert [row.tolist() for row in rows] == [[1, 0], [3, 0]]
        assert list(client.map(["a", "bcd"], "model.score", returns=float, ordered=True)) == [1, 3]
        with pytest.raises(HandlerFailed, match="returned ndarray, .* type hint -> numpy.ndarray"):
            client.call("model.untyped", b"a")


@given(st.binary())
def test_invalid_array_bytes_raise_bad_payload(payload: bytes) -> None:
    """The cases are noise, a header that announces too much data, and object arrays."""
    codec = codec_of(numpy.ndarray)
    assert codec is not None
    huge = b"\x93NUMPY\x01\x00\x46\x00{'descr': '<f8', 'fortran_order': False, 'shape': (1000000000000,), }\n"
    for one in (payload, huge + payload, codec.encode(numpy.arange(9)) + b"x"):
        with pytest.raises(BadPayload):
            codec.decode(one)


@pytest.mark.parametrize("first", ["simulated", "real"])
def test_models_can_hold_dates_in_both_worlds(first: str) -> None:
    """The simulator substitutes its own date types, and pydantic builds a table by type on first use."""
    code = (
        "import sys; assert 'pydantic' not in sys.modules\n"
        "import datetime, pydantic\n"
        "from palm.sim.user_code import sandbox\n"
        "from palm.payloads.codecs import codec_of\n"
        "def simulated():\n    with sandbox.installed():\n        real()\n"
        "def real():\n"
        "    model = pydantic.create_model('Bill', day=(datetime.date, ...), at=(datetime.datetime | None, None))\n"
        "    codec = codec_of(model)\n"
        '    payload = b\'{"day":"2026-12-31","at":null}\'\n'
        "    assert codec.encode(codec.decode(payload)) == payload\n"
    )
    code += "simulated(); real()" if first == "simulated" else "real(); simulated()"
    ended = forked.run([sys.executable, "-c", code], capture_output=True, text=True)
    assert ended.returncode == 0, ended.stderr
